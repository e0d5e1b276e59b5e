//! Compares the speed of updates, gets, lists and watches with etcd's.

use anyhow::Result;

use super::series::{Series, record_failed};
use super::setup::{DEFAULT_RETENTION, Options, Setup};
use crate::results::Results;
use crate::smoke::Size;
use crate::storage::{QUIET_INTERVAL, compactions_finished};

const OBJECTS: Size<u32> = Size { full: 10_000, smoke: 100 };
/// Low, because every watch gets each of these puts.
const FAN_OUT_PUTS_PER_SECOND: u32 = 10;

pub(super) async fn requests(setup: &Setup<'_>) -> Result<Results> {
    let (clients, objects) = (setup.options.request_clients, OBJECTS.get());
    let pair = setup.start_pair(DEFAULT_RETENTION).await?;
    let shape = format!("-clients {clients} -keys {objects} -value-bytes 2048");
    // The gets run first, so that their CPU time includes no background work for the updates.
    let read_ms = setup.rounds.read_duration().as_millis();
    let gets = setup.series(&pair, &format!("{shape} -duration {read_ms}ms get")).await?;
    let updates = setup.series(&pair, &format!("{shape} -watches 3 update")).await?;
    let mut results = pair.results();
    pair.stop().await?;
    results.set_parameter("clients", clients).set_parameter("objects", objects);
    for (load, series) in [("get", &gets), ("update", &updates)] {
        series.record(&mut results, load, |rows, round| {
            rows.add("throughput", "/s", round.rate).add("server CPU", "µs", round.server_us());
            rows.add("p99", "ms", round.p99_ms).add("client CPU", "µs", round.client_us());
        });
    }
    updates.record(&mut results, "update", |rows, round| {
        rows.add("event p99", "ms", round.event_p99_ms);
    });
    record_failed(&mut results, &[gets, updates]);
    Ok(results)
}

pub(super) async fn list(setup: &Setup<'_>) -> Result<Results> {
    let Options { list_objects, lists, list_percent, write_rate, .. } = setup.options;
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
    let many = format!("{shape} -lists {lists} -list-percent {list_percent}");
    let concurrent = setup.series(&pair, &format!("{many} -rate {write_rate} list")).await?;
    let first = setup.series(&pair, &format!("{many} first-pages")).await?;
    let first_busy = setup.series(&pair, &format!("{many} -rate {write_rate} first-pages")).await?;
    let later = setup.series(&pair, &format!("{many} later-pages")).await?;
    let mut results = pair.results();
    pair.stop().await?;
    results.set_parameter("objects", list_objects).set_parameter("rate", write_rate);
    results.set_parameter("lists", lists).set_parameter("list_percent", list_percent);
    for (load, series) in
        [("list of an idle store", &idle), ("list during puts", &busy), ("concurrent lists during puts", &concurrent)]
    {
        series.record(&mut results, load, |rows, round| {
            rows.add("time", "s", round.seconds).add("server CPU", "s", round.server_cpu_seconds);
        });
    }
    first.record_pages(&mut results, "first page");
    first_busy.record_pages(&mut results, "first page during puts");
    later.record_pages(&mut results, "later page");
    record_failed(&mut results, &[idle, busy, concurrent, first, first_busy, later]);
    Ok(results)
}

pub(super) async fn events(setup: &Setup<'_>) -> Result<Results> {
    let Options { event_watches, write_rate, .. } = setup.options;
    let pair = setup.start_pair(DEFAULT_RETENTION).await?;
    let mut results = pair.results();
    let mut all = Vec::new();
    for (name, keys, rate) in [("own", event_watches, write_rate), ("shared", 1, FAN_OUT_PUTS_PER_SECOND)] {
        let workload = format!("-prefix /{name}/ -value-bytes 2048 -watches {event_watches} -keys {keys} -rate {rate}");
        let series = setup.series(&pair, &format!("{workload} events")).await?;
        series.record(&mut results, &format!("event, {name} prefix"), |rows, round| {
            rows.add("p50", "ms", round.p50_ms).add("p99", "ms", round.p99_ms);
            rows.add("server CPU per put", "µs", round.server_us());
        });
        all.push(series);
    }
    pair.stop().await?;
    record_failed(&mut results, &all);
    results
        .set_parameter("watches", event_watches)
        .set_parameter("rate", write_rate)
        .set_parameter("shared_rate", FAN_OUT_PUTS_PER_SECOND);
    Ok(results)
}
