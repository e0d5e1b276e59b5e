//! Tables as text: CSV as programs write it, and as people and spreadsheets save it.
//!
//! Invariants: a record is told by the line on which it begins, however many lines it has.
//!
//! Not here: encodings and lines (text), which columns make an entry (columns).

use std::io::{self, Read};
use std::path::Path;

use csv::{ByteRecord, ReaderBuilder};
use encoding_rs::Encoding;
use rusqlite::types::ValueRef;

use super::columns::{Chosen, Columns};
use super::record::{Feed, Record, Sink};
use super::text::{END, Text};
use crate::batch_format::Encodings;
use crate::exit::Failure;
use crate::file_format;

/// What stands between cells, most likely first.
const SEPARATORS: [u8; 4] = [b',', b';', b'\t', b'|'];

/// How a table is written.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct Layout {
    /// What stands between the cells of a CSV file, as ; or tab; without it the header tells
    #[arg(long, value_name = "CHARACTER", value_parser = parse_separator)]
    separator: Option<u8>,
    /// The columns of a CSV file without a header, as in key,value
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    columns: Option<Vec<String>>,
    /// How a CSV file is encoded, if neither in UTF-8 nor in UTF-16: windows-1252, say
    #[arg(long, value_name = "NAME", value_parser = parse_encoding)]
    encoding: Option<&'static Encoding>,
}

fn parse_separator(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if byte.is_ascii() && !byte.is_ascii_alphanumeric() && !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err("one character that is no letter, digit or quote, or tab".to_owned()),
    }
}

fn parse_encoding(text: &str) -> Result<&'static Encoding, String> {
    Encoding::for_label(text.as_bytes())
        .ok_or_else(|| "as web pages name it: utf-8, windows-1252, shift_jis".to_owned())
}

/// What a table is read by.
pub(super) struct Wanted {
    /// Which columns.
    pub(super) chosen: Chosen,
    /// How it is written.
    pub(super) layout: Layout,
    /// Of cells with keys and values.
    pub(super) encodings: Encodings,
}

/// What helps where the columns are not found.
const HEADER: &str = "the first line names the columns; --columns key,value does so for a file without such a line, and \
                      --key-column NAME takes another one than key";

const NOT_TEXT: &str = "not UTF-8: save the file as CSV UTF-8, or say how it is encoded, as in --encoding windows-1252";

/// Reads all of a file.
pub(super) fn read(file: &Path, wanted: &Wanted, sink: &mut Sink) -> Result<(), Failure> {
    let feed = Feed::open(file, sink.listener())?;
    let mut text = Text::new(feed, wanted.layout.encoding).map_err(|error| unreadable(sink, 1, error))?;
    let separator = separator(&mut text, wanted);
    rows(text, separator, wanted, sink)
}

/// What is wrong with the text is told with its line.
fn unreadable(sink: &Sink, line: u64, error: io::Error) -> Failure {
    if error.kind() == io::ErrorKind::InvalidData {
        return sink.places.fault(line, &error.to_string());
    }
    Failure::local("read", Path::new(&sink.places.file), &error)
}

/// What the first lines say of it; an `sep=` for Excel is no row and taken away.
fn separator<R: Read>(text: &mut Text<R>, wanted: &Wanted) -> u8 {
    let mut told = None;
    if let [s, e, p, b'=', separator, b'\r' | b'\n', ..] = text.start()
        && [s, e, p].map(u8::to_ascii_lowercase) == *b"sep"
    {
        told = Some(*separator);
        text.skip("sep=;".len());
    }
    let start = text.start();
    let fits = |separator: &u8| {
        let first = first_row(start, *separator);
        let names: Vec<_> = first.iter().map(String::from_utf8_lossy).collect();
        let names: Vec<&str> = names.iter().map(AsRef::as_ref).collect();
        let is_header = match &wanted.layout.columns {
            Some(columns) => columns.len() == names.len(),
            None => Columns::find(&names, &wanted.chosen).is_ok(),
        };
        (is_header, names.len())
    };
    // Of equals the last one counts.
    let likely = || SEPARATORS.iter().rev().copied().max_by_key(fits).unwrap_or(b',');
    let separator = wanted.layout.separator.or(told).unwrap_or_else(likely);
    let first = first_row(start, separator);
    if first.len() > 1 && first.iter().skip(1).all(|cell| cell.starts_with(b" ")) {
        text.skip_blanks(separator);
    }
    separator
}

fn first_row(start: &[u8], separator: u8) -> ByteRecord {
    let mut reader = ReaderBuilder::new().has_headers(false).flexible(true).delimiter(separator).from_reader(start);
    reader.byte_records().filter_map(Result::ok).find(|row| !is_blank(row)).unwrap_or_default()
}

/// A line of blanks holds nothing; a row whose cells are blanks may hold a key.
fn is_blank(row: &ByteRecord) -> bool {
    row.iter().all(<[u8]>::is_empty) || (row.len() == 1 && row.iter().all(|cell| cell.trim_ascii().is_empty()))
}

fn rows<R: Read>(text: Text<R>, separator: u8, wanted: &Wanted, sink: &mut Sink) -> Result<(), Failure> {
    let mut reader = ReaderBuilder::new().has_headers(false).flexible(true).delimiter(separator).from_reader(text);
    let named = wanted.layout.columns.as_ref().map(|names| {
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        Columns::find(&names, &wanted.chosen).map_err(|why| Failure::usage(format!("--columns: {why}")))
    });
    let (mut columns, mut row) = (named.transpose()?, ByteRecord::new());
    loop {
        reader.get_mut().begin();
        let begin = reader.position().byte();
        let is_there = reader.read_byte_record(&mut row).map_err(|error| {
            let line = reader.get_mut().line_at(begin);
            unreadable(sink, line, file_format::io_error(error))
        })?;
        let line = reader.get_mut().line_at(begin);
        let is_last = reader.get_ref().is_all_given(reader.position().byte());
        if !is_there || (is_last && row.iter().eq([END.as_bytes()])) {
            break;
        }
        if is_last {
            sink.put(line, Err("a quote that opens there is never closed".to_owned()))?;
            break;
        }
        if is_blank(&row) {
            continue;
        }
        match &columns {
            Some(columns) => sink.put(line, record(columns, &row, line, wanted))?,
            None => columns = Some(header(&row, wanted).map_err(|why| sink.places.fault(line, &why).advise(HEADER))?),
        }
        sink.read_to(begin);
    }
    if columns.is_none() {
        return Err(Failure::usage(format!("{} is empty", sink.places.file)));
    }
    Ok(())
}

fn header(row: &ByteRecord, wanted: &Wanted) -> Result<Columns, String> {
    let names: Vec<&str> = row.iter().map(str::from_utf8).collect::<Result<_, _>>().map_err(|_| NOT_TEXT)?;
    Columns::find(&names, &wanted.chosen)
}

fn record(columns: &Columns, row: &ByteRecord, line: u64, wanted: &Wanted) -> Result<Record, String> {
    if row.iter().any(|cell| str::from_utf8(cell).is_err()) {
        return Err(NOT_TEXT.to_owned());
    }
    if row.iter().skip(columns.len()).any(|cell| !cell.is_empty()) {
        let (cells, names) = (row.len(), columns.len());
        return Err(format!(
            "it has {cells} cells for {names} columns: text that holds a separator needs quotes around it"
        ));
    }
    // Spreadsheets leave out empty cells at the end of a row.
    let none = if columns.takes_rows() { ValueRef::Text(b"") } else { ValueRef::Null };
    columns.record(line, wanted.encodings, |at| row.get(at).map_or(none, ValueRef::Text))
}
