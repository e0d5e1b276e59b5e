//! Compares the speed of updates, gets, lists and watches with etcd's.

use anyhow::Result;

use super::generator::LoadResult;
use super::setup::{DEFAULT_RETENTION, Options, Setup};
use super::table::Goal::{RatioAtLeast, RatioAtMost};
use super::table::Series;
use crate::markdown::number;
use crate::record::SavedTable;
use crate::smoke::Size;
use crate::storage::{QUIET_INTERVAL, compactions_finished};

const OBJECTS: Size<u32> = Size { full: 10_000, smoke: 100 };
/// Low, because every watch gets each of these puts.
const FAN_OUT_PUTS_PER_SECOND: u32 = 10;

pub(super) async fn requests(setup: &Setup<'_>) -> Result<SavedTable> {
    let (clients, objects) = (setup.options.request_clients, OBJECTS.get());
    let pair = setup.start_pair(DEFAULT_RETENTION).await?;
    let shape = format!("-clients {clients} -keys {objects} -value-bytes 2048");
    // The gets run first, so that their CPU time includes no background work for the updates.
    let read_ms = setup.rounds.read_duration().as_millis();
    let gets = setup.series(&pair, &format!("{shape} -duration {read_ms}ms get")).await?;
    let updates = setup.series(&pair, &format!("{shape} -watches 3 update")).await?;
    let mut table = pair.table();
    pair.stop().await?;
    for (name, series) in [("get", &gets), ("update", &updates)] {
        table.compare(&format!("{name}s per second"), series, |round| round.rate, Some(RatioAtLeast(2.0)));
        table.compare(&format!("{name}: server CPU, µs"), series, LoadResult::server_us, Some(RatioAtMost(0.5)));
        table.compare(&format!("{name}: p99, ms"), series, |round| round.p99_ms, Some(RatioAtMost(0.5)));
        table.compare(&format!("{name}: client CPU, µs"), series, LoadResult::client_us, None);
    }
    table.compare("update to event: p99, ms", &updates, |round| round.event_p99_ms, None);
    table.failures(&[gets, updates]);
    let description = format!("{clients} clients on {} objects of 2 KiB.", number(objects.into()));
    Ok(table.finish(clients.into(), &description))
}

pub(super) async fn list(setup: &Setup<'_>) -> Result<SavedTable> {
    let Options { list_objects, write_rate, .. } = setup.options;
    let pair = setup.start_pair(DEFAULT_RETENTION).await?;
    let shape = format!("-keys {list_objects} -value-bytes 4096 -page 500 -duration 0 -warm-up 200ms");
    for system in pair.systems() {
        setup.run(system, &format!("{shape} fill")).await?;
    }
    for system in pair.systems() {
        compactions_finished(&system.pids(), QUIET_INTERVAL).await?;
    }
    let (mut idle, mut busy) = (Series::default(), Series::default());
    // Alternating gives each list a new revision, so that none can reuse the counts of the list before it.
    for _ in 0..setup.rounds.count {
        setup.add_round(&pair, &format!("{shape} list"), &mut idle).await?;
        setup.add_round(&pair, &format!("{shape} -rate {write_rate} list"), &mut busy).await?;
    }
    let mut table = pair.table();
    pair.stop().await?;
    for (name, series) in [("idle store", &idle), ("during puts", &busy)] {
        table.compare(&format!("{name}: time, s"), series, |round| round.seconds, Some(RatioAtMost(1.5)));
        table.compare(&format!("{name}: server CPU, s"), series, |round| round.server_cpu_seconds, None);
    }
    table.failures(&[idle, busy]);
    let description = format!(
        "{} objects of 4 KiB in pages of 500, without and with {write_rate} puts per second to these objects.",
        number(list_objects.into())
    );
    Ok(table.finish(list_objects.into(), &description))
}

pub(super) async fn events(setup: &Setup<'_>) -> Result<SavedTable> {
    let Options { event_watches, write_rate, .. } = setup.options;
    let pair = setup.start_pair(DEFAULT_RETENTION).await?;
    let mut table = pair.table();
    let mut all = Vec::new();
    for (name, keys, rate) in [("own", event_watches, write_rate), ("shared", 1, FAN_OUT_PUTS_PER_SECOND)] {
        let workload = format!("-prefix /{name}/ -value-bytes 2048 -watches {event_watches} -keys {keys} -rate {rate}");
        let series = setup.series(&pair, &format!("{workload} events")).await?;
        table.compare(&format!("{name} prefix: p50, ms"), &series, |round| round.p50_ms, None);
        table.compare(&format!("{name} prefix: p99, ms"), &series, |round| round.p99_ms, Some(RatioAtMost(1.0)));
        table.compare(&format!("{name} prefix: server CPU per put, µs"), &series, LoadResult::server_us, None);
        all.push(series);
    }
    pair.stop().await?;
    table.failures(&all);
    let description = format!(
        "{} watches and values of 2 KiB. Either each watch has its own prefix, at {write_rate} puts per second in all, \
        or all share one prefix, at {FAN_OUT_PUTS_PER_SECOND} puts per second.",
        number(event_watches.into())
    );
    Ok(table.finish(event_watches.into(), &description))
}
