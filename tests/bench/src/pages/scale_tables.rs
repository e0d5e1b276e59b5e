//! Generates the tables of measurements with many shards, many nodes, security and much data.
//!
//! Not here: computed figures (sizing), writing the page (page).

use crate::markdown::{header, line, spread, spread_of, tenth};
use crate::measurements::on_disk::{CACHED_MIB, LOADS};
use crate::measurements::scaling::{GET, MIXED, PUT};
use crate::record::{LoadSamples, OnDisk, Sample, Scaling, failures, median, most, whole};

pub(crate) fn scaling(results: &Scaling) -> String {
    let clusters: Vec<_> = results.kv.iter().map(|one| (one.layout.to_string(), one.loads.clone())).collect();
    comparison(&clusters, [(PUT, "puts/s"), (GET, "gets/s"), (MIXED, "mixed/s")])
}

pub(crate) fn security(clusters: &[(String, LoadSamples)]) -> String {
    comparison(clusters, crate::measurements::security::LOADS)
}

/// Returns each cluster's throughput and CPU time, with their ratios to the first cluster.
fn comparison(clusters: &[(String, LoadSamples)], loads: [(&str, &str); 3]) -> String {
    let titles = loads.map(|(_, title)| [title, "CPU"]);
    let mut text = header(1, &[["cluster"].as_slice(), titles.as_flattened()].concat());
    for (index, (title, samples)) in clusters.iter().enumerate() {
        let cell = |load: &str, figure: fn(&Sample) -> f64, show: fn(f64) -> String| {
            let rounds: Vec<f64> = samples.get(load)?.iter().map(figure).collect();
            let ratio = median(rounds.iter().copied()) / median(clusters.first()?.1.get(load)?.iter().map(figure));
            let figures = spread(&rounds, show);
            Some(if index == 0 { figures } else { format!("{figures}, {ratio:.2} x") })
        };
        let mut cells = vec![title.clone()];
        for (load, _) in loads {
            cells.push(cell(load, |sample| sample.keys_per_second, whole).unwrap_or_default());
            cells.push(cell(load, |sample| sample.nodes_us, tenth).unwrap_or_default());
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
        ("data files on a node", format!("{} MiB", whole(results.stored_mib))),
        ("time to load", timed(results.load_seconds)),
        ("CPU time of all nodes to load and compact", format!("{:.1} s", results.load_cpu_seconds)),
        ("write amplification on a node", format!("{:.1} x", results.written_mib / data_mib)),
        ("time to replace a node", timed(results.replace_seconds)),
    ] {
        line(&mut text, &[title, result.as_str()]);
    }
    text.push('\n');
    text += &header(1, &["load", "data, MiB", "/s", "p50", "p99", "CPU", "failed", "keys/s"]);
    for (load, _) in LOADS {
        for (mib, loads) in [(CACHED_MIB, &results.cached_loads), (results.data_mib, &results.loads)] {
            let Some(samples) = loads.get(load) else { continue };
            let of = |figure: fn(&Sample) -> f64| whole(median(samples.iter().map(figure)));
            let cells = [
                load.to_owned(),
                whole(mib as f64),
                spread_of(samples, |sample| sample.per_second, whole),
                of(|sample| sample.p50_us),
                of(|sample| sample.p99_us),
                spread_of(samples, |sample| sample.nodes_us, tenth),
                failures(samples).to_string(),
                of(|sample| sample.keys_per_second),
            ];
            line(&mut text, &cells);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Layout, LayoutSamples};

    fn puts(keys_per_second: f64, nodes_us: f64) -> LoadSamples {
        [(PUT.to_owned(), vec![Sample { keys_per_second, nodes_us, ..Sample::default() }])].into()
    }

    #[test]
    fn a_comparison_prints_its_baseline() {
        let kv = [(1, puts(60_000.0, 18.0)), (8, puts(45_000.0, 27.0))]
            .map(|(shards, loads)| LayoutSamples { layout: Layout::new(3, shards), loads });
        let text = scaling(&Scaling { kv: kv.into() });
        assert!(text.contains("| 3 nodes, 1 shard | 60,000 | 18.0 |"), "{text}");
        assert!(text.contains("| 3 nodes, 8 shards | 45,000, 0.75 x | 27.0, 1.50 x |"), "{text}");
        let text =
            security(&[("insecure".to_owned(), puts(50_000.0, 20.0)), ("secure".to_owned(), puts(40_000.0, 25.0))]);
        assert!(text.contains("| insecure | 50,000 | 20.0 |"), "{text}");
        assert!(text.contains("| secure | 40,000, 0.80 x | 25.0, 1.25 x |"), "{text}");
    }
}
