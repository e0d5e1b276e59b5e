//! The cut-over of a live Redis migration: pauses the source's writes, applies the last changes, and compares key
//! counts.
//!
//! Invariants: the source stays paused only if applications can safely switch, which requires that it has accepted no
//! write since the last replicated one.

use std::time::Duration;

use kv_proto::timestamp;
use kv_view::human;

use super::follow::Follower;
use super::primary::Primary;
use super::report::{CutOverResult, Report};
use super::writer::Writer;
use crate::commands::data::redis::replies::{Scan, words};
use crate::commands::transfer::redis::address::Address;
use crate::commands::transfer::redis::server::RedisConnection;
use crate::context::Context;
use crate::io::exit::Failure;
use crate::io::lifetime::millis;
use crate::io::progress::Progress;

/// The default of `--pause`: the time that the user has to switch applications.
const DEFAULT_PAUSE_DURATION: Duration = Duration::from_secs(600);

/// The values of `--pause` and `--incomplete`.
#[derive(Clone, Copy, Debug)]
pub(super) struct CutOverOptions {
    pub(super) pause: Option<Duration>,
    pub(super) may_be_incomplete: bool,
}

/// Performs the cut-over, unless data is missing and `--incomplete` is not set.
pub(super) async fn run(
    context: &Context,
    mut server: Primary<'_>,
    mut follower: Follower<'_>,
    options: CutOverOptions,
) -> Result<Report, Failure> {
    let address = server.address;
    let progress = Progress::endless(&context.output);
    follower.writer.confirm_destinations().await?;
    follower.writer.report.end = Some(CutOverResult { source: address.to_string(), ..CutOverResult::default() });
    if !(follower.writer.report.is_complete() || options.may_be_incomplete) {
        follower.expiries.release(&mut follower.writer, &progress).await?;
        return Ok(follower.writer.report);
    }
    context.if_stopped(
        Failure::interrupted(format!("interrupted during the cut-over: writes at {address} may be paused"))
            .advise("send it CLIENT UNPAUSE, and start again with --overwrite"),
    );
    let length = options.pause.unwrap_or(DEFAULT_PAUSE_DURATION);
    pause(&mut server.connection, length).await?;
    let until = async {
        follower.reach(&mut server, "writes are paused, applying the last changes", &progress).await?;
        compare(address, &mut server.connection, &mut follower.writer, &progress).await?;
        follower.expiries.release(&mut follower.writer, &progress).await?;
        follower.writer.confirm_destinations().await?;
        if !(follower.writer.report.is_complete() || options.may_be_incomplete) {
            return Ok(None);
        }
        // The other connection may have been idle for longer than the server allows.
        let mut server = server.reconnect(context.global.timeout).await?;
        prolong(&mut server, &mut follower, length, &progress).await.map(Some)
    };
    let until = until.await;
    if !matches!(until, Ok(Some(_))) {
        unpause(address, context.global.timeout).await?;
    }
    let mut report = follower.writer.report;
    report.end.get_or_insert_default().paused_until_ms = until?;
    Ok(report)
}

async fn pause(server: &mut RedisConnection, length: Duration) -> Result<(), Failure> {
    server.call(words!["CLIENT", "PAUSE", millis(length).to_string(), "WRITE"]).await.map(drop)
}

async fn unpause(address: &Address, within: Duration) -> Result<(), Failure> {
    let done = async { RedisConnection::connect(address, within).await?.call(words!["CLIENT", "UNPAUSE"]).await };
    done.await.map(drop).map_err(|failure| {
        failure.advise(format!(
            "writes at {address} may still be paused: send it CLIENT UNPAUSE, and start again with --overwrite"
        ))
    })
}

/// Records the key counts of both sides. Neither side expires keys meanwhile, so the counts match unless keys are
/// missing.
async fn compare(
    address: &Address,
    server: &mut RedisConnection,
    writer: &mut Writer<'_>,
    progress: &Progress,
) -> Result<(), Failure> {
    let mut source = server.info("keyspace").await?.databases();
    source.retain(|database, _| address.includes(*database));
    for database in writer.claimed() {
        source.entry(database).or_default();
    }
    for (database, source) in source {
        let redis = writer.redis(database);
        let mut target = 0;
        // DBSIZE only estimates large databases.
        let mut scan = Scan::new(&redis, "*");
        while writer.takes(database)
            && let Some(keys) = scan.next().await?
        {
            target += keys.len() as u64;
            progress.set(
                0,
                format!("writes are paused, counting the keys of database {database}: {}", human::grouped(target)),
            );
        }
        writer.report.end.get_or_insert_default().counts.insert(database, (source, target));
    }
    Ok(())
}

/// Restarts the pause at its full length and verifies that no write got through. Returns its end in Unix milliseconds.
async fn prolong(
    server: &mut Primary<'_>,
    follower: &mut Follower<'_>,
    length: Duration,
    progress: &Progress,
) -> Result<u64, Failure> {
    let until_ms = timestamp::now_ms().saturating_add(millis(length));
    let writes = follower.writes;
    pause(&mut server.connection, length).await?;
    follower.reach(server, "writes are paused", progress).await?;
    if follower.writes != writes {
        return Err(Failure::no(
            "PAUSE_ENDED",
            "the server accepted writes during the cut-over: the pause expired or was lifted",
        )
        .advise("start again with --overwrite and a longer --pause"));
    }
    Ok(until_ms)
}
