//! MONITOR.

use std::sync::atomic::Ordering::SeqCst;

use super::*;

#[tokio::test]
async fn a_monitor_sees_commands_without_credentials_until_it_is_reset() {
    let cluster = Cluster::new();
    let mut monitor = cluster.client(1);
    let mut client = cluster.client(1);
    monitor.check("MONITOR; GET a", "OK; ERR ..MONITOR mode..").await;
    client.check("AUTH root secret; HELLO 2 AUTH secret; CONFIG SET requirepass secret", "OK; ERR..; ERR..").await;
    client.check("SELECT 2; MULTI; SET a 1; EXEC", "OK; OK; QUEUED; [OK]").await;
    monitor.expect(r#"1.. [0 127.0.0.1:1] "AUTH" "(redacted)" "(redacted)""#).await;
    monitor.expect(r#".."HELLO" "2" "(redacted)" "(redacted)"; .."SELECT" "2""#).await;
    monitor.expect(r#".."MULTI"; .. [2 127.0.0.1:1] "SET" "a" "1"; .."EXEC""#).await;
    monitor.check("RESET", "RESET").await;
    client.check("GET a", "1").await;
    monitor.check("GET a", "nil").await;
}

#[tokio::test]
async fn a_monitor_needs_its_permissions_for_every_line() {
    let cluster = Cluster::new();
    cluster.world.is_secure.store(true, SeqCst);
    let mut reader = cluster.user("reader").await;
    reader.check("MONITOR", "NOPERM ..").await;
    let mut monitor = cluster.user("root").await;
    monitor.check("MONITOR; AUTH a secret", "OK; OK").await;
    reader.check("GET b", "nil").await;
    monitor.check("PING", "PONG").await;
}
