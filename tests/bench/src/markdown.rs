//! Formats the rows and cells of Markdown tables.
//!
//! Not here: the tables' contents (page, `scale_tables`, sizing).

use std::fmt::Write as _;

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

/// Formats any text, such as an error, as one line of inline code.
pub(crate) fn code(text: &str) -> String {
    format!("`{}`", text.split_whitespace().collect::<Vec<_>>().join(" ").replace('`', "'"))
}
