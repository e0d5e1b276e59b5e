//! How the timeout that a node receives grows between the attempts of a request.

use std::time::Duration;

use kv_proto::errors::ServiceError;
use kv_spec::fake::{Act, Fake, patient_client};

#[tokio::test]
async fn a_write_that_the_node_aborts_for_lack_of_time_gets_longer_attempts() {
    let cluster = Fake::hashed(1, 1);
    let first = Duration::from_millis(50);
    let client = patient_client(cluster.addresses()).attempt_timeout(first).connect().await.unwrap();
    cluster.script(1, vec![Act::Late(ServiceError::Yielded { began: 1 }.into()); 3]);
    client.put("a", "1").await.unwrap();
    let timeouts: Vec<Duration> = cluster.sent().iter().map(|sent| sent.timeout).collect();
    assert!(timeouts.iter().any(|timeout| *timeout > 2 * first), "{timeouts:?}");
}

#[tokio::test]
async fn a_large_request_gets_more_time_at_its_node() {
    let cluster = Fake::hashed(1, 1);
    let attempt = Duration::from_secs(30);
    let builder = patient_client(cluster.addresses()).timeout(2 * attempt).attempt_timeout(attempt);
    let client = builder.connect().await.unwrap();
    client.put("small", "1").await.unwrap();
    client.put("large", vec![0_u8; 1 << 20]).await.unwrap();
    let are_longer: Vec<bool> = cluster.sent().iter().map(|sent| sent.timeout > attempt).collect();
    assert_eq!(are_longer, [false, true]);
}
