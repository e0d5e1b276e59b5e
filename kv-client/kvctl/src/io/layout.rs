//! How tables and sentences fit a terminal: which columns stay, how wide they are, what of a word that is too long, where
//! lines end.
//!
//! Invariants: no word is broken; one that does not fit ends with a mark.
//!
//! Not here: how it is printed (output).

use unicode_width::{UnicodeWidthChar as _, UnicodeWidthStr as _};

/// Blanks between two columns.
pub(crate) const GAP: u16 = 2;

/// Columns that stay on any terminal: what a row is about, and the first thing to say of it.
const KEPT: usize = 2;

/// A sentence reads well from this width on, over several lines.
const SENTENCE: usize = 24;

/// Words up to this length, such as addresses, are worth more than the columns behind them.
const WORD: usize = 40;

/// Stands for what does not fit.
const MARK: char = '…';

/// What a column holds, with its heading, in terminal columns.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Contents {
    /// The longest line.
    line: usize,
    /// The longest word.
    word: usize,
}

impl Contents {
    /// Takes in one more cell.
    pub(crate) fn with(self, text: &str) -> Self {
        let word = text.split(' ').map(str::width).max().unwrap_or(0);
        Self { line: self.line.max(text.width()), word: self.word.max(word) }
    }

    /// Its width where there is no terminal.
    pub(crate) fn line(&self) -> usize {
        self.line
    }

    fn least(&self) -> usize {
        self.line.min(self.word.clamp(SENTENCE, WORD))
    }
}

/// Widths of the columns that stay, which are the first ones. A lone column is as wide as it wants: the terminal goes on below.
pub(crate) fn widths(columns: &[Contents], terminal: usize) -> Vec<usize> {
    if let [only] = columns {
        return vec![only.line];
    }
    let mut widths: Vec<usize> = columns.iter().map(Contents::least).collect();
    let taken = |widths: &[usize]| widths.iter().sum::<usize>() + usize::from(GAP) * widths.len().saturating_sub(1);
    while widths.len() > KEPT && taken(&widths) > terminal {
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

/// The text with a mark in each word that is wider than the column.
pub(crate) fn cut(text: &str, width: usize) -> String {
    let fitting = |word: &str| {
        if word.width() <= width {
            return word.to_owned();
        }
        let mut taken = 1;
        let fits = |letter: &char| {
            taken += letter.width().unwrap_or(0);
            taken <= width
        };
        word.chars().take_while(fits).chain([MARK]).collect()
    };
    text.split(' ').map(fitting).collect::<Vec<_>>().join(" ")
}

/// Cuts at blanks so that lines after an indent fit; at pipes nothing is cut.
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
        let columns: Vec<Contents> = cells.iter().map(|cell| Contents::default().with(cell)).collect();
        widths(&columns, terminal)
    }

    #[test]
    fn the_last_columns_go_first_and_the_first_two_stay() {
        let row = ["1", "127.0.0.1:7001", "active", "67.4 MiB"];
        assert_eq!(fitted(&row, 40), [1, 14, 6, 8]);
        assert_eq!(fitted(&row, 34), [1, 14, 6]);
        assert_eq!(fitted(&row, 20), [1, 14]);
        assert_eq!(fitted(&row, 12), [1, 9]);
    }

    #[test]
    fn a_sentence_takes_the_room_that_is_left_and_an_address_is_whole() {
        let why = "nothing answers there: connection refused";
        assert_eq!(fitted(&["127.0.0.1:7001", why, "3.0ms"], 60), [14, 37, 5]);
        assert_eq!(fitted(&["1", "node-1.kv.example.internal:7001", "active", "1"], 40), [1, 31]);
        assert_eq!(fitted(&[&"k".repeat(99)], 60), [99], "alone");
    }

    #[test]
    fn a_word_that_is_too_long_ends_with_a_mark() {
        assert_eq!(cut("see 127.0.0.1:7001 there", 8), "see 127.0.0… there");
        assert_eq!(cut("漢字漢字", 5), "漢字…");
        assert_eq!(cut("fits", 4), "fits");
    }
}
