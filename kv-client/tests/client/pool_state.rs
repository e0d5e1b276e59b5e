//! The state that a connection reports: its calls in flight, and whether its node is available.

use futures::future::join_all;
use kv_client::connection::NodePool;
use kv_spec::fake::{self, Act, Fake, NEVER};

use crate::failures::{call, eventually, get, options, soon};

#[tokio::test]
async fn pending_calls_are_counted_on_the_streams_of_all_tenants() {
    let cluster = Fake::hashed(1, 1);
    let pool = NodePool::new(options(NEVER));
    let node = pool.get(&cluster.address(1));
    cluster.script(1, [Act::Hold, Act::Hold, Act::Hold]);
    let ask = |tenant| node.call_for_tenant(tenant, fake::CLUSTER, |cluster| get(cluster, "a").into(), soon());
    let mut asked = Box::pin(join_all((0..3).map(ask)));
    tokio::select! {
        results = &mut asked => panic!("the node holds the calls, but answered {results:?}"),
        () = cluster.until(|inner| inner.sent.len() == 3) => assert_eq!(node.pending(), 3),
    }
}

#[tokio::test]
async fn a_node_is_unavailable_as_soon_as_its_stream_breaks() {
    let mut cluster = Fake::hashed(1, 1);
    let pool = NodePool::new(options(NEVER));
    let node = pool.get(&cluster.address(1));
    call(&node, "a", soon()).await.unwrap();
    cluster.kill(1);
    eventually("the circuit opens without another call", || !node.is_available()).await;
}
