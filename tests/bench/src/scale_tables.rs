//! Generates the tables of measurements with many shards, many nodes and much data.
//!
//! Not here: computed figures (sizing), writing the page (page).

use crate::markdown::{header, line, tenth};
use crate::on_disk::LOADS;
use crate::record::{Idle, OnDisk, Sample, Scaling, cpu_us, failures, median, most, whole};
use crate::scaling::{GET, MIXED, PUT};

/// Returns a row for each workload and system, with its CPU time relative to the first layout.
pub(crate) fn scaling(results: &Scaling) -> String {
    let mut text = header(2, &["load", "system", "/s", "p50", "p99", "CPU", "CPU range", "failed", "relative CPU"]);
    for (load, title) in [(PUT, "put"), (GET, "get"), (MIXED, "mixed")] {
        let baseline = results.kv.first().and_then(|first| cpu_us(results.samples(first.layout, load)));
        let kv = results.kv.iter().map(|system| (system.layout.to_string(), &system.loads));
        for (system, loads) in kv.chain([("etcd, 3 members".to_owned(), &results.etcd)]) {
            let Some(samples) = loads.get(load) else { continue };
            let relative = cpu_us(samples).zip(baseline).map(|(cost, baseline)| format!("{:.1} x", cost / baseline));
            let mut cells = vec![title.to_owned(), system];
            cells.extend(sample_cells(samples));
            cells.push(relative.unwrap_or_default());
            line(&mut text, &cells);
        }
    }
    text
}

/// Returns the cost of idle shards on the worst node.
pub(crate) fn idle(results: &Idle) -> String {
    let mut text = header(1, &["idle shards", "% of a core", "KiB per replica"]);
    for (title, percent, kib) in [
        ("not watched", &results.node_percent, &results.replica_kib),
        ("all watched", &results.watched_node_percent, &results.watched_replica_kib),
    ] {
        if !percent.is_empty() {
            let title = format!("{}, {title}", whole(f64::from(results.shards)));
            line(&mut text, &[title, format!("{:.2}", most(percent)), whole(most(kib))]);
        }
    }
    text
}

/// Returns the tables of a data set that exceeds the memory budget.
pub(crate) fn on_disk(results: &OnDisk) -> String {
    let data_mib = results.data_mib as f64;
    let timed = |seconds: f64| format!("{seconds:.1} s, {:.0} MiB/s", data_mib / seconds);
    let mut text = header(1, &["measure", "result"]);
    for (title, result) in [
        ("memory budget of a node", format!("{} MiB", whole(results.budget_mib as f64))),
        ("peak resident memory of a node", format!("{} MiB", whole(most(&results.peak_mib)))),
        ("values loaded", format!("{} MiB", whole(data_mib))),
        ("SST files on a node", format!("{} MiB", whole(results.stored_mib))),
        ("time to load", timed(results.load_seconds)),
        ("CPU time of all nodes to load and compact", format!("{:.1} s", results.load_cpu_seconds)),
        ("write amplification on a node", format!("{:.1} x", results.written_mib / data_mib)),
        ("time to replace a node", timed(results.replace_seconds)),
    ] {
        line(&mut text, &[title, result.as_str()]);
    }
    text.push('\n');
    text += &header(1, &["load", "/s", "p50", "p99", "CPU", "CPU range", "failed", "keys/s"]);
    for (load, _) in LOADS {
        let Some(samples) = results.loads.get(load) else { continue };
        let mut cells = vec![load.to_owned()];
        cells.extend(sample_cells(samples));
        cells.push(whole(median(samples.iter().map(|sample| sample.keys_per_second))));
        line(&mut text, &cells);
    }
    text
}

fn sample_cells(samples: &[Sample]) -> [String; 6] {
    let of = |figure: fn(&Sample) -> f64| median(samples.iter().map(figure));
    let costs: Vec<f64> = samples.iter().map(|sample| sample.nodes_us).collect();
    let least = costs.iter().copied().reduce(f64::min).unwrap_or_default();
    [
        whole(of(|sample| sample.per_second)),
        whole(of(|sample| sample.p50_us)),
        whole(of(|sample| sample.p99_us)),
        tenth(of(|sample| sample.nodes_us)),
        format!("{least:.0} to {:.0}", most(&costs)),
        failures(samples).to_string(),
    ]
}
