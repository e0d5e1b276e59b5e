//! Checks that docs/testing/combinations.md has a cell for every pair of features, and that each cell names a test that
//! the gate runs.

use std::fs;

use anyhow::{Context as _, Result, ensure};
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

/// The first table row of `text` that begins with these cells.
fn row<'t>(text: &'t str, cells: &str) -> Option<&'t str> {
    text.lines().find(|line| line.starts_with(&format!("| {cells} |")))
}

/// Pairs are numbered row by row. The grid links each number to the section of the pair's first feature, which has its
/// row.
fn check(page: &str, features: &[&str], tests: &Tests) -> Result<()> {
    let mut sections = page.split("\n## ");
    let grid = sections.next().unwrap_or_default();
    let mut number = 0;
    for (position, first) in features.iter().enumerate().take(features.len() - 1) {
        let section = sections.find(|section| section.starts_with(&format!("{first}\n")));
        let section = section.with_context(|| format!("the page has no section {first}"))?;
        let cells = row(grid, first).with_context(|| format!("the grid has no row {first}"))?;
        let anchor = first.to_lowercase().replace(' ', "-");
        for (column, second) in features.iter().enumerate().skip(position + 1) {
            number += 1;
            let link = format!("[{number}](#{anchor})");
            let cell = cells.split('|').nth(column + 1).map(str::trim);
            ensure!(cell == Some(&link), "the cell of {first} and {second} is {cell:?}, not {link}");
            let entry = row(section, &format!("{number} | {second}"));
            tests.check(entry.with_context(|| format!("section {first} has no row {number} for {second}"))?)?;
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
fn a_missing_cell_row_or_test_is_reported() {
    let mut tests = Tests::default();
    tests.add("#[test]\nfn both() {}");
    let page = "| | B |\n| A | [1](#a) |\n\n## A\n\n| 1 | B | It works. | `both` |\n";
    assert!(check(page, &["A", "B"], &tests).is_ok());
    for (part, damaged) in [("[1](#a)", ""), ("## A", "## C"), ("| 1 | B", "| 1 | C"), ("`both`", "`gone`")] {
        assert!(check(&page.replace(part, damaged), &["A", "B"], &tests).is_err(), "{part}");
    }
}
