//! Formats the rows and cells of Markdown tables.
//!
//! Not here: the tables' contents (page, `scale_tables`, sizing).

use std::fmt::Write as _;

use crate::record::{Sample, median, most, whole};

/// Starts a table. The first `labels` columns are aligned left, and the others right.
pub(crate) fn header(labels: usize, titles: &[&str]) -> String {
    let mut text = String::new();
    line(&mut text, titles);
    text.extend((0..titles.len()).map(|column| if column < labels { "|---" } else { "|--:" }));
    text + "|\n"
}

/// Appends a row.
pub(crate) fn line<T: AsRef<str>>(text: &mut String, cells: &[T]) {
    let cells: Vec<&str> = cells.iter().map(AsRef::as_ref).collect();
    // Writing to a string cannot fail.
    let _ = writeln!(text, "| {} |", cells.join(" | "));
}

/// Formats a figure with one decimal. Returns an empty string for 0, which means "not measured".
pub(crate) fn tenth(figure: f64) -> String {
    if figure > 0.0 { format!("{figure:.1}") } else { String::new() }
}

/// Formats the minimum and the maximum, if there are several rounds.
pub(crate) fn range(rounds: &[f64], show: fn(f64) -> String) -> Option<String> {
    let least = rounds.iter().copied().fold(f64::INFINITY, f64::min);
    (rounds.len() > 1).then(|| format!("{} to {}", show(least), show(most(rounds))))
}

/// Formats the median of the rounds, with their range in parentheses.
pub(crate) fn spread(rounds: &[f64], show: fn(f64) -> String) -> String {
    let middle = if rounds.is_empty() { String::new() } else { show(median(rounds.iter().copied())) };
    match range(rounds, show) {
        Some(range) => format!("{middle} ({range})"),
        None => middle,
    }
}

/// Formats the median and the range of one figure of the samples, in whole numbers.
pub(crate) fn spread_of(samples: &[Sample], figure: fn(&Sample) -> f64) -> String {
    spread(&samples.iter().map(figure).collect::<Vec<_>>(), whole)
}

/// Formats any text, such as an error, as one line of inline code.
pub(crate) fn code(text: &str) -> String {
    format!("`{}`", text.split_whitespace().collect::<Vec<_>>().join(" ").replace('`', "'"))
}
