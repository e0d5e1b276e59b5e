//! The end of following: the server's writes are paused, the last ones are brought, and keys are counted on both sides.
//!
//! Invariants: the server stays paused only if applications may move; then no write has reached it since the last one that is here.

use std::time::Duration;

use kv_view::human;

use super::follow::Follower;
use super::report::{End, Report};
use super::writer::Writer;
use crate::commands::data::redis::address::Address;
use crate::commands::data::redis::replies::{Scan, words};
use crate::commands::data::redis::server::Server;
use crate::context::Context;
use crate::io::exit::Failure;
use crate::io::lifetime::millis;
use crate::io::progress::Progress;

/// Time to move applications, unless somebody names another.
const PAUSE: Duration = Duration::from_secs(600);

/// What somebody asked of it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Terms {
    pub(super) pause: Option<Duration>,
    pub(super) may_be_incomplete: bool,
}

/// Cuts over, unless something is missing.
pub(super) async fn run(
    context: &Context,
    address: &Address,
    mut server: Server,
    mut follower: Follower<'_>,
    terms: Terms,
) -> Result<Report, Failure> {
    let progress = Progress::endless(&context.output);
    follower.writer.report.end = Some(End { source: address.to_string(), ..End::default() });
    if !(follower.writer.report.is_whole() || terms.may_be_incomplete) {
        follower.held.release(&mut follower.writer, &progress).await?;
        return Ok(follower.writer.report);
    }
    context.if_stopped(
        Failure::interrupted(format!("interrupted in the cut-over: writes at {address} may be paused"))
            .advise("send it CLIENT UNPAUSE, and begin again with --overwrite"),
    );
    let length = terms.pause.unwrap_or(PAUSE);
    pause(&mut server, length).await?;
    let until = async {
        follower.reach(&mut server, "writes are paused, bringing the last ones", &progress).await?;
        compare(address, &mut server, &mut follower.writer, &progress).await?;
        follower.held.release(&mut follower.writer, &progress).await?;
        if !(follower.writer.report.is_whole() || terms.may_be_incomplete) {
            return Ok(None);
        }
        // The other connection may have been idle for longer than the server allows.
        let mut server = Server::connect(address, context.global.timeout).await?;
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

async fn pause(server: &mut Server, length: Duration) -> Result<(), Failure> {
    server.ask(words!["CLIENT", "PAUSE", millis(length).to_string(), "WRITE"]).await.map(drop)
}

async fn unpause(address: &Address, within: Duration) -> Result<(), Failure> {
    let done = async { Server::connect(address, within).await?.ask(words!["CLIENT", "UNPAUSE"]).await };
    done.await.map(drop).map_err(|failure| {
        failure.advise(format!(
            "writes at {address} may still be paused: send it CLIENT UNPAUSE, and begin again with --overwrite"
        ))
    })
}

/// Neither side lets a key expire meanwhile, so the counts are equal if nothing is missing.
async fn compare(
    address: &Address,
    server: &mut Server,
    writer: &mut Writer<'_>,
    progress: &Progress,
) -> Result<(), Failure> {
    let mut there = server.info("keyspace").await?.databases();
    there.retain(|database, _| address.means(*database));
    for database in writer.claimed() {
        there.entry(database).or_default();
    }
    for (database, there) in there {
        let (redis, mut here) = (writer.redis(database), 0);
        // DBSIZE only estimates large databases.
        let mut scan = Scan::new(&redis, "*");
        while writer.takes(database)
            && let Some(keys) = scan.next().await?
        {
            here += keys.len() as u64;
            progress.set(
                0,
                format!("writes are paused, counting the keys of database {database}: {}", human::grouped(here)),
            );
        }
        writer.report.end.get_or_insert_default().counts.insert(database, (there, here));
    }
    Ok(())
}

/// Gives applications the whole length of the pause, and makes sure that it has held so far; tells when it ends.
async fn prolong(
    server: &mut Server,
    follower: &mut Follower<'_>,
    length: Duration,
    progress: &Progress,
) -> Result<u64, Failure> {
    let (until_ms, writes) = (human::now_ms().saturating_add(millis(length)), follower.writes);
    pause(server, length).await?;
    follower.reach(server, "writes are paused", progress).await?;
    if follower.writes != writes {
        return Err(Failure::no(
            "PAUSE_ENDED",
            "the server took writes in the cut-over: its pause ran out, or was ended",
        )
        .advise("begin again with --overwrite and a longer --pause"));
    }
    Ok(until_ms)
}
