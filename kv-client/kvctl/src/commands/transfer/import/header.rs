//! Finds the separator and the header row at the start of a CSV file. Pure.
//!
//! Reports often have a title or export details above the header. The header is the first row that names the required
//! columns.
//!
//! Invariants: a row above the header is either returned as a title, so that it is reported, or refused because it may
//! be data.
//!
//! Not here: reading the rows (table), matching column names (columns).

use std::cmp::Reverse;

use csv::{ByteRecord, ReaderBuilder};

use super::columns::Columns;
use super::selection::ColumnArgs;
use super::text::END;

/// How many rows are searched for the header. Blank rows do not count.
const ROWS_SEARCHED: usize = 50;

/// How far the header may be below a title that mentions its columns.
const TITLE_ROWS_MAX: usize = 5;

/// A row that is not blank.
#[derive(Debug, Default)]
pub(super) struct Row {
    /// Where the row begins in the text, in bytes.
    pub(super) offset: usize,
    /// The line on which it begins.
    pub(super) line: u64,
    /// The row's cells.
    pub(super) cells: Vec<String>,
}

impl Row {
    /// Returns the cells that hold more than white space.
    pub(super) fn filled(&self) -> Vec<&str> {
        self.cells.iter().map(|cell| cell.trim()).filter(|cell| !cell.is_empty()).collect()
    }

    /// Returns whether a blank line lies between this row and the next.
    fn is_apart_from(&self, next: &Self) -> bool {
        let last_line = self.line + self.cells.iter().map(|cell| cell.matches('\n').count() as u64).sum::<u64>();
        next.line > last_line + 1
    }

    /// For each cell, whether it holds more than white space.
    fn shape(&self) -> impl Iterator<Item = bool> {
        self.cells.iter().map(|cell| !cell.trim().is_empty())
    }

    fn columns(&self, chosen: &ColumnArgs) -> Option<Columns> {
        Columns::find(&self.cells.iter().map(String::as_str).collect::<Vec<_>>(), chosen).ok()
    }
}

/// Which row must be the first of the table.
#[derive(Clone, Copy, Debug)]
pub(super) enum Search<'a> {
    /// The first row that names the chosen columns.
    Header(&'a ColumnArgs),
    /// The first row, which should name the chosen columns.
    FirstRow(&'a ColumnArgs),
    /// The first row, which should have this many cells: the file has no header.
    Cells(usize),
}

/// The start of a table.
#[derive(Debug)]
pub(super) struct Start {
    /// The byte between cells.
    pub(super) separator: u8,
    /// The rows above `first`.
    pub(super) above: Vec<Row>,
    /// The header, or the first data row of a file without a header. If no row matches, the row that an error should
    /// describe.
    pub(super) first: Row,
    /// A sample of the rows below `first`.
    below: Vec<Row>,
    /// How many rows precede the first one that matches, which may be a title.
    first_match: Option<usize>,
}

/// Why a row above the header must not be skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// The row fills the same columns as a data row, as after a sort that moved the header.
    Data,
    /// The row is filled like data and names the columns too, so either row may be the header.
    SecondHeader,
    /// The row opens a Markdown code block, whose closing fence would be imported as a row.
    CodeFence,
}

impl Start {
    /// Chooses the separator that skips the fewest rows, then the one that gives the most columns, then the first.
    pub(super) fn find(text: &[u8], separators: &[u8], search: Search<'_>) -> Option<Self> {
        let starts = separators.iter().rev().map(|separator| Self::with_separator(text, *separator, search));
        starts.max_by_key(|start| (start.first_match.map(Reverse), start.first.cells.len()))
    }

    fn with_separator(text: &[u8], separator: u8, search: Search<'_>) -> Self {
        let mut above = leading_rows(text, separator);
        let (matching, likely) = match search {
            Search::Header(chosen) => (
                above.iter().position(|row| row.columns(chosen).is_some()),
                above.iter().position(|row| row.filled().len() > 1),
            ),
            Search::FirstRow(chosen) => (above.first().and_then(|row| row.columns(chosen)).map(|_| 0), None),
            Search::Cells(count) => (above.first().filter(|row| row.cells.len() == count).map(|_| 0), None),
        };
        let header = match search {
            Search::Header(chosen) => matching.map(|first| header_from(&above, first, chosen)),
            Search::FirstRow(_) | Search::Cells(_) => matching,
        };
        let mut rest = above.split_off(header.or(likely).unwrap_or(0)).into_iter();
        let first = rest.next().unwrap_or_default();
        let below = rest.filter(|row| row.cells != [END]).collect();
        Self { separator, above, first, below, first_match: matching }
    }

    /// Returns the first row above the header that must not be skipped, by its line.
    pub(super) fn obstacle(&self, chosen: &ColumnArgs) -> Option<(u64, Obstacle)> {
        let columns = self.first.columns(chosen)?;
        self.above.iter().find_map(|row| {
            let first_cell = row.cells.first().map_or("", |cell| cell.trim());
            if first_cell.starts_with("```") {
                return Some((row.line, Obstacle::CodeFence));
            }
            let is_filled = |at: usize| row.cells.get(at).is_some_and(|cell| !cell.trim().is_empty());
            let may_be_data = columns.resembles_data(is_filled) || self.resembles_rows_below(row);
            let obstacle = if row.columns(chosen).is_some() { Obstacle::SecondHeader } else { Obstacle::Data };
            (may_be_data && !first_cell.starts_with("# ")).then_some((row.line, obstacle))
        })
    }

    /// Returns whether most rows below the header fill the same cells. In a sparse table, a data row has as few cells
    /// filled as a title.
    fn resembles_rows_below(&self, row: &Row) -> bool {
        2 * self.below.iter().filter(|other| other.shape().eq(row.shape())).count() > self.below.len()
    }
}

/// Returns the header, given the first row that names the chosen columns. That row is only a title if a different row
/// that names them follows shortly, and has more cells filled or a blank line above it and none below.
fn header_from(rows: &[Row], first_at: usize, chosen: &ColumnArgs) -> usize {
    let Some(first) = rows.get(first_at) else { return first_at };
    // An index column, as pandas writes it, has no name.
    let width = |row: &Row| row.shape().skip(1).filter(|is_filled| *is_filled).count();
    let is_header = |above: &Row, row: &Row, below: &Row| {
        let stands_out = width(row) > width(first) || (above.is_apart_from(row) && !row.is_apart_from(below));
        stands_out && below.cells != [END] && row.cells != first.cells && row.columns(chosen).is_some()
    };
    let mut triples = rows.windows(3).skip(first_at).take(TITLE_ROWS_MAX);
    let found = triples.position(|triple| matches!(triple, [above, row, below] if is_header(above, row, below)));
    found.map_or(first_at, |at| first_at + at + 1)
}

/// Returns whether a row is empty. A line of spaces is, but a row of several cells with spaces may hold a key.
pub(super) fn is_blank(row: &ByteRecord) -> bool {
    row.iter().all(<[u8]>::is_empty) || (row.len() == 1 && row.iter().all(|cell| cell.trim_ascii().is_empty()))
}

/// Returns where each line begins, in bytes. Lines end with LF, CRLF or CR.
pub(super) fn line_offsets(text: &[u8]) -> impl Iterator<Item = usize> {
    let ends_line = |at: usize| match text.get(at) {
        Some(b'\r') => text.get(at + 1) != Some(&b'\n'),
        byte => byte == Some(&b'\n'),
    };
    (0..text.len()).filter(move |at| *at == 0 || ends_line(at - 1))
}

fn leading_rows(text: &[u8], separator: u8) -> Vec<Row> {
    let lines: Vec<usize> = line_offsets(text).collect();
    let mut reader = ReaderBuilder::new().has_headers(false).flexible(true).delimiter(separator).from_reader(text);
    let records = reader.byte_records().filter_map(Result::ok).filter(|record| !is_blank(record));
    let row = |record: ByteRecord| {
        // The parser's position precedes the empty lines that it skipped.
        let position = record.position().and_then(|position| usize::try_from(position.byte()).ok()).unwrap_or(0);
        let offset = position + text.iter().skip(position).take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
        let line = lines.partition_point(|start| *start <= offset) as u64;
        Row { offset, line, cells: record.iter().map(|cell| String::from_utf8_lossy(cell).into_owned()).collect() }
    };
    records.take(ROWS_SEARCHED).map(row).collect()
}
