//! The pauses that etcd's Go client needs after the server has ended a watch.

use kv_proto::pb::etcd::etcdserverpb::WatchCreateRequest;
use tokio::time::sleep;

use super::node::Fixture;
use super::watches::{Client, DENIED, SILENCE, from};
use crate::Error;

/// Checks that the stream is silent at first, and returns what follows.
async fn read_after_pause(client: &mut Client) -> String {
    assert_eq!(client.read().await, "");
    sleep(SILENCE).await;
    client.read().await
}

#[tokio::test(start_paused = true)]
async fn a_stream_does_not_fail_right_after_a_refusal() {
    let fixture = Fixture::new();
    let mut client = Client::open(&fixture).await;
    fixture.state().is_revoked = true;
    client.create(from(0));
    assert_eq!(client.read().await, "");
    fixture.state().access_changes.notify_one();
    sleep(SILENCE).await;
    assert!(client.next().await.unwrap().unwrap().canceled);
    assert_eq!(read_after_pause(&mut client).await, "PermissionDenied");
}

#[tokio::test(start_paused = true)]
async fn another_watch_is_not_canceled_right_after_a_refusal() {
    let fixture = Fixture::new();
    let mut client = Client::watch(&fixture, from(0)).await;
    fixture.state().is_revoked = true;
    client.create(from(0));
    assert!(client.next().await.unwrap().unwrap().created);
    fixture.state().access_changes.notify_one();
    fixture.state().write(&[("a", "1")]);
    assert_eq!(read_after_pause(&mut client).await, format!("0: {DENIED}, PermissionDenied"));
}

/// Returns a stream that has just lost one of its two watches.
async fn after_revocation(fixture: &Fixture) -> Client {
    let mut client = Client::watch(fixture, WatchCreateRequest { key: "a".into(), ..Default::default() }).await;
    client.create(WatchCreateRequest { key: "b".into(), ..Default::default() });
    assert_eq!(client.read().await, "1: created 1");
    fixture.state().revoked_key = Some("a");
    fixture.state().access_changes.notify_one();
    assert!(client.next().await.unwrap().unwrap().canceled);
    client
}

#[tokio::test(start_paused = true)]
async fn progress_is_not_broadcast_right_after_a_revocation() {
    let fixture = Fixture::new();
    let mut client = after_revocation(&fixture).await;
    client.request_progress();
    assert_eq!(read_after_pause(&mut client).await, "-1: progress 1");
}

#[tokio::test(start_paused = true)]
async fn no_refusal_follows_right_after_a_revocation() {
    let fixture = Fixture::new();
    let mut client = after_revocation(&fixture).await;
    client.create(from(-1));
    assert_eq!(read_after_pause(&mut client).await, format!("-1: canceled {}", Error::Compacted.text()));
}
