//! docs/reference/guarantees.md and docs/reference/destructive-actions.md name, for every row, tests that exist, and the gate runs at least
//! one of them.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context as _, Result, ensure};
use kv_tests::files::files_below;
use kv_tests::source_tree::workspace;

/// The tests and checkers that a row of a page can name.
#[derive(Debug, Default)]
pub(crate) struct Tests {
    gate: BTreeSet<String>,
    long_tier: BTreeSet<String>,
}

impl Tests {
    pub(crate) fn of_workspace() -> Result<Self> {
        let mut tests = Self::default();
        for directory in ["kv-proto", "kv-raft", "kv-node", "kv-client", "tests"] {
            for file in files_below(&workspace().join(directory))? {
                if file.extension().is_some_and(|kind| kind == "rs") {
                    tests.add(&fs::read_to_string(&file)?);
                }
            }
        }
        for file in files_below(&workspace().join("tests"))? {
            if file.extension().is_some_and(|kind| kind == "py") {
                tests.add_python(&fs::read_to_string(&file)?);
            }
        }
        // The checkers judge the gate's storms and simulations.
        for checker in fs::read_dir(workspace().join("tests/checkers/src"))? {
            tests.gate.insert(checker?.file_name().to_string_lossy().into_owned());
        }
        Ok(tests)
    }

    /// Adds the functions of a source file that have a test attribute.
    pub(crate) fn add(&mut self, source: &str) {
        let mut is_test = false;
        let mut is_ignored = false;
        for line in source.lines().map(str::trim) {
            is_test |= line == "#[test]" || line.starts_with("#[tokio::test");
            is_ignored |= line.starts_with("#[ignore");
            let Some(signature) = line.trim_start_matches("async ").strip_prefix("fn ") else { continue };
            if is_test {
                let tier = if is_ignored { &mut self.long_tier } else { &mut self.gate };
                tier.extend(signature.split('(').next().map(str::to_owned));
            }
            (is_test, is_ignored) = (false, false);
        }
    }

    /// Adds the test methods of a Python file. Classes inherit the mark of the long tier, so a mark on a class counts for the whole file.
    fn add_python(&mut self, source: &str) {
        let has_long_class = source.lines().any(|line| line.starts_with("@long_tier"));
        let mut is_marked = false;
        for line in source.lines().map(str::trim) {
            is_marked |= line.starts_with("@long_tier");
            let Some(name) = line.strip_prefix("def ").and_then(|rest| rest.split('(').next()) else { continue };
            if name.starts_with("test_") {
                let tier = if has_long_class || is_marked { &mut self.long_tier } else { &mut self.gate };
                tier.insert(name.to_owned());
            }
            is_marked = false;
        }
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.gate.iter().chain(&self.long_tier).map(String::as_str)
    }

    /// Fails unless all tests in the last cell of a table row exist, and the gate runs one of them.
    pub(crate) fn check(&self, row: &str) -> Result<()> {
        let cell = row.trim_end_matches(" |").rsplit(" | ").next().context("a row has columns")?;
        let names: Vec<&str> = cell.split('`').skip(1).step_by(2).collect();
        for name in &names {
            let exists = self.gate.contains(*name) || self.long_tier.contains(*name);
            ensure!(exists, "there is no test {name}, named for: {row}");
        }
        ensure!(names.iter().any(|name| self.gate.contains(*name)), "the gate runs no test for: {row}");
        Ok(())
    }
}

/// Checks the tests of every table row of a page, which has more than `rows_min` rows.
fn check_page(path: &str, rows_min: usize) -> Result<()> {
    let page = fs::read_to_string(workspace().join(path))?;
    let tests = Tests::of_workspace()?;
    let rows: Vec<&str> = page.lines().filter(|line| line.starts_with("| ") && !line.contains("| test |")).collect();
    ensure!(rows.len() > rows_min, "only {} rows were found in {path}", rows.len());
    rows.into_iter().try_for_each(|row| tests.check(row))
}

#[test]
fn every_guarantee_names_tests_that_exist_and_one_that_the_gate_runs() -> Result<()> {
    check_page("docs/reference/guarantees.md", 40)
}

#[test]
fn every_destructive_action_names_tests_that_exist_and_one_that_the_gate_runs() -> Result<()> {
    check_page("docs/reference/destructive-actions.md", 30)
}

#[test]
fn a_guarantee_without_a_test_in_the_gate_is_refused() {
    let mut tests = Tests::default();
    tests.add(
        "#[tokio::test]\n#[ignore = \"long tier: slow\"]\nasync fn slow() {}\nfn helper() {}\n#[test]\nfn fast() {}",
    );
    assert!(tests.check("| promise | `slow`, `fast` |").is_ok());
    for row in ["| promise | `slow` |", "| promise | `helper` |", "| promise | `fast`, `gone` |", "| promise | none |"]
    {
        assert!(tests.check(row).is_err(), "{row}");
    }
}

#[test]
fn python_tests_count_for_the_gate_only_without_a_mark_on_them_or_on_a_class() {
    let mut tests = Tests::default();
    tests.add_python("class A:\n    def helper(self):\n    def test_fast(self):");
    tests.add_python("@long_tier(\"slow\")\nclass A:\nclass B(A):\n    def test_slow(self):");
    tests.add_python("class C:\n    @long_tier(\"slow\")\n    def test_marked(self):\n    def test_next(self):");
    assert!(tests.check("| promise | `test_marked` |").is_err() && tests.check("| promise | `test_next` |").is_ok());
    assert!(tests.check("| promise | `test_slow`, `test_fast` |").is_ok());
    assert!(tests.check("| promise | `test_slow` |").is_err() && tests.check("| promise | `helper` |").is_err());
}
