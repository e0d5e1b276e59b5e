use serde_json::json;

use super::*;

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

#[track_caller]
fn assert_shows(text: &str, expected: &str) {
    assert!(text.contains(expected), "{expected:?} is not in:\n{text}");
}

#[test]
fn the_committed_pages_are_generated_from_the_committed_results() {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let parts = parts::read(&workspace.join("tests/proof")).unwrap();
    let readme = fs::read_to_string(workspace.join("README.md")).unwrap();
    let remedy = "run `nemesis report tests/proof`";
    assert_eq!(fs::read_to_string(workspace.join("docs/proof.md")).unwrap(), page(&parts), "{remedy}");
    assert_eq!(readme, with_summary(&readme, &parts).unwrap(), "{remedy}");
}

#[test]
fn runs_are_added_up_by_kind() {
    let runs = [
        r#"{"kind":"cluster","seed":1,"seconds":1800,"operations":1000,"faults":{"kill":2},"served_after_ms":5}"#,
        r#"{"kind":"cluster","seed":2,"seconds":1800,"operations":20,"faults":{"kill":1,"pause":1},"violations":1}"#,
    ];
    let simulated = r#"{"kind":"simulation","seed":3,"operations":5,"judged":{"feed_complete":7,"fenced":0}}"#;
    let page = page(&parts_of(&[("storms", "failed", &runs), ("simulation", "passed", &[simulated])]));
    assert_shows(&page, "| storms | cluster | c1 | 2 | 1.00 | 1,020 |  |  | 4 | 1 |");
    assert_shows(&page, "kind cluster: 2 kinds of faults; longest recovery from a storm 5 ms; seeds 1, 2.");
    assert_shows(&page, "kind simulation: 7 changes delivered to watches; seeds 3.");
    assert_shows(&page, "**1,025 operations** under 4 injected faults");
    assert_shows(&page, "**1 violation**");
}

#[test]
fn the_headline_counts_only_what_a_checker_judged_of_the_product() {
    let runs = [
        r#"{"kind":"cluster","operations":30,"faults":{"kill":2}}"#,
        r#"{"kind":"saturation","commit":"c2","operations":0,"acknowledged":900,"read_back":8,"faults":{"pause":5}}"#,
        r#"{"kind":"negative-control","commit":"c3","operations":70,"found":1}"#,
    ];
    let page = page(&parts_of(&[("storms", "passed", &runs)]));
    assert_shows(&page, "**30 operations** under 2 injected faults at commit c1 (2026-01-02): 30 in fault storms");
    assert_shows(&page, "| storms | saturation | c2 | 1 |  |  | 900 | 8 | 5 | 0 |");
    assert_shows(&page, "| storms | negative-control | c3 | 1 |  |  |  |  |  | 0 |");
}

#[test]
fn the_summary_names_commits_dates_scope_and_parts_that_did_not_pass() {
    let storm = r#"{"kind":"cluster","commit":"c0","operations":30}"#;
    let mut parts = parts_of(&[("storms", "failed", &[storm]), ("disks", "incomplete", &[CUTS])]);
    parts[0].date = "2026-01-01".to_owned();
    parts[0].scope = "no transactions".to_owned();
    parts[0].failed_steps = "saturation".to_owned();
    parts[1].not_run = "growth".to_owned();
    let summary = summary(&parts);
    assert_shows(&summary, "at commits c0 and c1 (2026-01-01 to 2026-01-02)");
    assert_shows(&summary, ": 30 in fault storms on real clusters and 12 across power cuts.");
    assert_shows(&summary, "Scope of the part storms: no transactions.");
    assert_shows(
        &summary,
        "**Failed**: part storms.\nIncomplete: part disks.\nNever run: parts cluster, failpoints, simulation,",
    );
    let table = parts_table(&parts);
    assert_shows(&table, "| storms | c1 | 2026-01-01 | 1.5 | **failed**; failed steps: saturation |");
    assert_shows(&table, "| disks | c1 | 2026-01-02 | 1.5 | incomplete; not run: growth |");
    assert_shows(&table, "| fuzz | | | | never run |");
}

#[test]
fn a_goal_without_runs_is_not_met() {
    let table = goals::table(&parts_of(&[("simulation", "passed", &[r#"{"kind":"simulation","seed":3}"#])]));
    assert_shows(&table, "| 1 seed, 0.00 simulated hours, 0 violations | **no** |");
    assert_eq!(table.matches("| not run | **no** |").count(), 13, "{table}");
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
fn a_part_that_failed_reaches_no_goal() {
    for (result, met) in [("passed", "yes"), ("incomplete", "yes"), ("failed", "**no**: part disks failed")] {
        let table = goals::table(&parts_of(&[("disks", result, &[CUTS])]));
        assert_shows(&table, &format!("| 20 cuts, 9 writes acknowledged, 0 violations | {met} |"));
    }
}

#[test]
fn runs_of_another_part_add_nothing_to_a_goal_but_their_violations_count() {
    let table = |run: &str| goals::table(&parts_of(&[("cluster", "failed", &[run]), ("disks", "passed", &[CUTS])]));
    assert_shows(&table(CUTS), "| 20 cuts, 9 writes acknowledged, 0 violations | yes |");
    let lost = r#"{"kind":"power-cut","violations":1}"#;
    assert_shows(&table(lost), "| 20 cuts, 9 writes acknowledged, 0 violations | **no**: violations in part cluster |");
}

#[test]
fn a_goal_of_several_parts_needs_them_all() {
    let third = |name: &str| {
        let judged: BTreeMap<String, u64> = (0..6).map(|index| (format!("{name}{index}"), 1)).collect();
        json!({"kind": "mutants", "runs": 6, "mutants": 6, "caught": 6, "judged": judged}).to_string()
    };
    let (first, second, last) = (third("a"), third("b"), third("c"));
    let mut parts = parts_of(&[
        ("mutants-1", "passed", &[first.as_str()]),
        ("mutants-2", "passed", &[second.as_str()]),
        ("mutants-3", "passed", &[last.as_str()]),
    ]);
    assert_shows(&goals::table(&parts), "| 18 of 18 caught, 18 distinct | yes |");
    parts.pop();
    assert_shows(&goals::table(&parts), "| 12 of 12 caught, 12 distinct | **no**: part mutants-3 never ran |");
}

#[test]
fn a_summary_line_stands_for_several_runs() {
    let line = r#"{"kind":"cluster","runs":10,"seed":[1,2],"nodes":[3,5],"mean_per_second":30,"per_second":20}"#;
    let page = page(&parts_of(&[("storms", "passed", &[line])]));
    assert_shows(&page, "| 10 storms, 0 s in total, 3 to 5 nodes,");
    assert_shows(&page, "| 30/s (slowest storm 20/s),");
    assert_shows(&page, "seeds 1, 2 and more.");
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
fn the_readme_keeps_what_is_around_the_summary() {
    let once = with_summary("a\n<!-- proof -->\nold\n<!-- /proof -->\nb", &[]).unwrap();
    assert!(once.starts_with("a\n<!-- proof -->\nThe long") && once.ends_with(".\n<!-- /proof -->\nb"), "{once}");
    assert!(!once.contains("old"), "{once}");
    assert_eq!(with_summary(&once, &[]).unwrap(), once);
    assert!(with_summary("no marks", &[]).is_err());
}
