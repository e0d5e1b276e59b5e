//! The sizing model of docs/sizing.md: extrapolates the saved results to clusters that were not measured.
//!
//! Invariants: a table is generated only if all of its inputs were measured; results have two significant digits.
//!
//! Not here: measured figures (`scale_tables`). The page states the formulas and their assumptions.

use crate::markdown::{header, line};
use crate::measurements::scaling::{GET, NODES, PUT};
use crate::measurements::{large_report, on_disk};
use crate::record::large::{Large, Phase};
use crate::record::{Layout, Record, cpu_us, whole};

/// The modelled clusters: nodes, cores per node, and terabytes of data before replication.
const CLUSTERS: [(u32, u32, f64); 5] = [(3, 4, 0.1), (3, 8, 1.0), (9, 8, 3.0), (30, 16, 15.0), (100, 16, 50.0)];
/// The share of the cores that requests may use. The rest is for peaks, failures and repair.
const UTILISATION: f64 = 0.5;
const REPLICAS: u32 = 3;
/// The replicas of a node at the default split size. Each can be repaired onto another node.
const REPLICAS_PER_NODE: u32 = 30;
/// The default of `check_bytes_per_second`.
const CHECK_MIB_PER_SECOND: f64 = 32.0;
const MIB_PER_TERABYTE: f64 = 1e12 / (1024.0 * 1024.0);

/// The model's inputs that depend on the size of the data.
struct BulkCosts {
    /// Names the run that they come from.
    source: String,
    /// CPU time of all nodes to load and compact.
    load_us_per_mib: f64,
    replace_mib_per_second: f64,
}

impl BulkCosts {
    /// Takes them from `large` if it has completed those phases, and otherwise from `on-disk`.
    fn of(record: &Record) -> Option<Self> {
        record.large.as_ref().and_then(Self::of_large).or_else(|| {
            let disk = record.on_disk.as_ref()?;
            let source = "[data larger than memory](#data-larger-than-memory), without other load";
            Some(Self::new(source, disk.data_mib as f64, disk.load_cpu_seconds, disk.replace_seconds))
        })
    }

    fn of_large(large: &Large) -> Option<Self> {
        let cpu_seconds = large.completed(Phase::Load)?.cpu_seconds? + large.completed(Phase::Settle)?.cpu_seconds?;
        let source = "[the largest run](#the-largest-run), under its mixed load";
        Some(Self::new(source, large.data_mib, cpu_seconds, large.completed(Phase::Replace)?.seconds))
    }

    fn new(source: &str, data_mib: f64, load_cpu_seconds: f64, replace_seconds: f64) -> Self {
        Self {
            source: format!("the {} of {source}", large_report::size(data_mib)),
            load_us_per_mib: load_cpu_seconds * 1e6 / data_mib,
            replace_mib_per_second: data_mib / replace_seconds,
        }
    }
}

/// Returns the throughput that each cluster's CPUs allow.
pub(crate) fn throughput(record: &Record) -> Option<String> {
    let by_shards = record.shards.as_ref()?;
    let by_nodes = record.nodes.as_ref()?;
    let disk = record.on_disk.as_ref()?;
    let bulk = BulkCosts::of(record)?;
    let node_factor = |load: &str| -> Option<f64> {
        let smallest = cpu_us(by_nodes.samples(*NODES.layouts.first()?, load))?;
        let largest = cpu_us(by_nodes.samples(*NODES.layouts.last()?, load))?;
        Some((largest / smallest).max(1.0))
    };
    let cached = |shards: u32, load: &str| cpu_us(by_shards.samples(Layout::new(3, shards), load));
    let columns = [
        ("puts/s, dense", cached(8, PUT)?, node_factor(PUT)?),
        ("puts/s, sparse", cached(256, PUT)?, node_factor(PUT)?),
        ("cached gets/s", cached(256, GET)?, node_factor(GET)?),
        ("gets/s from disk", cpu_us(disk.loads.get(on_disk::GET)?)?, node_factor(GET)?),
        ("bulk load, MiB/s", bulk.load_us_per_mib, node_factor(PUT)?),
    ];
    let titles: Vec<&str> = ["", "source"].into_iter().chain(columns.map(|(title, ..)| title)).collect();
    let mut text = header(2, &titles);
    let mut row = |title: &str, source: &str, figures: [String; 5]| {
        line(&mut text, &[title.to_owned(), source.to_owned()].into_iter().chain(figures).collect::<Vec<_>>());
    };
    row("cost, CPU microseconds", "measured", columns.map(|(_, cost, _)| whole(cost)));
    row("node factor", "measured", columns.map(|(.., factor)| format!("{factor:.2}")));
    for (nodes, cores, _) in CLUSTERS {
        let available_us = f64::from(nodes * cores) * UTILISATION * 1e6;
        let costs = columns.map(|(_, cost, factor)| if nodes > REPLICAS { cost * factor } else { cost });
        row(&format!("{nodes} nodes of {cores} cores"), "computed", costs.map(|cost| estimate(available_us / cost)));
    }
    Some(format!("{text}\nThe cost of the bulk load was measured on {}.", bulk.source))
}

/// Returns each cluster's data per node, and the hours that copying or checking this data takes.
pub(crate) fn storage(record: &Record) -> Option<String> {
    let BulkCosts { source, replace_mib_per_second: copy_rate, .. } = BulkCosts::of(record)?;
    let titles =
        ["", "source", "TB per node", "hours to fill a new node", "hours to repair", "hours to check all replicas"];
    let mut text = header(2, &titles);
    for (nodes, _, terabytes) in CLUSTERS {
        let node_terabytes = terabytes * f64::from(REPLICAS) / f64::from(nodes);
        let hours = |mib_per_second: f64| estimate(node_terabytes * MIB_PER_TERABYTE / mib_per_second / 3600.0);
        let copies_per_receiver = REPLICAS_PER_NODE.div_ceil((nodes - REPLICAS).max(1));
        let cells = [
            format!("{terabytes} TB on {nodes} nodes"),
            "computed".to_owned(),
            estimate(node_terabytes),
            hours(copy_rate),
            hours(copy_rate * f64::from(REPLICAS_PER_NODE) / f64::from(copies_per_receiver)),
            hours(CHECK_MIB_PER_SECOND),
        ];
        line(&mut text, &cells);
    }
    Some(format!("{text}\nThe replacement rate of {copy_rate:.0} MiB/s was measured on {source}."))
}

/// Formats a computed figure with at most two significant digits.
fn estimate(figure: f64) -> String {
    if figure < 10.0 {
        return format!("{figure:.1}");
    }
    let unit = 10_f64.powf(figure.log10().floor() - 1.0);
    whole((figure / unit).round() * unit)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::large::PhaseResults;
    use crate::record::{LayoutSamples, OnDisk, Sample, Scaling};

    fn samples(nodes_us: f64) -> Vec<Sample> {
        vec![Sample { nodes_us, ..Sample::default() }]
    }

    fn scaling(costs: [(Layout, f64); 2]) -> Scaling {
        let kv = costs.map(|(layout, put_us)| LayoutSamples {
            layout,
            loads: [(PUT.to_owned(), samples(put_us)), (GET.to_owned(), samples(10.0))].into(),
        });
        Scaling { kv: kv.into() }
    }

    fn disk() -> OnDisk {
        let loads = [(on_disk::GET.to_owned(), samples(100.0))].into();
        OnDisk { data_mib: 1000, load_cpu_seconds: 50.0, replace_seconds: 10.0, loads, ..OnDisk::default() }
    }

    #[test]
    fn throughput_follows_from_the_measured_costs() {
        let shards = Some(scaling([(Layout::new(3, 8), 20.0), (Layout::new(3, 256), 70.0)]));
        let mut record = Record { shards, on_disk: Some(disk()), ..Record::default() };
        assert_eq!(throughput(&record), None, "an input is missing");
        record.nodes = Some(scaling([(Layout::new(3, 18), 30.0), (Layout::new(9, 18), 60.0)]));
        let text = throughput(&record).unwrap();
        assert!(
            text.contains("| 3 nodes of 4 cores | computed | 300,000 | 86,000 | 600,000 | 60,000 | 120 |"),
            "{text}"
        );
        assert!(text.contains("| 9 nodes of 8 cores | computed | 900,000 | 260,000 | 3,600,000 |"), "{text}");
    }

    #[test]
    fn the_largest_run_provides_the_bulk_costs_unless_its_replacement_failed() {
        let costs = |error: Option<&str>| {
            let phases = [Phase::Load, Phase::Settle, Phase::Replace].map(|phase| PhaseResults {
                phase,
                seconds: 40.0,
                cpu_seconds: Some(100.0),
                peak_mib: Vec::new(),
                stored_mib: 0.0,
                shards: None,
                requests: Vec::new(),
                error: error.filter(|_| phase == Phase::Replace).map(str::to_owned),
            });
            let large = Some(Large { data_mib: 8000.0, phases: phases.into(), ..Large::default() });
            let costs = BulkCosts::of(&Record { large, on_disk: Some(disk()), ..Record::default() }).unwrap();
            [costs.load_us_per_mib, costs.replace_mib_per_second]
        };
        assert_eq!(costs(None), [25_000.0, 200.0]);
        assert_eq!(costs(Some("timed out")), [50_000.0, 100.0]);
    }

    #[test]
    fn repair_is_shared_by_the_other_nodes() {
        let text = storage(&Record { on_disk: Some(disk()), ..Record::default() }).unwrap();
        assert!(text.contains("| 1 TB on 3 nodes | computed | 1.0 | 2.6 | 2.6 | 8.3 |"), "{text}");
        assert!(text.contains("| 50 TB on 100 nodes | computed | 1.5 | 4.0 | 0.1 | 12 |"), "{text}");
    }
}
