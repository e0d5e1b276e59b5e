//! Generates the tables of measurements with many shards, many nodes, security and much data.
//!
//! Not here: computed figures (sizing), writing the page (page).

use crate::markdown::{header, line, tenth};
use crate::on_disk::LOADS;
use crate::record::{Layout, LoadSamples, OnDisk, Sample, Scaling, cpu_us, failures, median, most, rate, whole};
use crate::scaling::{GET, MIXED, PUT};

pub(crate) fn scaling(results: &Scaling) -> String {
    let clusters: Vec<_> = results.kv.iter().map(|one| (one.layout.to_string(), one.loads.clone())).collect();
    let repeats_baseline = results.kv.first().is_some_and(|first| first.layout == Layout::new(3, 1));
    comparison(&clusters, [(PUT, "puts/s"), (GET, "gets/s"), (MIXED, "mixed/s")], repeats_baseline)
}

pub(crate) fn security(clusters: &[(String, LoadSamples)]) -> String {
    comparison(clusters, crate::security::LOADS, true)
}

/// Returns each cluster's throughput and CPU time, with their ratios to the first cluster. A baseline that repeats the
/// comparison with etcd shows no figures of its own.
fn comparison(clusters: &[(String, LoadSamples)], loads: [(&str, &str); 3], repeats_baseline: bool) -> String {
    let titles = loads.map(|(_, title)| [title, "CPU"]);
    let mut text = header(1, &[["cluster"].as_slice(), titles.as_flattened()].concat());
    for (index, (title, samples)) in clusters.iter().enumerate() {
        let cell = |load: &str, figure: fn(&[Sample]) -> Option<f64>, show: fn(f64) -> String| {
            let value = figure(samples.get(load)?)?;
            let baseline = figure(clusters.first()?.1.get(load)?)?;
            Some(match index {
                0 if repeats_baseline => "(1 x)".to_owned(),
                0 => show(value),
                _ => format!("{} ({:.2} x)", show(value), value / baseline),
            })
        };
        let mut cells = vec![title.clone()];
        for (load, _) in loads {
            cells.extend([cell(load, rate, whole), cell(load, cpu_us, tenth)].map(Option::unwrap_or_default));
        }
        line(&mut text, &cells);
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
