//! The sections of the page after the goals. A section without runs is left out.
//!
//! Not here: whether figures reach their targets (goals).

use std::collections::BTreeSet;

use super::ages::Ages;
use super::kinds;
use super::parts::{self, Outcome, Part};
use super::sums::{Run, Sum};
use super::text::{counted, list, minutes, number, percent, seconds, table, yes_or_no};

const OPERATIONS_LEGEND: &str = "An operation counts if it was answered and a checker judged its result. Failed requests, reads of one key with unbounded
staleness and the negative control do not count. Tests without a history only read values back. The simulation's minutes
are simulated.";

const UNJUDGED_LEGEND: &str = "\"Not counted\" marks runs whose histories were checked, but whose recorded totals also include requests that no checker
judged. The summary at the top of this page counts their faults, but not their operations.";

pub(super) fn all(parts: &[Part], ages: &Ages) -> String {
    let runs = parts::runs(parts);
    [
        operations(&runs),
        simulation(&runs.of_kind("simulation").only(Run::is_judged)),
        pressure(&runs),
        soak(&runs),
        fuzzing(&runs.of_kind("fuzz")),
        mutants(&runs.of_kind("mutants")),
        coverage(&runs.of_kind("coverage")),
        results(parts, ages),
    ]
    .concat()
}

fn section(title: &str, introduction: &str, tables: &str) -> String {
    if tables.trim().is_empty() { String::new() } else { format!("\n## {title}\n\n{introduction}\n\n{tables}") }
}

fn operations(runs: &Sum<'_>) -> String {
    let cell = |value: u64| if value > 0 { number(value) } else { String::new() };
    let has_unjudged = |sum: &Sum<'_>| sum.runs.iter().any(|run| run.has_history() && !run.is_judged());
    let tests = runs.grouped(|run| kinds::title(&run.kind)).into_iter();
    let tests = tests.filter(|(_, sum)| sum.runs.iter().any(|run| run.has_history() || run.count("read_back") > 0));
    let rows = tests.map(|(title, sum)| {
        [
            title.to_owned(),
            number(sum.count()),
            minutes(sum.total("seconds")),
            if sum.checked() == 0 && has_unjudged(&sum) { "not counted".to_owned() } else { cell(sum.checked()) },
            cell(sum.total("read_back")),
            cell(sum.faults()),
            number(sum.total("violations")),
        ]
    });
    let titles = ["test", "runs:", "minutes:", "operations checked:", "values read back:", "faults:", "violations:"];
    let legend = if has_unjudged(runs) {
        format!("{OPERATIONS_LEGEND}\n\n{UNJUDGED_LEGEND}")
    } else {
        OPERATIONS_LEGEND.to_owned()
    };
    section("Checked operations", &legend, &table(titles, rows))
}

fn simulation(seeds: &Sum<'_>) -> String {
    let rows = seeds.counts("workloads").into_iter().map(|(name, operations)| {
        let with_workload = seeds.only(|seed| Sum::of([seed]).entry("workloads", name) > 0);
        [name.replace('_', " "), number(with_workload.count()), number(operations)]
    });
    let introduction = "Each seed of the [simulation](testing/simulation.md) draws its workloads.";
    section("Simulation", introduction, &table(["workload", "seeds:", "operations checked:"], rows))
}

fn pressure(runs: &Sum<'_>) -> String {
    let mebibytes = |run: &Run, field| format!("{:.1}", run.count(field) as f64 / f64::from(1 << 20));
    let memory = |run: &Run| format!("{} of {}", run.count("peak_bytes") >> 20, run.count("budget_bytes") >> 20);
    let conditions = runs.of_kind("pressure-operation").grouped(|run| run.text("condition"));
    let operations = conditions.into_values().flat_map(|sum| sum.runs).map(|run| {
        [
            run.text("condition").to_owned(),
            run.text("name").to_owned(),
            seconds(run.count("duration_ms")),
            mebibytes(run, "acknowledged_bytes"),
            mebibytes(run, "log_bytes"),
            memory(run),
        ]
    });
    let titles = ["condition", "operation", "time:", "acknowledged, MiB:", "log, MiB:", "peak memory, MiB:"];
    let operations = table(titles, operations);
    let loads = runs.of_kind("bulk-load").only(|run| run.count("duration_ms") > 0).runs.into_iter().map(|run| {
        [
            number(run.count("acknowledged_bytes") >> 20),
            seconds(run.count("duration_ms")),
            memory(run),
            number(run.count("level0_files")),
            number(run.count("write_stops")),
            format!("{} ms", number(run.count("slowest_ms"))),
            seconds(run.count("repair_delay_ms")),
        ]
    });
    let titles = [
        "bulk load, MiB:",
        "time:",
        "peak memory, MiB:",
        "most level-0 files:",
        "write stops:",
        "slowest other put:",
        "repair sends data after:",
    ];
    let introduction =
        "Log growth and memory are those of the node with the most. The [method](testing/pressure.md) has the details.";
    section("Pressure", introduction, &format!("{operations}\n{}", table(titles, loads)))
}

fn soak(runs: &Sum<'_>) -> String {
    let protocols = runs.of_kind("soak-protocol").runs.into_iter().map(|run| {
        [
            run.text("name").to_owned(),
            number(run.count("requests")),
            number(run.count("requests") - run.count("requests_served")),
            number(run.count("seconds")),
            number(run.count("seconds") - run.count("seconds_served")),
            number(run.count("seconds_slow")),
            seconds(run.count("slowest_ms")),
        ]
    });
    let titles = [
        "protocol",
        "requests:",
        "not served:",
        "seconds:",
        "not served:",
        "with a request over 1 s:",
        "slowest request:",
    ];
    let protocols = table(titles, protocols);
    let resources = runs.of_kind("soak-resource").runs.into_iter().map(|run| {
        let amount = |field| match run.text("name") {
            "open files" => number(run.count(field)),
            _ => format!("{} MiB", number(run.count(field) >> 20)),
        };
        [
            format!("{}, node {}", run.text("name"), run.count("node")),
            minutes(run.count("seconds")),
            amount("early"),
            amount("late"),
            amount("peak"),
            yes_or_no(run.count("flat") > 0),
        ]
    });
    let resources = table(["resource", "minutes:", "second quarter:", "last quarter:", "peak:", "flat"], resources);
    let introduction = "A second is served if all of its requests succeed within 5 s. Memory and open files are medians of one process, without\n\
                        a restart. The [method](testing/soak.md) has the details.";
    section("Soak", introduction, &format!("{protocols}\n{resources}"))
}

fn fuzzing(runs: &Sum<'_>) -> String {
    let rows = runs.grouped(|run| run.text("name")).into_iter().map(|(name, sum)| {
        [
            format!("`{name}`"),
            number(sum.total("seconds")),
            number(sum.total("inputs")),
            number(sum.total("violations")),
        ]
    });
    let introduction = "libFuzzer runs each target of [tests/fuzz](../tests/fuzz) under a memory limit.";
    section("Fuzzing", introduction, &table(["target", "seconds:", "inputs:", "failures:"], rows))
}

fn mutants(runs: &Sum<'_>) -> String {
    let rows = runs.grouped(|run| run.text("crate")).into_iter().map(|(name, sum)| {
        let missed = sum.runs.iter().filter(|run| run.count("caught") == 0).map(|run| run.text("name"));
        [name.to_owned(), number(sum.count()), number(sum.total("caught")), list(&Vec::from_iter(missed))]
    });
    let introduction = "Each [mutant](../tests/mutants) is a known bug that a test of the gate must catch.";
    section("Mutants", introduction, &table(["crate", "mutants:", "caught:", "missed"], rows))
}

fn coverage(runs: &Sum<'_>) -> String {
    let rows = runs.runs.iter().map(|run| {
        let lines = run.count("lines");
        [run.text("name").to_owned(), number(lines), percent(run.count("lines_covered"), lines, 1)]
    });
    let introduction = "The lines of the product that the gate's unit and cluster tests run, by `cargo llvm-cov`.";
    section("Coverage", introduction, &table(["crate", "lines:", "covered:"], rows))
}

fn results(parts: &[Part], ages: &Ages) -> String {
    let rows = parts.iter().flat_map(|part| {
        let mut result = match part.result {
            Outcome::Passed => "passed",
            Outcome::Failed => "**failed**",
            Outcome::Incomplete => "incomplete",
            Outcome::Unfinished => "unfinished",
        }
        .to_owned();
        let details = [
            ("failed stages", &part.failed_steps),
            ("not run", &part.not_run),
            ("earlier", &part.earlier),
            ("predates", &part.predates),
            ("scope", &part.scope),
        ];
        for (label, detail) in details.into_iter().filter(|(_, detail)| !detail.is_empty()) {
            result.push_str(&format!("; {label}: {detail}"));
        }
        let row = |name: String, commit: &str, [date, seed, minutes, result]: [String; 4]| {
            [name, commit.to_owned(), ages.of(commit).to_owned(), date, seed, minutes, result]
        };
        let last_attempt = [part.date.clone(), part.seed.clone(), minutes(part.seconds), result];
        let mut rows = vec![row(part.name.clone(), &part.commit, last_attempt)];
        for (commit, stages) in part.older_stages() {
            let name = format!("{}, {}", part.name, counted(stages.len() as u64, "stage"));
            rows.push(row(name, commit, [String::new(), String::new(), String::new(), stages.join(", ")]));
        }
        rows
    });
    let machines: BTreeSet<String> = parts.iter().map(|part| format!("`{}`", part.machine)).collect();
    let introduction = format!(
        "A result stands for the commit that it ran on. After a fix only the affected stages are repeated, and further rows then \
         list\nthe stages that ran on older commits. A commit's age is the time since it was made, and the number of later commits \
         that changed\nmore than documentation, both as of {} on {}. The parts ran on\n{}.",
        ages.commit,
        ages.date,
        list(&Vec::from_iter(machines))
    );
    section("Parts", &introduction, &table(["part", "commit", "age", "date", "seed", "minutes:", "result"], rows))
}
