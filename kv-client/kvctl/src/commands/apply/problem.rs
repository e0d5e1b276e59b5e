//! The errors of a file for `kvctl apply`, which are collected and reported together.

use std::fmt;

use kv_view::human;
use serde_json::{Map, json};

use crate::io::exit::Failure;
use crate::io::values;

/// The most problems that the message lists. The JSON document has all.
const LISTED_MAX: usize = 50;

/// One reason why a file cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub(crate) struct Problem {
    line: usize,
    /// A path such as `keyspaces.orders.replicas`; empty for a syntax error.
    field: String,
    message: String,
}

impl Problem {
    pub(super) fn new(line: usize, path: &[&str], message: impl Into<String>) -> Self {
        let parts: Vec<_> = path.iter().map(|part| values::show(part.as_bytes())).collect();
        Self { line, field: parts.join("."), message: message.into() }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.field.is_empty() { "" } else { ": " };
        write!(f, "line {}: {}{separator}{}", self.line, self.field, self.message)
    }
}

/// Fails with all problems in the order of their lines, if there are any.
pub(super) fn refuse_any(file: &str, mut problems: Vec<Problem>) -> Result<(), Failure> {
    if problems.is_empty() {
        return Ok(());
    }
    problems.sort();
    problems.dedup();
    let mut lines = vec![format!("{file} has {}; nothing was changed", human::count(problems.len(), "problem"))];
    lines.extend(problems.iter().take(LISTED_MAX).map(Problem::to_string));
    if problems.len() > LISTED_MAX {
        lines.push(format!("and {} more", problems.len() - LISTED_MAX));
    }
    Err(Failure::usage(lines.join("\n  ")).with_details(Map::from_iter([("problems".to_owned(), json!(problems))])))
}
