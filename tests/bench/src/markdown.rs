//! Formats the rows and cells of Markdown tables.
//!
//! Not here: the tables' contents (page, `scale_tables`, sizing).

use std::fmt::Write as _;

use crate::record::{median, whole};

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

/// Formats a figure for which 0 is a result.
pub(crate) fn decimals<const DIGITS: usize>(figure: f64) -> String {
    format!("{figure:.DIGITS$}")
}

/// Formats a figure with at least three significant digits if it is 1 or more.
pub(crate) fn number(figure: f64) -> String {
    match figure {
        100.0.. => whole(figure),
        _ if figure.fract() == 0.0 => format!("{figure:.0}"),
        10.0.. => format!("{figure:.1}"),
        _ => format!("{figure:.2}"),
    }
}

/// Formats the minimum and the maximum, if there are several rounds.
pub(crate) fn range(rounds: &[f64], show: fn(f64) -> String) -> Option<String> {
    let least = rounds.iter().copied().fold(f64::INFINITY, f64::min);
    let most = rounds.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    (rounds.len() > 1).then(|| format!("{} to {}", show(least), show(most)))
}

/// Formats the median of the rounds, with their range in parentheses.
pub(crate) fn spread(rounds: &[f64], show: fn(f64) -> String) -> String {
    let middle = if rounds.is_empty() { String::new() } else { show(median(rounds.iter().copied())) };
    with_range(middle, rounds, show)
}

/// Appends the range of the rounds or intervals to a figure, if there are several.
pub(crate) fn with_range(figure: String, rounds: &[f64], show: fn(f64) -> String) -> String {
    match range(rounds, show) {
        Some(range) => format!("{figure} ({range})"),
        None => figure,
    }
}

/// Formats the median and the range of one figure of the rounds.
pub(crate) fn spread_of<T>(rounds: &[T], figure: impl Fn(&T) -> f64, show: fn(f64) -> String) -> String {
    spread(&rounds.iter().map(figure).collect::<Vec<_>>(), show)
}

/// Formats any text, such as an error, as one line of inline code.
pub(crate) fn code(text: &str) -> String {
    format!("`{}`", text.split_whitespace().collect::<Vec<_>>().join(" ").replace('`', "'"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_needs_several_rounds_and_may_be_negative() {
        assert_eq!(spread(&[0.0], decimals::<1>), "0.0");
        assert_eq!(spread(&[-1.0, -3.0, -2.0], decimals::<0>), "-2 (-3 to -1)");
    }
}
