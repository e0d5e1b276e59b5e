//! Formats the results of the large-data benchmark as tables, for the terminal and for docs/results/benchmarks.md.
//!
//! Not here: measuring (`large_data`).

use crate::markdown::{code, header, line, with_range};
use crate::record::large_data::Figure::{
    CachedCpuUs, CpuMsPerMib, DiskCpuUs, MibPerSecond, Milliseconds, PeakMib, PeerRatio, StoredRatio,
    WriteAmplification,
};
use crate::record::large_data::{DataSetResults, Figure, LargeData, Phase, Phases};
use crate::record::{median, whole};
use crate::rounds::by_row;

const THIS_BUILD: &str = "this build";
const FAILED: &str = "**failed**";
const NOT_MEASURED: &str = "not measured";

/// The rows of every phase that writes.
const WRITE_FIGURES: [(Figure, &str); 5] = [
    (MibPerSecond, "MiB/s"),
    (CpuMsPerMib, "CPU per replica, ms/MiB"),
    (WriteAmplification, "write amplification"),
    (StoredRatio, "stored size / size of the values"),
    (PeakMib, "peak memory of a node, MiB"),
];

/// A figure, or the text that stands in for it.
type Cell = Result<f64, &'static str>;

fn cell(phases: &Phases, phase: Phase, figure: Figure) -> Cell {
    let figures = phases.get(&phase).ok_or(NOT_MEASURED)?.as_ref().map_err(|_| FAILED)?;
    figures.get(&figure).copied().ok_or(NOT_MEASURED)
}

/// A failure shows only in the rows of its own phase, so a divisor that is missing for any reason is "not measured".
fn ratio(dividend: Cell, divisor: Cell) -> Cell {
    Ok(dividend? / divisor.ok().filter(|divisor| *divisor > 0.0).ok_or(NOT_MEASURED)?)
}

fn text(cell: Cell) -> String {
    match cell {
        Ok(figure) if figure < 10.0 => format!("{figure:.2}"),
        Ok(figure) if figure < 100.0 => format!("{figure:.1}"),
        Ok(figure) => whole(figure),
        Err(reason) => reason.to_owned(),
    }
}

/// Returns the title and the figure of each row for one build. The titles are the same for every build.
fn column(results: &LargeData, set: &DataSetResults, build: &Phases) -> Vec<(String, Cell)> {
    let own = |phase, figure| cell(build, phase, figure);
    let row = |phase: Phase, title: &str, cell: Cell| (format!("{}: {title}", phase.name()), cell);
    let plain = |phase, figure, title: &str| row(phase, title, own(phase, figure));
    let write = |phase| WRITE_FIGURES.map(|(figure, title)| plain(phase, figure, title));
    let load_cpu = |phases: &Phases| cell(phases, Phase::Load, CpuMsPerMib);
    let relative_cpu = |phase, title: &str, phases: &Phases| {
        row(phase, &format!("CPU / load CPU of {title}"), ratio(own(phase, CpuMsPerMib), load_cpu(phases)))
    };

    let mut rows = Vec::from(write(Phase::Load));
    rows.push(relative_cpu(Phase::Load, "Kvrocks", &set.kvrocks));
    rows.extend(write(Phase::Overwrite));
    rows.extend([
        plain(Phase::Get, CachedCpuUs, "CPU if cached, microseconds"),
        plain(Phase::Get, DiskCpuUs, "CPU from disk, microseconds"),
        row(Phase::Get, "from disk / cached", ratio(own(Phase::Get, DiskCpuUs), own(Phase::Get, CachedCpuUs))),
        plain(Phase::Backup, MibPerSecond, "MiB/s"),
    ]);
    rows.extend(write(Phase::Restore));
    rows.extend([
        match &results.baseline {
            Some(name) => relative_cpu(Phase::Restore, name, &set.baseline),
            None => relative_cpu(Phase::Restore, THIS_BUILD, &set.this),
        },
        plain(Phase::Replace, MibPerSecond, "MiB/s"),
        plain(Phase::Replace, PeerRatio, "its stored size / its peers'"),
        row(Phase::Delete, "seconds", own(Phase::Delete, Milliseconds).map(|ms| ms / 1e3)),
        plain(Phase::FirstKey, Milliseconds, "ms"),
    ]);
    if set.larger_mib.is_some() {
        rows.extend(write(Phase::LargerLoad));
        rows.push(relative_cpu(Phase::LargerLoad, &format!("{} MiB", whole(set.mib as f64)), build));
    }
    rows
}

/// Returns the median of the rounds, and its text with their range. A round without a figure stands for all rounds.
fn summarise(rounds: impl Iterator<Item = Cell>) -> (Cell, String) {
    match rounds.collect::<Result<Vec<f64>, _>>() {
        Ok(figures) => {
            let middle = Ok(median(figures.iter().copied()));
            (middle, with_range(text(middle), &figures, |figure| text(Ok(figure))))
        }
        Err(reason) => (Err(reason), reason.to_owned()),
    }
}

fn table(results: &LargeData, rounds: &[DataSetResults]) -> String {
    let rows = |build: fn(&DataSetResults) -> &Phases| {
        let columns: Vec<_> = rounds.iter().map(|set| column(results, set, build(set))).collect();
        let rows = by_row(&columns).into_iter();
        rows.filter_map(|row| Some((row.first()?.0.clone(), summarise(row.iter().map(|(_, cell)| *cell)))))
    };
    let Some(baseline) = &results.baseline else {
        let mut table = header(1, &["measure", THIS_BUILD]);
        rows(|set| &set.this).for_each(|(title, (_, text))| line(&mut table, &[title, text]));
        return table;
    };
    let mut table = header(1, &["measure", THIS_BUILD, baseline, "ratio"]);
    for ((title, (this, this_text)), (_, (other, other_text))) in rows(|set| &set.this).zip(rows(|set| &set.baseline)) {
        let digits = |ratio: f64| if ratio > 0.0 && ratio < 0.01 { 3 } else { 2 };
        let ratio = ratio(this, other).map_or_else(|_| String::new(), |ratio| format!("{ratio:.*} x", digits(ratio)));
        line(&mut table, &[title, this_text, other_text, ratio]);
    }
    table
}

/// Returns the paragraphs about one data set: its size, its table, the figures of Kvrocks, and all failures.
fn paragraphs(results: &LargeData, rounds: &[DataSetResults]) -> Vec<String> {
    let Some(set) = rounds.first() else { return Vec::new() };
    let [keys, mib] = [set.keys, set.mib].map(|count| whole(count as f64));
    let larger = set.larger_mib.map(|mib| format!(" The larger load has {} MiB.", whole(mib as f64)));
    let title = format!("**Values of {}:** {keys} keys, {mib} MiB.{}", set.values, larger.unwrap_or_default());
    let mut paragraphs = vec![title, table(results, rounds).trim_end().to_owned()];
    let [(cpu, cpu_text), (_, amplification)] = [CpuMsPerMib, WriteAmplification]
        .map(|figure| summarise(rounds.iter().map(|set| cell(&set.kvrocks, Phase::Load, figure))));
    let kvrocks = results.kvrocks.as_deref().unwrap_or_default();
    if cpu.is_ok() {
        paragraphs.push(format!(
            "{kvrocks} without fsync took {cpu_text} ms of CPU time per MiB for the load, at a write amplification of \
            {amplification}."
        ));
    }
    let baseline = results.baseline.as_deref().unwrap_or_default();
    let systems =
        rounds.iter().flat_map(|set| [(THIS_BUILD, &set.this), (baseline, &set.baseline), (kvrocks, &set.kvrocks)]);
    for (system, phases) in systems {
        for (phase, outcome) in phases {
            if let Err(reason) = outcome {
                paragraphs.push(format!("**Failed** on {system}, {}: {}", phase.name(), code(reason)));
            }
        }
    }
    paragraphs
}

/// Returns a table for each data set, with a column for each build.
pub(crate) fn tables(rounds: &[LargeData]) -> String {
    let Some(results) = rounds.first() else { return String::new() };
    let data_sets: Vec<_> = rounds.iter().map(|round| round.data_sets.clone()).collect();
    by_row(&data_sets).iter().flat_map(|set| paragraphs(results, set)).collect::<Vec<_>>().join("\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::large_data::Figures;

    fn cpu(costs: &[(Phase, f64)]) -> Phases {
        costs.iter().map(|(phase, cost)| (*phase, Ok(Figures::from([(CpuMsPerMib, *cost)])))).collect()
    }

    fn comparison() -> LargeData {
        let set = DataSetResults {
            values: "32 KiB of base64".to_owned(),
            keys: 65_536,
            mib: 2048,
            larger_mib: Some(8192),
            this: cpu(&[(Phase::Load, 20.0), (Phase::Restore, 10.0), (Phase::LargerLoad, 23.0)]),
            baseline: cpu(&[(Phase::Load, 40.0), (Phase::Restore, 50.0), (Phase::LargerLoad, 60.0)]),
            kvrocks: cpu(&[(Phase::Load, 16.0)]),
        };
        LargeData { baseline: Some("old".to_owned()), kvrocks: Some("Kvrocks 2".to_owned()), data_sets: vec![set] }
    }

    fn assert_shows(results: &LargeData, parts: &[&str]) {
        let text = tables(std::slice::from_ref(results));
        parts.iter().for_each(|part| assert!(text.contains(part), "{part} is missing from:\n{text}"));
    }

    #[test]
    fn every_ratio_is_shown_with_its_baseline() {
        let parts = [
            "| measure | this build | old | ratio |",
            "| load: CPU per replica, ms/MiB | 20.0 | 40.0 | 0.50 x |",
            "| load: CPU / load CPU of Kvrocks | 1.25 | 2.50 | 0.50 x |",
            "Kvrocks 2 without fsync took 16.0 ms",
            "| restore: CPU / load CPU of old | 0.25 | 1.25 | 0.20 x |",
            "| larger load: CPU / load CPU of 2,048 MiB | 1.15 | 1.50 | 0.77 x |",
        ];
        assert_shows(&comparison(), &parts);
    }

    #[test]
    fn several_rounds_show_their_median_and_range() {
        let mut rounds = [comparison(), comparison(), comparison()];
        rounds[0].data_sets[0].this = cpu(&[(Phase::Load, 30.0)]);
        assert!(tables(&rounds).contains("| 20.0 (20.0 to 30.0) | 40.0 (40.0 to 40.0) | 0.50 x |"));
    }

    #[test]
    fn a_single_build_is_its_own_baseline_and_a_missing_kvrocks_is_not_measured() {
        let mut results = LargeData { baseline: None, kvrocks: None, ..comparison() };
        results.data_sets[0].kvrocks.clear();
        let parts = ["| restore: CPU / load CPU of this build | 0.50 |\n", "of Kvrocks | not measured |\n"];
        assert_shows(&results, &parts);
        assert!(!tables(&[results]).contains("without fsync"));
    }

    #[test]
    fn a_failed_phase_shows_its_reason_after_saving_and_fails_the_run_unless_it_is_the_baselines() {
        let mut results = comparison();
        results.data_sets[0].baseline.insert(Phase::Restore, Err("`kvctl`\ntimed out".to_owned()));
        let mut results: LargeData = serde_json::from_str(&serde_json::to_string(&results).unwrap()).unwrap();
        let row = "| restore: CPU per replica, ms/MiB | 10.0 | **failed** |  |";
        assert_shows(&results, &[row, "**Failed** on old, restore: `'kvctl' timed out`"]);
        assert!(!results.has_failed());
        results.data_sets[0].this.insert(Phase::Backup, Err("no space".to_owned()));
        assert_shows(&results, &["| backup: MiB/s | **failed** | not measured |  |"]);
        assert!(results.has_failed());
    }
}
