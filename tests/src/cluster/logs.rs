//! Searches the nodes' logs, above all for unexpected lines.
//!
//! Invariants: every WARN or ERROR line and every unstructured line (a panic, a sanitizer report) is unexpected, unless
//! it matches a pattern of the test or, in the gate, a slow machine alone can cause it.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use crate::servers::node::NodeProcess;

/// Warnings that a busy CPU causes in a healthy cluster. The long tier, which has the machine to itself, does not allow
/// them. The second wording is that of released builds, which upgrade tests run.
const SLOW_MACHINE_WARNINGS: [&str; 3] =
    ["WARN*the round-trip time to a peer", "WARN*the way to a node", "WARN*flushes and compactions cannot keep up"];

/// Returns the WARN, ERROR and unstructured lines that match none of the `expected` patterns. A pattern consists of
/// substrings joined by `*`, and matches a line that contains them all.
pub fn unexpected(log: &Path, expected: &[String]) -> Result<Vec<String>> {
    let text = fs::read_to_string(log).with_context(|| format!("reading {}", log.display()))?;
    let mut allowed: Vec<&str> = expected.iter().map(String::as_str).collect();
    if !kv_tier::is_long() {
        allowed.extend(SLOW_MACHINE_WARNINGS);
    }
    let matches = |line: &str, pattern: &str| pattern.split('*').all(|part| line.contains(part));
    let is_unexpected = |line: &&str| is_alarming(line) && !allowed.iter().any(|pattern| matches(line, pattern));
    Ok(text.lines().filter(is_unexpected).map(str::to_owned).collect())
}

/// Whether a line of the log contains `part`.
pub fn contains(log: &Path, part: &str) -> Result<bool> {
    Ok(count(log, part)? > 0)
}

/// Counts the early elections in the logs of these nodes. Unlike the metric, a log outlives its process.
pub fn early_elections<'a>(nodes: impl Iterator<Item = &'a NodeProcess>) -> Result<usize> {
    nodes.map(|node| count(&node.log(), "early election")).sum()
}

fn count(log: &Path, part: &str) -> Result<usize> {
    let text = fs::read_to_string(log).with_context(|| format!("reading {}", log.display()))?;
    Ok(text.lines().filter(|line| line.contains(part)).count())
}

fn is_alarming(line: &str) -> bool {
    if line.trim().is_empty() {
        return false;
    }
    let line = serde_json::from_str::<serde_json::Value>(line).unwrap_or_default();
    let field = |name| line.get(name).and_then(serde_json::Value::as_str).unwrap_or_default();
    !matches!(field("level"), "INFO" | "DEBUG" | "TRACE")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_warnings_errors_and_unstructured_lines_alarm() {
        assert!(!is_alarming(r#"{"timestamp":"t","level":"INFO","message":"fine"}"#));
        assert!(is_alarming(r#"{"timestamp":"t","level":"WARN","message":"hm"}"#));
        assert!(is_alarming(r#"{"timestamp":"t","level":"ERROR","message":"no"}"#));
        assert!(is_alarming("thread 'main' panicked at src/main.rs"));
        assert!(!is_alarming(""));
    }

    #[test]
    fn lines_that_match_an_expected_pattern_are_allowed() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        fs::write(
            &log,
            "{\"level\":\"WARN\",\"message\":\"peer 2 is lost\"}\n{\"level\":\"WARN\",\"message\":\"odd\"}\n",
        )
        .unwrap();
        assert_eq!(unexpected(&log, &[]).unwrap().len(), 2);
        assert_eq!(unexpected(&log, &["is lost".to_owned()]).unwrap().len(), 1);
        assert_eq!(unexpected(&log, &["WARN*is lost".to_owned()]).unwrap().len(), 1);
        assert_eq!(unexpected(&log, &["ERROR*is lost".to_owned()]).unwrap().len(), 2);
    }
}
