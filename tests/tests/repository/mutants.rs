//! The known bugs of tests/mutants still apply to the code, and the tests that must catch them exist.
//!
//! Not here: applying them and running those tests, which takes minutes (scripts/mutants).

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use kv_tests::source_tree::workspace;

/// Mutants of the core guarantees, which must never be removed.
const MUTANTS: [&str; 12] = [
    "acknowledge-before-fsync",
    "skip-the-session-check",
    "read-without-readindex",
    "forget-the-applied-id",
    "purge-past-the-flushed-index",
    "extents-are-never-collected",
    "apply-reads-the-wall-clock",
    "accept-a-stale-epoch",
    "vote-after-a-fast-restart",
    "not-applied-for-a-truncated-entry",
    "vote-in-memory-only",
    "snapshot-without-sessions",
];

fn package_directory(package: &str) -> Result<PathBuf> {
    let manifest = fs::read_to_string(workspace().join("Cargo.toml"))?;
    let members = manifest.lines().skip_while(|line| *line != "members = [").take_while(|line| *line != "]");
    let name = format!("[package]\nname = \"{package}\"");
    members
        .map(|line| workspace().join(line.trim_matches([' ', '"', ','])))
        .find(|member| fs::read_to_string(member.join("Cargo.toml")).is_ok_and(|text| text.contains(&name)))
        .with_context(|| format!("there is no package {package}"))
}

/// Follows the module path of a `Test:` line to its function, because scripts/mutants needs the exact path.
fn check_test_exists(line: &str) -> Result<()> {
    let (mut module, path) = match *line.split(' ').collect::<Vec<_>>() {
        ["kv-tests", "--test", "nodes", path] => (workspace().join("tests/tests"), path),
        [package, "--test", program, path] => (package_directory(package)?.join("tests").join(program), path),
        [package, "--lib", path] | [package, "--bin", _, path] => (package_directory(package)?.join("src"), path),
        _ => bail!("expected PACKAGE TARGET PATH, not {line}"),
    };
    let mut names: Vec<_> = path.split("::").collect();
    let function = format!("fn {}(", names.pop().context("a function")?);
    module.extend(names);
    let source = |module: &Path| {
        let files = [module.with_extension("rs"), module.join("mod.rs"), module.join("main.rs")];
        files.iter().find_map(|file| fs::read_to_string(file).ok())
    };
    // A module `tests` may be inline.
    let text = source(&module).or_else(|| source(module.parent().filter(|_| module.ends_with("tests"))?));
    ensure!(text.is_some_and(|text| text.contains(&function)), "there is no test {path}");
    Ok(())
}

#[test]
fn every_mutant_applies_and_its_test_exists() -> Result<()> {
    let mut found = Vec::new();
    for entry in fs::read_dir(workspace().join("tests/mutants"))? {
        let patch = entry?.path().canonicalize()?;
        let name = patch.file_stem().and_then(|name| name.to_str()).context("a name")?.to_owned();
        let mut check = Command::new("git");
        check.args(["apply", "--check", "-C1", "--recount"]).arg(&patch).current_dir(workspace());
        let output = check.output()?;
        ensure!(output.status.success(), "{name} does not apply: {}", String::from_utf8_lossy(&output.stderr));
        let text = fs::read_to_string(&patch)?;
        let test = text.lines().find_map(|line| line.strip_prefix("Test: ")).context("it names a test")?;
        check_test_exists(test).with_context(|| format!("the test of {name}"))?;
        found.push(name);
    }
    for name in MUTANTS {
        ensure!(found.iter().any(|found| found == name), "mutant {name} is missing");
    }
    Ok(())
}
