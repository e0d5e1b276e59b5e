//! The example `retry` applies each payment exactly once, although requests and responses are lost.

#[allow(dead_code, missing_docs, unreachable_pub)]
#[path = "../../examples/retry.rs"]
mod retry;

use std::time::Duration;

use kv_client::Client;
use kv_spec::fake::{Act, Fake};
use tokio::time::timeout;

/// A client with a short timeout, so that a lost response leaves the outcome of a write unknown.
fn short_timeout_client(cluster: &Fake) -> Client {
    let client = Client::builder().endpoints(cluster.addresses()).timeout(Duration::from_millis(300));
    client.build_lazy().expect("the endpoints are valid")
}

#[tokio::test]
async fn a_payment_arrives_once_however_often_it_is_sent() {
    let cluster = Fake::hashed(1, 1);
    let client = short_timeout_client(&cluster);
    for (payment, balance) in [("one", 5), ("two", 10), ("one", 10), ("two", 10)] {
        cluster.script(1, [Act::DropBefore, Act::Hold, Act::DropAfter, Act::Hold]);
        let paid = async {
            loop {
                if let Ok(balance) = retry::pay(&client, "ada", payment, 5).await {
                    return balance;
                }
            }
        };
        assert_eq!(timeout(kv_tier::HANG_TIMEOUT, paid).await.unwrap(), balance);
    }
}
