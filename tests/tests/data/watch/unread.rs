//! The watches of a Rust client share a stream, on which an unread or abandoned watch delays no other.

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use futures::{FutureExt as _, TryStreamExt as _};
use kv_client::WatchStream;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tier::HANG_TIMEOUT;
use tokio::time::timeout;

/// More than the streams of a connection.
const WATCHES: usize = 1_100;

/// These values exceed a watch's buffer and the stream's window.
const VERSIONS: u8 = 28;
const VALUE_BYTES: usize = 256 << 10;

async fn expect(watch: &mut WatchStream, first_byte: u8) -> Result<()> {
    let commit = timeout(HANG_TIMEOUT, watch.try_next()).await??.context("the watch ended")?;
    let found = Vec::from_iter(commit.events.iter().map(|event| event.value().and_then(|value| value.first())));
    ensure!(found == [Some(&first_byte)], "expected {first_byte}, found {found:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_that_has_filled_its_stream_misses_nothing_and_delays_no_later_watch() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1)).await?;
    // The unread changes may exceed the node's change buffer, so the watches need a retention to resume.
    let kind = KeyspaceKind::Range.into();
    let request =
        CreateKeyspaceRequest { name: "kept".to_owned(), kind, retention_seconds: 3600, ..Default::default() };
    cluster.admin().await?.create_keyspace(request).await?;
    let keyspace = cluster.client().await?.keyspace("kept");
    let watch = |key: String| keyspace.watch().key(key).timeout(HANG_TIMEOUT).into_future();
    let write = async |versions| {
        for version in versions {
            keyspace.put("large", vec![version; VALUE_BYTES]).timeout(HANG_TIMEOUT).await?;
        }
        anyhow::Ok(())
    };

    // This watch fills the stream while it is alone, and is stopped when the others start.
    let mut first = watch("large".to_owned()).await?;
    write(0..VERSIONS).await?;
    let mut abandoned = watch("abandoned".to_owned());
    let _unread = (&mut abandoned).now_or_never();
    let mut others = try_join_all((0..WATCHES).map(|number| watch(format!("user/{number}")))).await?;
    let mut second = watch("large".to_owned()).await?;
    write(VERSIONS..2 * VERSIONS).await?;

    for (number, other) in others.iter_mut().enumerate().step_by(WATCHES / 10) {
        keyspace.put(format!("user/{number}"), [1]).timeout(HANG_TIMEOUT).await?;
        expect(other, 1).await?;
    }
    for (unread, from) in [(&mut first, 0), (&mut second, VERSIONS)] {
        for version in from..2 * VERSIONS {
            expect(unread, version).await?;
        }
    }
    cluster.finish().await
}
