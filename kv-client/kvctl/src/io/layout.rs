//! Fits tables and text to the terminal's width by dropping and sizing columns, wrapping lines and shortening words.
//!
//! Invariants: a word that is too wide for its column has an ellipsis. It is split across lines only if it would
//! otherwise look like another word of the column.
//!
//! Not here: printing (`output`).

use kv_view::text::abbreviate_to_width;
use unicode_width::{UnicodeWidthChar as _, UnicodeWidthStr as _};

/// Spaces between two columns.
pub(crate) const GAP: u16 = 2;

/// Number of leading columns that are never dropped: the row's subject and its first attribute.
const COLUMNS_MIN: usize = 2;

/// Minimum width at which wrapped text is readable.
const WRAP_WIDTH_MIN: usize = 24;

/// Later columns are dropped rather than truncating words up to this width, such as addresses.
const WORD_WIDTH_MAX: usize = 40;

/// Marks a truncated word.
const ELLIPSIS: char = '…';

/// The display widths of a column's cells, including its heading.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ColumnWidths {
    /// The longest line.
    line: usize,
    /// The longest word.
    word: usize,
}

impl ColumnWidths {
    /// Includes one more cell in the measurement.
    pub(crate) fn with(self, text: &str) -> Self {
        let word = text.split(' ').map(str::width).max().unwrap_or(0);
        Self { line: self.line.max(text.width()), word: self.word.max(word) }
    }

    /// Returns the column's width without wrapping.
    pub(crate) fn line(&self) -> usize {
        self.line
    }

    fn min_width(&self) -> usize {
        self.line.min(self.word.clamp(WRAP_WIDTH_MIN, WORD_WIDTH_MAX))
    }
}

/// Returns the widths of the leading columns that fit. A single column keeps its full width, and the terminal wraps it.
pub(crate) fn widths(columns: &[ColumnWidths], terminal: usize) -> Vec<usize> {
    if let [only] = columns {
        return vec![only.line];
    }
    let mut widths: Vec<usize> = columns.iter().map(ColumnWidths::min_width).collect();
    let taken = |widths: &[usize]| widths.iter().sum::<usize>() + usize::from(GAP) * widths.len().saturating_sub(1);
    while widths.len() > COLUMNS_MIN && taken(&widths) > terminal {
        widths.pop();
    }
    while taken(&widths) > terminal
        && let Some(widest) = widths.iter_mut().max().filter(|width| **width > 1)
    {
        *widest -= 1;
    }
    let mut left = terminal.saturating_sub(taken(&widths));
    for (width, column) in widths.iter_mut().zip(columns) {
        let more = column.line.saturating_sub(*width).min(left);
        *width += more;
        left -= more;
    }
    widths
}

/// Shortens the words of a column that are wider than `width`, keeping the parts in which they differ.
pub(crate) fn abbreviate_words(cells: &[&str], width: usize) -> Vec<String> {
    let words: Vec<&str> = cells.iter().flat_map(|cell| cell.split(' ')).collect();
    let mut fitted = abbreviate_to_width(&words, width, |letter| letter.width().unwrap_or(0)).into_iter();
    cells.iter().map(|cell| fitted.by_ref().take(cell.split(' ').count()).collect::<Vec<_>>().join(" ")).collect()
}

/// Truncates each word that is wider than `width`, ending it with an ellipsis.
pub(crate) fn truncate_words(text: &str, width: usize) -> String {
    let fitting = |word: &str| {
        if word.width() <= width {
            return word.to_owned();
        }
        let mut taken = 1;
        let fits = |letter: &char| {
            taken += letter.width().unwrap_or(0);
            taken <= width
        };
        word.chars().take_while(fits).chain([ELLIPSIS]).collect()
    };
    text.split(' ').map(fitting).collect::<Vec<_>>().join(" ")
}

/// Wraps text at spaces to fit the terminal after `indent`. Does not wrap if there is no terminal.
pub(crate) fn wrap(text: &str, terminal: Option<u16>, indent: usize) -> Vec<String> {
    let Some(terminal) = terminal.map(usize::from) else { return vec![text.to_owned()] };
    let width = terminal.saturating_sub(indent).max(20);
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        let line = lines.last().map_or(0, |line| line.width());
        if line > 0 && line + 1 + word.width() > width {
            lines.push(String::new());
        }
        if let Some(last) = lines.last_mut() {
            if !last.is_empty() {
                last.push(' ');
            }
            last.push_str(word);
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fitted(cells: &[&str], terminal: usize) -> Vec<usize> {
        let columns: Vec<ColumnWidths> = cells.iter().map(|cell| ColumnWidths::default().with(cell)).collect();
        widths(&columns, terminal)
    }

    #[test]
    fn the_last_columns_are_dropped_first_and_the_first_two_stay() {
        let row = ["1", "127.0.0.1:7001", "active", "67.4 MiB"];
        assert_eq!(fitted(&row, 40), [1, 14, 6, 8]);
        assert_eq!(fitted(&row, 34), [1, 14, 6]);
        assert_eq!(fitted(&row, 20), [1, 14]);
        assert_eq!(fitted(&row, 12), [1, 9]);
    }

    #[test]
    fn a_sentence_gets_the_remaining_width_and_an_address_is_not_truncated() {
        let why = "nothing answers there: connection refused";
        assert_eq!(fitted(&["127.0.0.1:7001", why, "3.0ms"], 60), [14, 37, 5]);
        assert_eq!(fitted(&["1", "node-1.kv.example.internal:7001", "active", "1"], 40), [1, 31]);
        assert_eq!(fitted(&[&"k".repeat(99)], 60), [99], "alone");
    }

    #[test]
    fn a_word_that_is_too_long_ends_with_an_ellipsis() {
        assert_eq!(truncate_words("see 127.0.0.1:7001 there", 8), "see 127.0.0… there");
        assert_eq!(truncate_words("漢字漢字", 5), "漢字…");
        assert_eq!(truncate_words("fits", 4), "fits");
    }
}
