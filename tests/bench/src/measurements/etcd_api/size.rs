//! Measures memory and latency with one large store, and with many stores. The baseline is kv without that load.

use anyhow::Result;
use futures::future::try_join_all;
use kv_tests::cluster::settings::Settings;

use super::generator::{Generator, LoadResult};
use super::setup::{DEFAULT_RETENTION, Options, Pair, Setup, System};
use super::table::Goal::{AtMost, RatioAtMost};
use super::table::{Series, Table};
use crate::conditions::settle;
use crate::markdown::number;
use crate::record::SavedTable;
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

pub(super) async fn large_store(setup: &Setup<'_>) -> Result<SavedTable> {
    let Options { store_mib, random_percent, store_budget_mib, write_rate, .. } = setup.options;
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
    let mut has_failed = false;
    let mut check = async |workload: &str| {
        setup.run(&pair.subject, &format!("{shape} {workload}")).await.unwrap_or_else(|error| {
            eprintln!("  FAILED: {error:#}");
            has_failed = true;
            LoadResult { errors: 1.0, ..LoadResult::default() }
        })
    };
    let verified = Series { subject: vec![check("verify").await], baseline: Vec::new() };
    let mut counts = Series::default();
    while (counts.subject.len() as u64) < setup.rounds.count && counts.subject.iter().all(|count| count.errors == 0.0) {
        counts.subject.push(check("count").await);
    }
    let seconds = |series: &Series| -> Vec<f64> {
        series.subject.iter().filter(|result| result.errors == 0.0).map(|result| result.seconds).collect()
    };
    let peak_mib = pair.subject.peak_mib().inspect_err(|error| eprintln!("  FAILED: {error:#}")).ok();
    has_failed |= peak_mib.is_none();

    let mut table = pair.table();
    table.row("peak memory of a node, MiB", peak_mib.as_slice(), &[], Some(AtMost(store_budget_mib.into())));
    table.row("disk use of a node, MiB", &[pair.subject.disk_mib()], &[], None);
    table.compare("put: p50, ms", &puts, |round| round.p50_ms, None);
    table.compare("put: p99, ms", &puts, |round| round.p99_ms, Some(RatioAtMost(2.0)));
    table.row("verifying all objects by key ranges, s", &seconds(&verified), &[], None);
    table.row("counting all objects, s", &seconds(&counts), &[], None);
    let failure = if seconds(&verified).is_empty() { " **The final verification failed.**" } else { "" };
    table.failures(&[puts, verified, counts]);
    pair.stop().await?;
    let store_gib = f64::from(store_mib) / 1024.0;
    let [objects, gib, budget, seconds, retries] =
        [objects.into(), store_gib, store_budget_mib.into(), fill.seconds, fill.errors].map(number);
    let description = format!(
        "{gib} GiB in {objects} objects of 4 KiB, on three replicas with a `memory_budget` of {budget} MiB each. Of \
        each value, {random_percent} % is random and the rest is zeros. Filling took {seconds} s, with {retries} \
        retries. The rounds have {write_rate} puts per second.{failure}"
    );
    Ok(SavedTable { has_failed, ..table.finish(store_gib, &description) })
}

/// The default store is the quiet one.
pub(super) async fn many_stores(setup: &Setup<'_>) -> Result<SavedTable> {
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
    let mut table = Table::new("during", "before");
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
        table.compare(&format!("{name}: updates per second of all busy stores"), &load, |round| round.rate, None);
        table.compare(&format!("{name}: quiet store's p50, ms"), &puts, |round| round.p50_ms, None);
        table.compare(&format!("{name}: quiet store's p99, ms"), &puts, |round| round.p99_ms, Some(RatioAtMost(2.0)));
        let budget = Some(AtMost(store_budget_mib.into()));
        table.row(&format!("{name}: peak memory of a node, MiB"), &[system.peak_mib()?], &[], budget);
        all.extend([puts, load]);
    }
    table.failures(&all);
    idle_watches.finish().await?;
    system.stop().await?;
    let description = format!(
        "{stores} stores with {} objects of 2 KiB each, on three nodes with a `memory_budget` of {} MiB. The quiet store \
        gets {QUIET_PUTS_PER_SECOND} puts per second. Each of {} busy stores gets either {BUSY_UPDATES_PER_SECOND} \
        updates per second, or as many as {CLIENTS_PER_BUSY_STORE} clients can send.",
        number(OBJECTS_PER_STORE.get().into()),
        number(store_budget_mib.into()),
        busy.len()
    );
    Ok(table.finish(stores.into(), &description))
}

/// Adds the rates and errors of concurrent workloads.
fn total(results: &[LoadResult]) -> LoadResult {
    LoadResult {
        rate: results.iter().map(|result| result.rate).sum(),
        errors: results.iter().map(|result| result.errors).sum(),
        ..LoadResult::default()
    }
}
