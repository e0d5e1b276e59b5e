//! Formats the results of the benchmark `large` for the terminal, docs/sizing.md and the README.
//!
//! Not here: measuring (large), extrapolating (sizing).

use crate::markdown::{code, header, line, tenth, with_range};
use crate::record::large::{Large, Phase, PhaseResults, Requests, Restart};
use crate::record::{Record, most, whole};

/// Returns the rate of a phase that has handled all data once.
fn mib_per_second(results: &PhaseResults, data_mib: f64) -> Option<f64> {
    let has_rate =
        results.error.is_none() && !matches!(results.phase, Phase::Settle | Phase::Baseline | Phase::Restart);
    has_rate.then(|| data_mib / results.seconds)
}

/// Formats a size in GiB, or in MiB if it is smaller.
pub(crate) fn size(mib: f64) -> String {
    if mib < 1024.0 { format!("{mib:.0} MiB") } else { format!("{} GiB", (mib / 10.24).round() / 100.0) }
}

fn latencies(requests: &Requests) -> String {
    format!("{:.1} / {:.0} / {:.0}", requests.p50_ms, requests.p99_ms, requests.max_ms)
}

/// Describes a phase that has just ended.
pub(crate) fn summary(results: &PhaseResults, data_mib: f64) -> String {
    let PhaseResults { phase, seconds, peak_mib, stored_mib, .. } = results;
    let mut facts = vec![format!("{}: {seconds:.1} s", phase.name())];
    facts.extend(mib_per_second(results, data_mib).map(|rate| format!("{rate:.0} MiB/s")));
    facts.extend(results.cpu_seconds.map(|seconds| format!("CPU {seconds:.0} s")));
    facts.push(format!("peak memory {peak_mib:.0?} MiB, stored {stored_mib:.0} MiB"));
    facts.extend(results.shards.map(|shards| format!("{shards} shards")));
    let requests = results.requests.iter().map(|requests| {
        format!("\n    {} {}s, p50 / p99 / max {} ms", requests.count, requests.kind, latencies(requests))
    });
    facts.join(", ") + &requests.collect::<String>()
}

fn phase_table(results: &Large) -> String {
    let titles = ["phase", "seconds", "MiB/s", "CPU seconds", "peak memory, MiB", "stored on a node, MiB", "shards"];
    let mut table = header(1, &titles);
    for phase in &results.phases {
        let cells = [
            phase.phase.name().to_owned(),
            if phase.error.is_some() { "**failed**".to_owned() } else { tenth(phase.seconds) },
            mib_per_second(phase, results.data_mib).map(tenth).unwrap_or_default(),
            phase.cpu_seconds.map(tenth).unwrap_or_default(),
            whole(most(&phase.peak_mib)),
            whole(phase.stored_mib),
            phase.shards.map(|shards| shards.to_string()).unwrap_or_default(),
        ];
        line(&mut table, &cells);
    }
    table
}

fn request_table(results: &Large) -> String {
    let mut table =
        header(2, &["mixed load during", "request", "count", "p50, ms", "p99, ms", "slowest, ms", "failed"]);
    for phase in &results.phases {
        for requests in &phase.requests {
            let mut cells = vec![phase.phase.name().to_owned(), requests.kind.clone(), whole(requests.count as f64)];
            let p99 = with_range(tenth(requests.p99_ms), &requests.interval_p99_ms, tenth);
            cells.extend([tenth(requests.p50_ms), p99, tenth(requests.max_ms), requests.failed.to_string()]);
            line(&mut table, &cells);
        }
    }
    table
}

fn restart_sentence(restarts: &[Restart]) -> Option<String> {
    let slowest = |seconds: fn(&Restart) -> f64| restarts.iter().map(seconds).reduce(f64::max);
    Some(format!(
        "In the rolling restart, a node stopped within {:.1} s. It was ready and had caught up within {:.1} s of \
        its start.",
        slowest(|restart| restart.stop_seconds)?,
        slowest(|restart| restart.start_seconds)?
    ))
}

/// Returns the verdict and the tables.
pub(crate) fn section(results: &Large) -> String {
    let failures = results.failures();
    let verdict = if failures.is_empty() {
        "**Passed:** no request failed, every key had its expected value, all replicas were equal, and memory stayed \
        within the budget."
    } else {
        "**Failed,** for the reasons below the tables."
    };
    let mut paragraphs = vec![
        format!(
            "{} of values in {} keys, on three nodes with a memory budget of {:.0} MiB each, at feature \
            level {}.\n{verdict}",
            size(results.data_mib),
            whole(results.keys as f64),
            results.budget_mib,
            results.feature_level
        ),
        phase_table(results).trim_end().to_owned(),
        request_table(results).trim_end().to_owned(),
    ];
    paragraphs.extend(restart_sentence(&results.restarts));
    paragraphs.extend(failures.iter().map(|reason| format!("**Failed:** {}", code(reason))));
    paragraphs.join("\n\n")
}

/// Returns the README's statement of the largest size that was tested.
pub(crate) fn largest_size(record: &Record) -> Option<String> {
    let Some(results) = &record.large else {
        let size = size(record.on_disk.as_ref()?.data_mib as f64);
        return Some(format!(
            "The [largest published benchmark](docs/sizing.md#data-larger-than-memory) holds only {size}."
        ));
    };
    let (size, budget_mib) = (size(results.data_mib), results.budget_mib);
    let run = format!(
        "The [largest tested size](docs/sizing.md#the-largest-run) is **{size}**, on three nodes with a memory budget \
        of {budget_mib:.0} MiB each."
    );
    Some(if results.failures().is_empty() {
        format!(
            "{run}\nThat run had splits, a backup, a node replacement and a rolling restart under load. No request \
            failed, every key was\nverified, and a node used at most {:.0} MiB.",
            results.peak_mib()
        )
    } else {
        format!("{run}\nThat run **failed** its checks.")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passed() -> Large {
        let gets = Requests { kind: "get".to_owned(), count: 7000, p50_ms: 1.5, p99_ms: 20.0, ..Requests::default() };
        let phases = Phase::ALL.map(|phase| PhaseResults {
            phase,
            seconds: 100.0,
            cpu_seconds: Some(150.0),
            peak_mib: vec![300.0, 400.0, 350.0],
            stored_mib: 9000.0,
            shards: Some(6),
            requests: vec![gets.clone()],
            error: None,
        });
        Large { data_mib: 10_240.0, budget_mib: 512.0, phases: phases.into(), ..Large::default() }
    }

    fn readme(results: Large) -> String {
        largest_size(&Record { large: Some(results), ..Record::default() }).unwrap()
    }

    #[test]
    fn a_run_without_failures_passes() {
        let text = section(&passed());
        for part in
            ["**Passed:**", "| backup | 100.0 | 102.4 | 150.0 | 400 | 9,000 | 6 |", "| get | 7,000 | 1.5 | 20.0 |"]
        {
            assert!(text.contains(part), "{part} is missing from:\n{text}");
        }
        let text = readme(passed());
        assert!(text.contains("**10 GiB**") && text.contains("at most 400 MiB"), "{text}");
    }

    #[test]
    fn an_error_a_failed_request_or_excess_memory_fails_the_run() {
        let assert_fails = |change: fn(&mut PhaseResults), reason: &str| {
            let mut results = passed();
            change(&mut results.phases[3]);
            let results: Large = serde_json::from_str(&serde_json::to_string(&results).unwrap()).unwrap();
            let text = section(&results);
            assert!(text.contains(&format!("**Failed:** `backup: {reason}")) && !text.contains("Passed"), "{text}");
            let text = readme(results);
            assert!(text.contains("**failed**") && !text.contains("No request"), "{text}");
        };
        assert_fails(|phase| phase.error = Some("no\nspace".to_owned()), "no space");
        assert_fails(|phase| phase.peak_mib[0] = 512.5, "a node used 512.5 MiB");
        let fail_get = |phase: &mut PhaseResults| {
            phase.requests[0].failed = 1;
            phase.requests[0].first_failure = Some("a wrong value".to_owned());
        };
        assert_fails(fail_get, "1 of 7000 gets failed, the first with: a wrong value");
    }
}
