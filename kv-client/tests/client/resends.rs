//! How long a write is sent again, and under which sequence number.

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use kv_client::{Client, Error, Outcome, ServiceError};
use kv_proto::errors as wire;
use kv_proto::ids::ShardId;
use kv_spec::fake::{Act, Fake, patient_client};

use crate::clock::skip;

const TIMEOUT: Duration = Duration::from_secs(1200);

type Request = LocalBoxFuture<'static, Result<(), Error>>;

const WRITES: [fn(&Client) -> Request; 7] = [
    |client| boxed(client.put("k", "v")),
    |client| boxed(client.delete("k")),
    |client| boxed(client.increment("k", 1)),
    |client| boxed(client.compare_and_set("k").expect_absent().set("v")),
    |client| boxed(client.batch().put("k", "v")),
    |client| boxed(client.batch().put("k", "v").otherwise(client.batch().put("k", "w"))),
    |client| boxed(client.snapshot()),
];

fn boxed<T: 'static, R: IntoFuture<Output = Result<T, Error>> + 'static>(request: R) -> Request {
    async move { request.await.map(drop) }.boxed_local()
}

fn unknown() -> Act {
    Act::Explain(wire::ServiceError::OutcomeUnknown { shard: ShardId(10), retry_after: Duration::ZERO }.into())
}

fn no_leader() -> Act {
    Act::Explain(wire::ServiceError::NoLeader { shard: ShardId(10), retry_after: Duration::ZERO }.into())
}

/// Runs a request with a long timeout. Each step is the node's reaction to one attempt, and the seconds that pass before
/// the client learns of it. The node rejects the attempt after the last step as invalid.
async fn fail(request: fn(&Client) -> Request, steps: &[(Act, u64)]) -> (Fake, Error) {
    let cluster = Fake::hashed(1, 1);
    let client = patient_client(cluster.addresses()).timeout(TIMEOUT).connect().await.expect("the node is up");
    let last = Act::Fail(ServiceError::invalid("value", "too long"));
    cluster.script(1, steps.iter().map(|(act, _)| act.clone()).chain([last]));
    let mut request = request(&client);
    for (index, (_, seconds)) in steps.iter().enumerate() {
        tokio::select! {
            // Once the node has the attempt, the request stands still until the clock has moved.
            biased;
            () = cluster.until(|inner| inner.sent.len() > index) => {}
            result = &mut request => unreachable!("the request ended before step {index}: {result:?}"),
        }
        skip(Duration::from_secs(*seconds)).await;
    }
    let error = request.await.expect_err("no attempt is served");
    (cluster, error)
}

fn sequences(cluster: &Fake) -> Vec<u64> {
    cluster.sent().into_iter().map(|sent| sent.session.expect("a write has a session").1).collect()
}

#[tokio::test]
async fn a_write_that_may_have_been_applied_is_sent_again_for_one_minute() {
    for write in WRITES {
        let (cluster, error) = fail(write, &[(unknown(), 20), (unknown(), 10), (no_leader(), 30)]).await;
        assert!(matches!(error, Error::DeadlineExceeded { outcome: Outcome::Unknown, .. }), "{error}");
        assert_eq!(sequences(&cluster), [1, 1, 1]);
        let timeouts: Vec<Duration> = cluster.sent().iter().map(|sent| sent.timeout).collect();
        assert!(timeouts[1] <= Duration::from_secs(40) && timeouts[2] <= Duration::from_secs(30), "{timeouts:?}");
    }
}

#[tokio::test]
async fn a_write_that_yields_gets_a_new_sequence_and_a_new_window() {
    for write in WRITES {
        let yielded = Act::Explain(wire::ServiceError::Yielded { began: 1 }.into());
        let (cluster, error) = fail(write, &[(unknown(), 30), (yielded, 10), (unknown(), 30)]).await;
        assert_eq!(sequences(&cluster), [1, 1, 2, 2], "{error}");
    }
}

#[tokio::test]
async fn attempts_that_were_not_applied_start_no_window() {
    let steps = [(no_leader(), 200), (no_leader(), 200), (unknown(), 20)];
    let (cluster, error) = fail(|client| boxed(client.put("k", "v")), &steps).await;
    assert_eq!(sequences(&cluster), [1, 1, 1, 1], "{error}");
}

#[tokio::test]
async fn a_read_is_retried_for_its_whole_timeout() {
    let (cluster, error) = fail(|client| boxed(client.get("k")), &[(unknown(), 200), (unknown(), 200)]).await;
    assert_eq!(cluster.sent().len(), 3, "{error}");
}
