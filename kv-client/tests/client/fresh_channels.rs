//! The channels that nodes use for their peers, after a restart and after a renewal of the certificate.

use std::time::Duration;

use kv_client::connection::{ConnectionError, NodePool};
use kv_net::tls::connector::Trust;
use kv_spec::fake::{Fake, NEVER};

use crate::clock::skip;
use crate::failures::{call, options, soon};

#[tokio::test]
async fn the_first_fresh_channel_after_a_restart_is_connected() {
    let mut cluster = Fake::hashed(1, 1);
    let pool = NodePool::new(options(NEVER));
    let node = pool.get(&cluster.address(1));
    call(&node, "a", soon()).await.unwrap();
    cluster.kill(1);
    assert!(call(&node, "a", soon()).await.is_err());
    assert!(node.fresh_channel(soon()).await.is_err());
    cluster.restart(1);
    skip(Duration::from_millis(20)).await;
    node.fresh_channel(soon()).await.unwrap();
    call(&node, "a", soon()).await.unwrap();
}

#[tokio::test]
async fn a_fresh_channel_uses_the_renewed_tls_configuration() {
    let cluster = Fake::hashed(1, 1);
    let options = options(NEVER);
    let tls = options.tls.clone();
    let pool = NodePool::new(options);
    let node = pool.get(&cluster.address(1));
    node.fresh_channel(soon()).await.unwrap();
    tls.renew(Trust::Cluster(Vec::new()), None).unwrap();
    node.channel(soon()).await.unwrap();
    // The fake node has no TLS, so only a new connection fails.
    let error = node.fresh_channel(soon()).await.unwrap_err();
    assert!(matches!(error, ConnectionError::Unreachable { .. }), "{error}");
}
