//! Checks that docs/testing/combinations.md has a row for every pair of features, and that each row names a test that
//! the gate runs.

use std::fs;

use anyhow::{Context as _, Result};
use kv_tests::source_tree::workspace;

use crate::repository::guarantees::Tests;

const FEATURES: [&str; 13] = [
    "TTLs",
    "Leases",
    "Redis types",
    "Transactions",
    "Watches",
    "Splits and merges",
    "Backup and restore",
    "Export and import",
    "Replication",
    "Encryption",
    "Limited roles",
    "Quotas",
    "etcd keyspaces",
];

/// Each pair has a row in the section of its first feature.
fn check(page: &str, features: &[&str], tests: &Tests) -> Result<()> {
    let mut sections = page.split("\n## ");
    for (position, first) in features.iter().enumerate().take(features.len() - 1) {
        let section = sections.find(|section| section.starts_with(&format!("{first}\n")));
        let section = section.with_context(|| format!("the page has no section {first}"))?;
        for second in features.iter().skip(position + 1) {
            let row = section.lines().find(|line| line.starts_with(&format!("| {second} |")));
            tests.check(row.with_context(|| format!("section {first} has no row for {second}"))?)?;
        }
    }
    Ok(())
}

#[test]
fn every_pair_of_features_names_tests_that_exist_and_one_that_the_gate_runs() -> Result<()> {
    let page = fs::read_to_string(workspace().join("docs/testing/combinations.md"))?;
    check(&page, &FEATURES, &Tests::of_workspace()?)
}

#[test]
fn a_missing_section_row_or_test_is_reported() {
    let mut tests = Tests::default();
    tests.add("#[test]\nfn both() {}");
    let page = "# Pairs\n\n## A\n\n| B | It works. | `both` |\n";
    assert!(check(page, &["A", "B"], &tests).is_ok());
    for (part, damaged) in [("## A", "## C"), ("| B", "| C"), ("`both`", "`gone`")] {
        assert!(check(&page.replace(part, damaged), &["A", "B"], &tests).is_err(), "{part}");
    }
}
