//! Measures memory and latency with one large store, and with many stores. The baseline is kv without that load.

use anyhow::Result;
use futures::future::try_join_all;
use kv_tests::cluster::settings::Settings;

use super::generator::{Generator, LoadResult};
use super::series::{Series, record_failed};
use super::setup::{DEFAULT_RETENTION, Options, Pair, Setup, System};
use crate::conditions::settle;
use crate::results::{KV, Results, WHOLE_RUN};
use crate::smoke::Size;
use crate::storage::{QUIET_INTERVAL, check_disk_space, compactions_finished};

const OBJECTS_PER_MIB: u32 = 256;
/// Disk space in percent of the compressed values: three replicas with their keys, logs and compactions in progress.
const DISK_PERCENT: u64 = 450;
const OBJECTS_PER_STORE: Size<u32> = Size { full: 1000, smoke: 100 };
const CLIENTS_PER_BUSY_STORE: u32 = 12;
/// Ten stores at this rate do not saturate two cores.
const BUSY_UPDATES_PER_SECOND: u32 = 50;
const QUIET_PUTS_PER_SECOND: u32 = 100;

fn budgeted_settings(setup: &Setup<'_>) -> Settings {
    setup.settings().line(format!("memory_budget = \"{}MiB\"", setup.options.store_budget_mib))
}

pub(super) async fn large_store(setup: &Setup<'_>) -> Result<Results> {
    let Options { store_mib, random_percent, store_budget_mib, lists, list_percent, write_rate, .. } = setup.options;
    check_disk_space((u64::from(store_mib) << 20) * u64::from(random_percent) / 100 * DISK_PERCENT / 100)?;
    let objects = store_mib * OBJECTS_PER_MIB;
    let shape = format!("-keys {objects} -value-bytes 4096 -random-percent {random_percent}");
    let subject = System::start_kv("large store", budgeted_settings(setup), DEFAULT_RETENTION).await?;
    let fill = setup.run(&subject, &format!("{shape} fill")).await?;
    eprintln!("  filled in {:.0} s, with a peak of {:.0} MiB of memory", fill.seconds, subject.peak_mib()?);
    compactions_finished(&subject.pids(), QUIET_INTERVAL).await?;
    let empty = System::start_kv("empty store", budgeted_settings(setup), DEFAULT_RETENTION).await?;
    let pair = Pair { subject, baseline: Some(empty) };
    let puts = setup.series(&pair, &format!("{shape} -rate {write_rate} put")).await?;
    // A failure is a result from here on, so that it does not discard the figures above.
    let mut results = pair.results();
    let mut check = async |workload: &str| {
        setup.run(&pair.subject, &format!("{shape} {workload}")).await.unwrap_or_else(|error| {
            results.failures.push(format!("{error:#}"));
            LoadResult { errors: 1.0, ..LoadResult::default() }
        })
    };
    let verified = Series { subject: vec![check("verify").await], baseline: Vec::new() };
    let mut counts = Series::default();
    while (counts.subject.len() as u64) < setup.rounds.count && counts.subject.iter().all(|count| count.errors == 0.0) {
        counts.subject.push(check("count").await);
    }
    let many = format!("-lists {lists} -list-percent {list_percent} -rate {write_rate} -duration 0 -warm-up 200ms");
    let first = Series { subject: vec![check(&format!("{many} first-pages")).await], baseline: Vec::new() };
    let listed = Series { subject: vec![check(&format!("{many} list")).await], baseline: Vec::new() };
    let seconds = |series: &Series| -> Vec<f64> {
        series.subject.iter().filter(|result| result.errors == 0.0).map(|result| result.seconds).collect()
    };
    let peak_mib = pair.subject.peak_mib().map_err(|error| results.failures.push(format!("{error:#}"))).ok();

    results
        .set_parameter("gib", f64::from(store_mib) / 1024.0)
        .set_parameter("objects", objects)
        .set_parameter("budget_mib", store_budget_mib)
        .set_parameter("random_percent", random_percent)
        .set_parameter("lists", lists)
        .set_parameter("list_percent", list_percent)
        .set_parameter("rate", write_rate);
    results.of("fill", KV).add("time", "s", fill.seconds).add("retries", "", fill.errors);
    results.of(WHOLE_RUN, KV).add_all("peak memory", "MiB", peak_mib).add(
        "disk use of a node",
        "MiB",
        pair.subject.disk_mib(),
    );
    puts.record(&mut results, "put", |rows, round| {
        rows.add("p50", "ms", round.p50_ms).add("p99", "ms", round.p99_ms);
    });
    results.of("verifying all objects by key ranges", KV).add_all("time", "s", seconds(&verified));
    results.of("counting all objects", KV).add_all("time", "s", seconds(&counts));
    first.record_pages(&mut results, "first page during puts");
    results.of("concurrent lists during puts", KV).add_all("time", "s", seconds(&listed));
    record_failed(&mut results, &[puts, verified, counts, first, listed]);
    pair.stop().await?;
    Ok(results)
}

/// The default store is the quiet one.
pub(super) async fn many_stores(setup: &Setup<'_>) -> Result<Results> {
    let Options { stores, store_budget_mib, .. } = setup.options;
    let others: Vec<String> = (1..stores).map(|index| format!("store-{index}")).collect();
    let settings = others.iter().fold(budgeted_settings(setup), |settings, store| settings.etcd_port(store));
    let system = System::start_kv("kv", settings, DEFAULT_RETENTION).await?;
    let endpoints: Vec<String> = others.iter().map(|store| system.endpoints(store)).collect();
    let (busy, idle) = endpoints.split_at(stores.div_ceil(10) as usize);
    let shape = format!("-keys {} -value-bytes 2048", OBJECTS_PER_STORE.get());
    setup.run(&system, &format!("{shape} fill")).await?;
    for store in &endpoints {
        setup.start_load(&system, &format!("-endpoints {store} {shape} fill"))?.finish().await?;
    }
    let hold = format!("-endpoints {} -watches {} -background hold", idle.join(","), 3 * idle.len());
    let mut idle_watches = setup.start_load(&system, &hold)?;
    idle_watches.next_result().await?;

    let quiet = format!("{shape} -rate {QUIET_PUTS_PER_SECOND} put");
    let mut results = Results::default();
    let mut all = Vec::new();
    for (name, rate) in [("fixed rate", BUSY_UPDATES_PER_SECOND), ("saturated", 0)] {
        let updates = format!("{shape} -clients {CLIENTS_PER_BUSY_STORE} -watches 3 -rate {rate} -background update");
        let (mut puts, mut load) = (Series::default(), Series::default());
        for _ in 0..setup.rounds.count {
            settle().await?;
            puts.baseline.push(setup.run(&system, &quiet).await?);
            let start = |store| setup.start_load(&system, &format!("-endpoints {store} {updates}"));
            let mut generators = busy.iter().map(start).collect::<Result<Vec<_>>>()?;
            try_join_all(generators.iter_mut().map(Generator::next_result)).await?;
            puts.subject.push(setup.run(&system, &quiet).await?);
            load.subject.push(total(&try_join_all(generators.into_iter().map(Generator::finish)).await?));
        }
        results.of(name, KV).add_all("updates of all busy stores", "/s", load.subject.iter().map(|round| round.rate));
        puts.record(&mut results, name, |rows, round| {
            rows.add("quiet store's p50", "ms", round.p50_ms).add("quiet store's p99", "ms", round.p99_ms);
        });
        results.of(name, KV).add("peak memory", "MiB", system.peak_mib()?);
        all.extend([puts, load]);
    }
    record_failed(&mut results, &all);
    idle_watches.finish().await?;
    system.stop().await?;
    results
        .set_parameter("stores", stores)
        .set_parameter("objects", OBJECTS_PER_STORE.get())
        .set_parameter("budget_mib", store_budget_mib)
        .set_parameter("quiet_rate", QUIET_PUTS_PER_SECOND)
        .set_parameter("busy_stores", busy.len() as f64)
        .set_parameter("busy_rate", BUSY_UPDATES_PER_SECOND)
        .set_parameter("busy_clients", CLIENTS_PER_BUSY_STORE);
    Ok(results)
}

/// Adds the rates and errors of concurrent workloads.
fn total(results: &[LoadResult]) -> LoadResult {
    LoadResult {
        rate: results.iter().map(|result| result.rate).sum(),
        errors: results.iter().map(|result| result.errors).sum(),
        ..LoadResult::default()
    }
}
