use serde_json::json;

use super::*;
use crate::source_tree::workspace;

const CUTS: &str = r#"{"kind":"power-cut","faults":{"power":20},"operations":12,"acknowledged":9,"violations":0}"#;

fn result_of(name: &str, result: &str) -> String {
    let part = json!({
        "part": name, "commit": "c1", "date": "2026-01-02", "seconds": 90, "result": result,
        "failed_steps": "", "not_run": "", "machine": "2 cores",
    });
    part.to_string()
}

fn read_files(files: &[(String, String)]) -> Result<Vec<Part>> {
    let directory = tempfile::tempdir()?;
    for (name, text) in files {
        fs::write(directory.path().join(name), text)?;
    }
    parts::read(directory.path())
}

/// Parts from their names, results and runs.
fn parts_of(parts: &[(&str, &str, &[&str])]) -> Vec<Part> {
    let mut files = Vec::new();
    for (name, result, runs) in parts {
        files.push((format!("{name}.json"), result_of(name, result)));
        files.push((format!("{name}.jsonl"), runs.join("\n")));
    }
    read_files(&files).unwrap()
}

fn page(parts: &[Part]) -> String {
    super::page(parts, &Ages::default())
}

#[track_caller]
fn assert_shows(text: &str, expected: &str) {
    assert!(text.contains(expected), "{expected:?} is not in:\n{text}");
}

#[test]
fn the_committed_pages_are_generated_from_the_committed_results() {
    let parts = parts::read(&workspace().join("tests/proof")).unwrap();
    let readme = fs::read_to_string(workspace().join("README.md")).unwrap();
    let page = super::page(&parts, &Ages::read(&workspace().join("tests/proof")).unwrap());
    let remedy = "run `scripts/proof report`";
    assert_eq!(fs::read_to_string(workspace().join("docs/results/tests.md")).unwrap(), page, "{remedy}");
    assert_eq!(readme, with_summary(&readme, &parts).unwrap(), "{remedy}");
}

#[test]
fn runs_are_added_up_by_kind() {
    let runs = [
        r#"{"kind":"cluster","seed":1,"seconds":1800,"operations":1000,"faults":{"kill":2},"served_after_ms":5}"#,
        r#"{"kind":"cluster","seed":2,"seconds":1800,"operations":20,"faults":{"kill":1,"pause":1},"violations":1}"#,
    ];
    let simulated = r#"{"kind":"simulation","operations":5,"workloads":{"stale_reads":5},"faults":{"splits_done":7}}"#;
    let idle = r#"{"kind":"simulation","workloads":{"stale_reads":0}}"#;
    let page = page(&parts_of(&[("storms", "failed", &runs), ("simulation", "passed", &[simulated, idle])]));
    assert_shows(&page, "| storm: full load | 2 | 60.0 | 1,020 |  | 4 | 1 |");
    assert_shows(&page, "| stale reads | 1 | 5 |");
    assert_shows(&page, "- 2 storms on real clusters, with 4 faults and 1,020 checked operations;");
    assert_shows(&page, "**1 violation**");
}

#[test]
fn the_summary_counts_only_the_operations_of_the_product_that_a_checker_judged() {
    let runs = [
        r#"{"kind":"cluster","operations":30,"faults":{"kill":2}}"#,
        r#"{"kind":"saturation","operations":0,"acknowledged":900,"read_back":8,"faults":{"pause":5}}"#,
        r#"{"kind":"negative-control","operations":70,"found":1}"#,
    ];
    let page = page(&parts_of(&[("storms", "passed", &runs)]));
    assert_shows(&page, "- 1 storm on real clusters, with 2 faults and 30 checked operations.");
    assert_shows(&page, "| saturation | 1 | 0.0 |  | 8 | 5 | 0 |");
    assert!(!page.contains("| 70 |"), "{page}");
}

#[test]
fn a_count_that_includes_unjudged_requests_is_left_out_but_its_faults_are_counted() {
    let storm = json!({
        "kind": "cluster", "seconds": 60, "under_faults": 180_000, "per_second": 3000,
        "operations": 7_654_321, "faults": {"kill": 5}, "violations": 0,
    });
    let result = result_of("storms", "passed").replacen('{', r#"{"includes_unjudged":true,"#, 1);
    let parts =
        read_files(&[("storms.json".to_owned(), result), ("storms.jsonl".to_owned(), storm.to_string())]).unwrap();
    let page = page(&parts);
    assert_shows(&page, "- 1 storm on real clusters, with 5 faults.");
    assert_shows(&page, "| storm: full load | 1 | 1.0 | not counted |  | 5 | 0 |");
    assert_shows(&page, "\"Not counted\" marks");
    assert_shows(&page, "| 3,000/s (slowest storm 3,000/s), operations not counted, 0 undecided | **no** |");
    assert!(!page.contains("7,654,3"), "{page}");
}

#[test]
fn the_summary_counts_the_faults_of_each_part_and_gives_the_longest_pause_after_a_leader_kill() {
    let storms = [
        r#"{"kind":"cluster","faults":{"kill":2},"leader_kill_ms":3333}"#,
        r#"{"kind":"cluster","faults":{"pause":1},"leader_kill_ms":900}"#,
    ];
    let disks = [CUTS, r#"{"kind":"disk","faults":{"eio":6}}"#, r#"{"kind":"saturation","faults":{"pause":3}}"#];
    let parts = parts_of(&[
        ("cluster", "passed", &[]),
        ("storms", "passed", &storms),
        ("disks", "passed", &disks),
        ("failpoints", "passed", &[r#"{"kind":"failpoints","faults":{"crash a":1,"sleep a":1}}"#]),
        ("simulation", "passed", &[r#"{"kind":"simulation","faults":{"split":4,"splits_done":3}}"#]),
        ("soak", "passed", &[r#"{"kind":"soak","seconds":120,"operations":9,"faults":{"kill":1}}"#]),
    ]);
    let expected = "The latest long runs (2026-01-02, on earlier commits) found **no violation** in:

- 2 storms on real clusters, with 3 faults;
- 6 disk faults, 20 power cuts and 3 node pauses;
- 2 crashes, delays and errors at chosen points in the code;
- 1 simulated run, with 4 faults;
- 2 minutes of load, with 1 node kill and 9 checked operations;
- the unit and cluster tests.

At the end of a storm, writes took **up to 3.3 s** to resume after a leader was killed.
No long run is recorded for storms with TLS, Redis, Redis Cluster, the etcd API or a standby, for negative control,";
    assert_shows(&summary(&parts), expected);
}

#[test]
fn the_summary_says_that_a_soak_shared_its_cpus() {
    let mut parts = parts_of(&[("soak", "passed", &[r#"{"kind":"soak","seconds":120,"faults":{"kill":1}}"#])]);
    parts[0].shared_cpus = true;
    assert_shows(&summary(&parts), "- 2 minutes of load on shared CPUs, with 1 node kill.");
}

#[test]
fn the_summary_names_missing_parts_and_leaves_goals_to_the_page() {
    let parts = parts_of(&[("disks", "passed", &[CUTS]), ("soak", "passed", &[r#"{"kind":"soak","seconds":60}"#])]);
    let summary = summary(&parts);
    assert_shows(
        &summary,
        "- 20 power cuts;\n- a soak test.\n\nNo long run is recorded for disk faults, for saturation,",
    );
    assert_shows(&summary, "for the unit and cluster tests, for fault storms,");
    assert_shows(&summary, "\nThere is no result for mutation tests, fuzzing, line coverage or leak checks.\n");
    assert!(!summary.contains("missed"), "{summary}");
    assert_shows(&page(&parts), "goals: 1 met, 24 not run, 3 missed (encrypted disks, separated values, soak).");
}

#[test]
fn the_summary_names_dates_old_builds_and_parts_that_did_not_pass() {
    let storm = r#"{"kind":"cluster","operations":30}"#;
    let mut parts = parts_of(&[("storms", "failed", &[storm]), ("disks", "incomplete", &[CUTS])]);
    parts[0].date = "2026-01-01".to_owned();
    parts[0].predates = "transactions".to_owned();
    parts[1].scope = "on a busy machine".to_owned();
    parts[0].failed_steps = "saturation".to_owned();
    parts[1].not_run = "growth".to_owned();
    let summary = summary(&parts);
    assert_shows(&summary, "(2026-01-01 to 2026-01-02, ");
    assert_shows(&summary, "- fault storms, last tested before kv had transactions;\n- 20 power cuts.\n");
    assert_shows(&summary, "**Failed**: fault storms.\nIncomplete: disk faults.\n");
    let page = page(&parts);
    assert_shows(&page, " missed (storms, load during faults,");
    assert_shows(
        &page,
        "| storms | c1 | unknown | 2026-01-01 |  | 1.5 | **failed**; failed stages: saturation; predates: transactions |",
    );
    assert_shows(
        &page,
        "| disks | c1 | unknown | 2026-01-02 |  | 1.5 | incomplete; not run: growth; scope: on a busy machine |",
    );
}

#[test]
fn each_commit_of_a_part_is_shown_with_its_age() {
    let mut parts = parts_of(&[("fuzz", "passed", &[])]);
    parts[0].older_steps = "fuzz:a@c0 fuzz:b@c0".to_owned();
    let page = super::page(&parts, &Ages::parse("c2 2026-01-03\nc0 30 1200\nc1 1 0\n").unwrap());
    assert_shows(&page, "as of c2 on 2026-01-03");
    assert_shows(&page, "| fuzz | c1 | 1 day, 0 commits | 2026-01-02 |  | 1.5 | passed |\n");
    assert_shows(&page, "| fuzz, 2 stages | c0 | 30 days, 1,200 commits |  |  |  | fuzz:a, fuzz:b |\n");
    assert!(Ages::parse("c2 2026-01-03\nc0 30\n").is_err());
}

#[test]
fn a_goal_without_runs_is_not_met() {
    let table = goals::table(&parts_of(&[("simulation", "passed", &[])]));
    assert!(table.lines().skip(2).all(|row| row.ends_with("| not run | **no** |")), "{table}");
}

#[test]
fn a_goal_is_met_by_its_figures_and_by_no_less() {
    let table = |per_second: u64| {
        let storm = json!({
            "kind": "cluster", "seconds": 600, "under_faults": per_second * 600, "per_second": per_second,
            "operations": 1_000_000, "leader_kills": 2, "leader_kill_ms": 2900, "served_after_ms": 10_001,
        });
        let storm = storm.to_string();
        goals::table(&parts_of(&[("storms", "passed", &[storm.as_str(), storm.as_str()])]))
    };
    assert_shows(&table(2000), "| 2,000/s (slowest storm 2,000/s), 2,000,000 checked, 0 undecided | yes |");
    assert_shows(&table(2000), "| worst of 4: 2.9 s | yes |");
    assert_shows(&table(2000), "| worst of 2: 10.0 s | **no** |");
    assert_shows(&table(1999), "0 undecided | **no** |");
}

#[test]
fn separated_values_need_a_power_cut_and_each_disk_fault_on_blob_files() {
    let table = |runs: &[&str]| goals::table(&parts_of(&[("disks", "passed", runs)]));
    let cut = r#"{"kind":"power-cut","blob_faults":1,"faults":{"power":1}}"#;
    let four = r#"{"kind":"disk","blob_faults":4,"faults":{"eio":1,"enospc":1,"torn":1,"rot":1}}"#;
    let fifth = r#"{"kind":"disk","blob_faults":1,"faults":{"slow":1}}"#;
    assert_shows(&table(&[cut, four, fifth]), "blob files | 1 power cut, 5 disk faults | yes |");
    assert_shows(&table(&[cut, four, fifth]), "encrypted nodes | 0 power cuts, 0 disk faults | **no** |");
    assert_shows(&table(&[cut, four, four]), "blob files | 1 power cut, 8 disk faults | **no** |");
    assert_shows(&table(&[CUTS, four, fifth]), "blob files | 0 power cuts, 5 disk faults | **no** |");
}

#[test]
fn a_part_that_failed_reaches_no_goal() {
    for (result, end) in [
        ("passed", " | yes"),
        ("incomplete", " | yes"),
        ("failed", "; part disks failed | **no**"),
        ("unfinished", "; part disks is unfinished | **no**"),
    ] {
        assert_shows(&goals::table(&parts_of(&[("disks", result, &[CUTS])])), &format!(", 9 writes{end} |"));
    }
}

#[test]
fn runs_of_another_part_add_nothing_to_a_goal_but_their_violations_count() {
    let table = |run: &str| goals::table(&parts_of(&[("cluster", "failed", &[run]), ("disks", "passed", &[CUTS])]));
    assert_shows(&table(CUTS), "| 20 cuts (0 with encryption), 9 writes | yes |");
    assert_shows(&table(r#"{"kind":"power-cut","violations":1}"#), "9 writes; violations in part cluster | **no** |");
}

#[test]
fn a_repeated_stage_keeps_its_violations_and_counts_nothing_twice() {
    let lost =
        r#"{"superseded":true,"kind":"power-cut","operations":5,"acknowledged":3,"faults":{"power":3},"violations":1}"#;
    let mut parts = parts_of(&[("disks", "passed", &[lost, CUTS])]);
    parts[0].earlier = "failed on 2026-01-01 (tests:power_cut)".to_owned();
    let page = page(&parts);
    assert_shows(&page, "- 20 power cuts.");
    assert_shows(&page, "| power cuts | 1 | 0.0 | 12 |  | 20 | 0 |");
    assert_shows(&page, "**1 violation**");
    assert_shows(&page, "Failed earlier on the same code: disk faults.");
    assert_shows(&page, ", 9 writes; violations in part disks | **no** |");
    assert_shows(&page, "| passed; earlier: failed on 2026-01-01 (tests:power_cut) |");
}

#[test]
fn each_protocol_and_each_resource_of_the_soak_must_reach_the_goal() {
    let protocol = |name: &str, served: u64| {
        let run = json!({
            "kind": "soak-protocol", "name": name,
            "requests": 1_000_000, "requests_served": served, "seconds": 1000, "seconds_served": 999,
        });
        run.to_string()
    };
    let resource = |name: &str, flat: u8| json!({"kind": "soak-resource", "name": name, "flat": flat}).to_string();
    let runs = [
        protocol("gRPC", 1_000_000),
        protocol("Redis", 999_899),
        resource("memory", 1),
        resource("disk", 1),
        resource("disk", 0),
    ];
    let page = page(&parts_of(&[("soak", "passed", &runs.each_ref().map(String::as_str))]));
    assert_shows(&page, "| 100.000% of gRPC and 99.989% of Redis requests | **no** |");
    assert_shows(&page, "| 99.900% of gRPC and 99.900% of Redis seconds | yes |");
    assert_shows(&page, "| memory flat, open files undecided, disk growing | **no** |");
    assert_shows(&page, "| Redis | 1,000,000 | 101 | 1,000 | 1 |");
}

#[test]
fn operations_under_pressure_reach_their_goal_only_at_full_size_and_within_their_limits() {
    let page_of = |percent: u64, log_mib: u64| {
        let operation = json!({
            "kind": "pressure-operation", "condition": "slow", "name": "import", "duration_ms": 1500,
            "acknowledged_bytes": 10 << 20, "log_bytes": log_mib << 20, "peak_bytes": 96 << 20, "budget_bytes": 128 << 20,
        });
        let mut runs = vec![operation.to_string(); 20];
        runs.push(json!({"kind": "pressure", "percent": percent}).to_string());
        page(&parts_of(&[("pressure", "passed", &Vec::from_iter(runs.iter().map(String::as_str)))]))
    };
    assert_shows(&page_of(100, 11), "| 20 operations, log 1.10 times, memory 0.75 times | yes |");
    assert_shows(&page_of(100, 11), "| slow | import | 1.5 s | 10.0 | 11.0 | 96 of 128 |");
    assert_shows(&page_of(100, 13), "log 1.30 times, memory 0.75 times | **no** |");
    assert_shows(&page_of(10, 11), ", with 10% of the data | **no** |");
}

#[test]
fn a_leak_check_counts_only_if_its_control_found_every_kind_of_leak() {
    for (rocksdb_leaks, end) in [(0, "not found | **no** |"), (1, "found | yes |")] {
        let run =
            json!({"kind": "memcheck", "control": {"rust_leaks": 1, "env_leaks": 1, "rocksdb_leaks": rocksdb_leaks}})
                .to_string();
        assert_shows(
            &goals::table(&parts_of(&[("leaks", "passed", &[run.as_str()])])),
            &format!("planted leaks {end}"),
        );
    }
}

#[test]
fn fuzz_targets_mutants_and_coverage_are_listed() {
    let targets =
        [r#"{"kind":"fuzz","name":"a","seconds":900,"inputs":5}"#, r#"{"kind":"fuzz","name":"b","seconds":299}"#];
    let mutants = [
        r#"{"kind":"mutants","name":"one","crate":"kv-raft","caught":1}"#,
        r#"{"kind":"mutants","name":"two","crate":"kv-raft","caught":0}"#,
    ];
    let crates = [r#"{"kind":"coverage","name":"kv-raft","lines":3000,"lines_covered":2000}"#];
    let page = page(&parts_of(&[
        ("fuzz", "passed", &targets),
        ("mutants", "passed", &mutants),
        ("coverage", "passed", &crates),
    ]));
    assert_shows(&page, "| `a` | 900 | 5 | 0 |");
    assert_shows(&page, "- 5 generated inputs of 2 fuzz targets;");
    assert_shows(&page, "| kv-raft | 2 | 1 | two |");
    assert_shows(&page, "| kv-raft | 3,000 | 66.6% |");
    assert_shows(&page, "2 missed (fuzzing, mutants).");
}

#[test]
fn files_that_do_not_fit_a_part_are_refused() {
    let is_read = |name: &str, text: String| read_files(&[(name.to_owned(), text)]).is_ok();
    assert!(is_read("disks.json", result_of("disks", "passed")));
    assert!(is_read("README.md", String::new()));
    assert!(!is_read("disk.json", result_of("disk", "passed")));
    assert!(!is_read("disks.json", result_of("storms", "passed")));
    assert!(!is_read("disks.json", result_of("disks", "fine")));
    assert!(!is_read("disks.jsonl", CUTS.to_owned()));
}

#[test]
fn the_readme_keeps_the_text_around_the_summary() {
    let once = with_summary("a\n<!-- proof -->\nold\n<!-- /proof -->\nb", &[]).unwrap();
    assert!(once.starts_with("a\n<!-- proof -->\nThe long") && once.ends_with(".\n<!-- /proof -->\nb"), "{once}");
    assert!(!once.contains("old"), "{once}");
    assert_eq!(with_summary(&once, &[]).unwrap(), once);
    assert!(with_summary("no marks", &[]).is_err());
}
