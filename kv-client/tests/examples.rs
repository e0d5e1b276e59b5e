//! The example `retry` does what it says, though nodes refuse and answers are lost.

#[allow(dead_code, missing_docs, unreachable_pub)]
#[path = "../examples/retry.rs"]
mod retry;

use std::time::Duration;

use kv_client::Client;
use kv_spec::fake::{Act, Fake};
use tokio::time::timeout;

/// What nothing here takes unless it hangs.
const PATIENCE: Duration = Duration::from_secs(60);

/// A request that is given up soon, so that its outcome is unknown where its answer is lost.
async fn hasty(cluster: &Fake) -> Client {
    let client = Client::builder().endpoints(cluster.addresses()).timeout(Duration::from_millis(300));
    client.build().await.expect("the fake answers")
}

#[tokio::test]
async fn a_payment_arrives_once_however_often_it_is_sent() {
    let cluster = Fake::hashed(1, 1);
    let client = hasty(&cluster).await;
    for (payment, balance) in [("one", 5), ("two", 10), ("one", 10), ("two", 10)] {
        cluster.script(1, [Act::DropBefore, Act::Hold, Act::DropAfter, Act::Hold]);
        let paid = async {
            loop {
                if let Ok(balance) = retry::pay(&client, "ada", payment, 5).await {
                    return balance;
                }
            }
        };
        assert_eq!(timeout(PATIENCE, paid).await.unwrap(), balance);
    }
}
