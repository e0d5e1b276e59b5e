//! Reads entries for `kvctl import` from CSV and TSV, including files saved by spreadsheets or written by hand.
//!
//! Invariants: a record is identified by its first line, even if it spans several.
//!
//! Not here: decoding and line tracking (`text`), finding the header (`header`), mapping columns to entries
//! (`columns`).

use std::io::Read;
use std::path::Path;

use csv::{ByteRecord, ReaderBuilder};
use encoding_rs::Encoding;
use rusqlite::types::ValueRef;

use super::columns::Columns;
use super::header::{Obstacle, Search, Start, is_blank, line_offsets};
use super::record::{BlockingInput, Record, Sink};
use super::selection::{ColumnArgs, UnusedNames};
use super::text::{END, Text};
use crate::io::batch_format::Encodings;
use crate::io::exit::Failure;
use crate::io::file_format;
use crate::io::values;

/// The separators to try, most likely first.
const SEPARATORS: [u8; 4] = *b",;\t|";

/// Characters of a skipped title in a warning.
const TITLE_CHARS_MAX: usize = 80;

/// The labels of a totals row.
const TOTALS: [&str; 4] = ["total", "totals", "grand total", "sum"];

/// The options that describe a CSV file.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct CsvLayout {
    /// CSV separator, such as ; or tab. Default: detected from the header
    #[arg(long, value_name = "CHARACTER", value_parser = parse_separator)]
    separator: Option<u8>,
    /// The columns of a CSV file without a header, as in key,value
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    columns: Option<Vec<String>>,
    /// The line of a CSV file's header; the lines above it are skipped [default: the first row that names the columns]
    #[arg(long, value_name = "LINE", conflicts_with = "columns", value_parser = clap::value_parser!(u64).range(1..))]
    header_line: Option<u64>,
    /// Encoding of a CSV file that is neither UTF-8 nor UTF-16, such as windows-1252
    #[arg(long, value_name = "NAME", value_parser = parse_encoding)]
    encoding: Option<&'static Encoding>,
}

impl CsvLayout {
    /// Returns the first of these options that the command line has.
    pub(super) fn given_option(&self) -> Option<&'static str> {
        let options = [
            ("--separator", self.separator.is_some()),
            ("--columns", self.columns.is_some()),
            ("--header-line", self.header_line.is_some()),
            ("--encoding", self.encoding.is_some()),
        ];
        options.into_iter().find_map(|(option, is_given)| is_given.then_some(option))
    }
}

fn parse_separator(text: &str) -> Result<u8, String> {
    match text.to_ascii_lowercase().as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if byte.is_ascii() && !byte.is_ascii_alphanumeric() && !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err("expected tab, or one character that is not a letter, digit or quote".to_owned()),
    }
}

fn parse_encoding(text: &str) -> Result<&'static Encoding, String> {
    Encoding::for_label(text.as_bytes())
        .ok_or_else(|| "expected an encoding name such as utf-8, windows-1252 or shift_jis".to_owned())
}

/// All options for reading a CSV file.
pub(super) struct CsvOptions {
    /// The key and value columns.
    pub(super) chosen: ColumnArgs,
    /// The separator, header and character encoding.
    pub(super) layout: CsvLayout,
    /// The encodings of key and value cells.
    pub(super) encodings: Encodings,
}

/// The hint for a header that lacks the required columns.
const HEADER_HINT: &str = "a header must name the columns: use --columns key,value for a file without a header, \
                      --key-column NAME if the keys are in another column, or --header-line LINE for a header further down";

const NOT_TEXT: &str = "not UTF-8: save the file as CSV UTF-8, or pass its encoding, as in --encoding windows-1252";

/// Reads the whole file into `sink`.
pub(super) fn read(file: &Path, options: &CsvOptions, sink: &mut Sink) -> Result<(), Failure> {
    let feed = BlockingInput::open(file, sink.bridge())?;
    let mut text = Text::new(feed, options.layout.encoding).map_err(|error| sink.locator.unreadable(1, &error))?;
    let separator = skip_to_header(&mut text, options, sink)?;
    rows(text, separator, options, sink)
}

/// Advances `text` to the header, reports the rows above it, and returns the separator.
fn skip_to_header<R: Read>(text: &mut Text<R>, options: &CsvOptions, sink: &mut Sink) -> Result<u8, Failure> {
    let CsvOptions { chosen, layout, .. } = options;
    let declared = take_separator_line(text);
    if let Some(line) = layout.header_line {
        let offset = line_offsets(text.start()).zip(1..).find(|(_, number)| *number == line);
        let (offset, _) = offset.ok_or_else(|| {
            Failure::usage(format!("--header-line: {} has no line {line} in its first 64 KiB", sink.locator.file))
        })?;
        text.skip(offset);
    }
    let search = match (&layout.columns, layout.header_line) {
        (Some(names), _) => Search::Cells(names.len()),
        (None, Some(_)) => Search::FirstRow(chosen),
        (None, None) => Search::Header(chosen),
    };
    let separators = layout.separator.or(declared).map_or(SEPARATORS.to_vec(), |separator| vec![separator]);
    let Some(start) = Start::find(text.start(), &separators, search) else { return Ok(b',') };
    if let Some((line, obstacle)) = start.obstacle(chosen) {
        return Err(refusal(sink, line, obstacle, start.first.line));
    }
    for row in start.above.iter().filter(|row| !row.filled().is_empty()) {
        let title = values::shorten(&values::show(row.filled().join(", ").as_bytes()), TITLE_CHARS_MAX);
        sink.warn_at(row.line, &format!("skipped a row above the header: {title}"));
    }
    text.skip(start.first.offset);
    let cells = &start.first.cells;
    if cells.len() > 1 && cells.iter().skip(1).all(|cell| cell.starts_with(' ')) {
        text.skip_spaces(start.separator);
    }
    Ok(start.separator)
}

/// Removes the `sep=;` that declares the separator to Excel, and returns that separator.
fn take_separator_line<R: Read>(text: &mut Text<R>) -> Option<u8> {
    let [s, e, p, b'=', separator, b'\r' | b'\n', ..] = *text.start() else { return None };
    [s, e, p].eq_ignore_ascii_case(b"sep").then(|| {
        text.skip("sep=;".len());
        separator
    })
}

fn refusal(sink: &Sink, line: u64, obstacle: Obstacle, header_line: u64) -> Failure {
    match obstacle {
        Obstacle::Data => sink
            .locator
            .fault(line, &format!("this row looks like data, but the header is below it, on line {header_line}"))
            .advise(format!("move the header to the top, or skip the lines above it with --header-line {header_line}")),
        Obstacle::SecondHeader => sink
            .locator
            .fault(line, &format!("this row and line {header_line} both name the columns"))
            .advise(format!("choose the header with --header-line {line} or --header-line {header_line}")),
        Obstacle::CodeFence => sink
            .locator
            .fault(line, "this is a Markdown code fence")
            .advise("remove this line and the closing fence below the table"),
    }
}

/// Returns whether the row begins like the totals that a spreadsheet adds below a table.
fn is_total(row: &ByteRecord) -> bool {
    let first = row.iter().map(<[u8]>::trim_ascii).find(|cell| !cell.is_empty()).unwrap_or_default();
    let first = first.strip_suffix(b":").unwrap_or(first);
    TOTALS.iter().any(|word| first.eq_ignore_ascii_case(word.as_bytes()))
}

fn rows<R: Read>(text: Text<R>, separator: u8, options: &CsvOptions, sink: &mut Sink) -> Result<(), Failure> {
    let mut reader = ReaderBuilder::new().has_headers(false).flexible(true).delimiter(separator).from_reader(text);
    let named = options.layout.columns.as_ref().map(|names| {
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        Columns::find(&names, &options.chosen).map_err(|why| Failure::usage(format!("--columns: {why}")))
    });
    let mut columns = named.transpose()?;
    let mut unused = UnusedNames::new(&options.chosen, "column");
    unused.report(columns.iter().flat_map(Columns::unused), sink);
    let mut row = ByteRecord::new();
    let mut header_row = None;
    let mut total_line = None;
    loop {
        reader.get_mut().begin();
        let begin = reader.position().byte();
        let is_there = reader.read_byte_record(&mut row).map_err(|error| {
            let line = reader.get_mut().line_at(begin);
            sink.locator.unreadable(line, &file_format::io_error(error))
        })?;
        let line = reader.get_mut().line_at(begin);
        let is_last = reader.get_ref().is_end_at(reader.position().byte());
        if !is_there || (is_last && row.iter().eq([END.as_bytes()])) {
            break;
        }
        if is_last {
            sink.put(line, Err("a quote in this row is never closed".to_owned()))?;
            break;
        }
        if is_blank(&row) {
            continue;
        }
        match &columns {
            Some(columns) => {
                // Both kinds of row could be data, so they are imported.
                if line >= sink.from && header_row.take_if(|header| *header == row).is_some() {
                    sink.warn_at(line, "this row repeats the header and is read as an entry");
                }
                total_line = (line >= sink.from && is_total(&row)).then_some(line);
                // Spreadsheets add empty columns without a name, which need no warning.
                let is_filled = |at: &usize| row.get(*at).is_some_and(|cell| !cell.is_empty());
                for at in columns.unnamed().filter(is_filled) {
                    unused.report([format!("number {} (no name)", at + 1).as_str()], sink);
                }
                sink.put(line, record(columns, &row, line, options))?;
            }
            None => {
                columns =
                    Some(header(&row, options).map_err(|why| sink.locator.fault(line, &why).advise(HEADER_HINT))?);
                unused.report(columns.iter().flat_map(Columns::unused), sink);
                header_row = Some(row.clone());
            }
        }
        sink.read_to(begin);
    }
    if let Some(line) = total_line {
        sink.warn_at(line, "the last row looks like a total and is read as an entry");
    }
    if columns.is_none() {
        return Err(Failure::usage(format!("{} is empty", sink.locator.file)));
    }
    Ok(())
}

fn header(row: &ByteRecord, options: &CsvOptions) -> Result<Columns, String> {
    let names: Vec<&str> = row.iter().map(str::from_utf8).collect::<Result<_, _>>().map_err(|_| NOT_TEXT)?;
    Columns::find(&names, &options.chosen)
}

fn record(columns: &Columns, row: &ByteRecord, line: u64, options: &CsvOptions) -> Result<Record, String> {
    if row.iter().any(|cell| str::from_utf8(cell).is_err()) {
        return Err(NOT_TEXT.to_owned());
    }
    if row.iter().skip(columns.len()).any(|cell| !cell.is_empty()) {
        let cells = row.len();
        let names = columns.len();
        return Err(format!("the row has {cells} cells for {names} columns: quote text that contains the separator"));
    }
    // Spreadsheets leave out empty cells at the end of a row.
    let none = if columns.takes_rows() { ValueRef::Text(b"") } else { ValueRef::Null };
    columns.record(line, options.encodings, |at| row.get(at).map_or(none, ValueRef::Text))
}
