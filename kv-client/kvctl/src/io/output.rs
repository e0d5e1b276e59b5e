//! Prints command results as text and tables, or as one JSON document.
//!
//! Invariants:
//! - results go to standard output; progress, notes and errors go to standard error;
//! - a JSON document has `"format": 1`, and its fields are documented in docs/reference/json.md and never removed;
//! - by default, colour is used only on a terminal and only if `NO_COLOR` is unset.
//!
//! Not here: formatting keys and values (`values`), the fields of each result (`commands`).

use std::io::{IsTerminal as _, Write as _};

use comfy_table::{Attribute, Cell, CellAlignment, Color, ColumnConstraint, Table, Width, presets};
use serde_json::Value;

use crate::io::exit::Failure;
use crate::io::json::document;
use crate::io::layout::{self, ColumnWidths};
use crate::io::style::{Style, Tone};

/// Below this width a terminal gets only the columns that matter most.
const WIDE_COLUMNS: u16 = 110;

/// Indentation of the notes below a table row.
const NOTE_INDENT: usize = 4;

/// The values of `-o`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// Tables and text
    #[default]
    Table,
    /// One JSON document per command
    Json,
    /// The bare value, for get
    Value,
}

/// The values of `--color`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ColorMode {
    /// On a terminal, unless NO_COLOR is set
    #[default]
    Auto,
    /// Always
    Always,
    /// Never
    Never,
}

/// The content of a cell.
#[derive(Clone, Debug, Default)]
pub(crate) struct Text {
    text: String,
    tone: Tone,
}

impl Text {
    /// Returns the unstyled text.
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Returns the cell's tone.
    pub(crate) fn tone(&self) -> Tone {
        self.tone
    }
}

impl<T: ToString> From<T> for Text {
    fn from(text: T) -> Self {
        Self { text: text.to_string(), tone: Tone::Plain }
    }
}

/// Creates a cell with a tone.
pub(crate) fn toned(text: impl ToString, tone: Tone) -> Text {
    Text { text: text.to_string(), tone }
}

#[derive(Clone, Copy, Debug)]
struct Column {
    name: &'static str,
    right: bool,
    wide_only: bool,
    is_below: bool,
    is_preview: bool,
    usual: Option<&'static str>,
}

/// A table without borders, so that tools such as `awk` can process it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Grid {
    columns: Vec<Column>,
    rows: Vec<Vec<Text>>,
    /// The first cells of rows that were already printed.
    earlier: Vec<String>,
}

impl Grid {
    /// Creates a table from column headings, which may carry markers:
    /// - `>NAME` is right-aligned;
    /// - `NAME~` holds values, whose long words keep their start. Other columns keep the parts in which words differ;
    /// - `NAME?` is omitted on narrow terminals;
    /// - `NAME=TEXT` is omitted if every cell equals `TEXT`;
    /// - `_NAME=TEXT` is printed below its row on a terminal, unless the cell equals `TEXT`.
    pub(crate) fn new(names: &[&'static str]) -> Self {
        let column = |name: &&'static str| {
            let (name, usual) = name.split_once('=').map_or((*name, None), |(name, usual)| (name, Some(usual)));
            let bare = name.trim_end_matches(['?', '~']);
            Column {
                name: bare.trim_start_matches(['>', '_']),
                right: bare.starts_with('>'),
                wide_only: name.ends_with('?'),
                is_below: bare.starts_with('_'),
                is_preview: name.ends_with('~'),
                usual,
            }
        };
        Self { columns: names.iter().map(column).collect(), ..Self::default() }
    }

    /// Continues a table whose first column had these cells, so that no shortened cell looks like one of them.
    pub(crate) fn after(self, earlier: Vec<String>) -> Self {
        Self { earlier, ..self }
    }

    /// Adds a row; one cell per column.
    pub(crate) fn row(&mut self, cells: Vec<Text>) {
        debug_assert_eq!(cells.len(), self.columns.len(), "one cell per column");
        self.rows.push(cells);
    }

    /// Renders the table within the terminal's width, if there is a terminal.
    pub(crate) fn render(&self, style: Style) -> String {
        let is_wide = style.width.is_none_or(|width| width >= WIDE_COLUMNS);
        let texts = |at: usize| self.rows.iter().filter_map(move |row| row.get(at));
        let is_shown = |(at, column): &(usize, &Column)| {
            (is_wide || !column.wide_only) && column.usual.is_none_or(|usual| texts(*at).any(|text| text.text != usual))
        };
        let shown = self.columns.iter().enumerate().filter(is_shown);
        let (below, shown): (Vec<_>, Vec<_>) = shown.partition(|(_, column)| column.is_below && style.width.is_some());
        let contents: Vec<ColumnWidths> = shown
            .iter()
            .map(|(at, column)| {
                texts(*at).fold(ColumnWidths::default().with(column.name), |contents, text| contents.with(&text.text))
            })
            .collect();
        let widths = style.width.map_or_else(
            || contents.iter().map(ColumnWidths::line).collect(),
            |width| layout::widths(&contents, width.into()),
        );
        let fitted: Vec<(usize, &Column, usize)> =
            shown.iter().zip(&widths).map(|((at, column), width)| (*at, *column, *width)).collect();
        let heading = |(_, column, width): &(usize, &Column, usize)| {
            cell(layout::truncate_words(column.name, *width), Tone::Strong, column.right)
        };
        let mut columns: Vec<_> =
            fitted.iter().map(|(at, column, width)| self.cells(*at, column, *width).into_iter()).collect();
        let mut table = block(style);
        table.set_header(fitted.iter().map(heading));
        let mut lines = Vec::new();
        for row in &self.rows {
            table.add_row(columns.iter_mut().filter_map(Iterator::next));
            let notes: Vec<String> = below.iter().flat_map(|(at, column)| note(column, row.get(*at), style)).collect();
            if !notes.is_empty() {
                lines.extend(fitting(std::mem::replace(&mut table, block(style)), &widths));
                lines.extend(notes);
            }
        }
        if !table.is_empty() || lines.is_empty() {
            lines.extend(fitting(table, &widths));
        }
        lines.join("\n")
    }

    /// Returns the cells of the column with the index `at`, shortened to `width`.
    fn cells(&self, at: usize, column: &Column, width: usize) -> Vec<Cell> {
        let texts = || self.rows.iter().filter_map(move |row| row.get(at));
        let fitted = if column.is_preview {
            texts().map(|text| layout::truncate_words(&text.text, width)).collect()
        } else {
            let earlier = self.earlier.iter().filter(|_| at == 0).map(String::as_str);
            layout::abbreviate_words(&texts().map(Text::text).chain(earlier).collect::<Vec<_>>(), width)
        };
        texts().zip(fitted).map(|(text, fitted)| cell(fitted, text.tone, column.right)).collect()
    }
}

/// Creates an empty table for the rows up to the next note.
fn block(style: Style) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).force_no_tty();
    if style.colour {
        table.enforce_styling();
    }
    table
}

/// Renders a table's lines with fixed column widths.
fn fitting(mut table: Table, widths: &[usize]) -> Vec<String> {
    let last = widths.len().saturating_sub(1);
    for (at, (column, width)) in table.column_iter_mut().zip(widths).enumerate() {
        let gap = if at == last { 0 } else { layout::GAP };
        let padded = u16::try_from(*width).unwrap_or(u16::MAX).saturating_add(gap);
        column.set_padding((0, gap)).set_constraint(ColumnConstraint::Absolute(Width::Fixed(padded)));
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect()
}

/// Renders a cell as a full-width note below its row.
fn note(column: &Column, text: Option<&Text>, style: Style) -> Vec<String> {
    let Some(text) = text.filter(|text| column.usual != Some(text.text())) else { return Vec::new() };
    let width = usize::from(style.width.unwrap_or(u16::MAX)).saturating_sub(NOTE_INDENT);
    let labelled =
        layout::abbreviate_words(&[&format!("{}: {}", column.name.to_lowercase(), text.text)], width).concat();
    let lines = layout::wrap(&labelled, style.width, NOTE_INDENT);
    lines.iter().map(|line| format!("{:NOTE_INDENT$}{}", "", style.paint(line, text.tone))).collect()
}

fn cell(text: String, tone: Tone, right: bool) -> Cell {
    let cell = Cell::new(text);
    let cell = if right { cell.set_alignment(CellAlignment::Right) } else { cell };
    match tone {
        Tone::Plain => cell,
        Tone::Good => cell.fg(Color::Green),
        Tone::Warn => cell.fg(Color::Yellow),
        Tone::Bad => cell.fg(Color::Red),
        Tone::Dim => cell.add_attribute(Attribute::Dim),
        Tone::Strong => cell.add_attribute(Attribute::Bold),
    }
}

/// Renders aligned name-value pairs, one per line.
pub(crate) fn facts(facts: &[(&str, String, Tone)], style: Style) -> String {
    let names = facts.iter().map(|(name, ..)| name.len()).max().unwrap_or(0);
    let indent = names + usize::from(layout::GAP);
    let line = |(name, value, tone): &(&str, String, Tone)| {
        let value: Vec<String> =
            layout::wrap(value, style.width, indent).iter().map(|line| style.paint(line, *tone)).collect();
        let name = style.paint(&format!("{name:<names$}"), Tone::Strong);
        format!("{name}  {}\n", value.join(&format!("\n{:indent$}", "")))
    };
    facts.iter().map(line).collect()
}

/// Prints a command's results and notes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Output {
    /// Tables or JSON.
    pub(crate) format: Format,
    /// The style of standard output.
    pub(crate) style: Style,
    /// The style of standard error.
    pub(crate) error_style: Style,
}

impl Output {
    /// Detects width and colour support from the streams and the environment.
    pub(crate) fn detect(format: Format, when: ColorMode) -> Self {
        let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let dumb = std::env::var_os("TERM").is_some_and(|value| value == "dumb");
        let style = |terminal: bool| Style {
            width: terminal.then(terminal_width).flatten(),
            colour: match when {
                ColorMode::Auto => terminal && !no_color && !dumb,
                ColorMode::Always => true,
                ColorMode::Never => false,
            },
        };
        let out = std::io::stdout().is_terminal();
        let error = std::io::stderr().is_terminal();
        Self { format, style: style(out), error_style: style(error) }
    }

    /// Returns whether the output format is JSON.
    pub(crate) fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    /// Prints either the JSON document or the text, depending on the output format.
    pub(crate) fn show(&self, json: Value, text: impl FnOnce(Style) -> String) -> Result<(), Failure> {
        let text = if self.is_json() { document(json).to_string() } else { text(self.style) };
        if text.is_empty() { Ok(()) } else { self.raw(format!("{text}\n").as_bytes()) }
    }

    /// Writes bytes to standard output as they are.
    pub(crate) fn raw(&self, bytes: &[u8]) -> Result<(), Failure> {
        let mut out = std::io::stdout().lock();
        out.write_all(bytes)
            .and_then(|()| out.flush())
            .map_err(|error| Failure::local("write", std::path::Path::new("standard output"), &error))
    }

    /// Prints a note to standard error, unless the output format is JSON.
    pub(crate) fn note(&self, text: &str) {
        if !self.is_json() {
            drop(writeln!(std::io::stderr().lock(), "{}", self.error_style.paint(text, Tone::Dim)));
        }
    }

    /// Prints a note that the user should not miss. With `-o json` only a terminal gets it: a program expects at most
    /// one document on each stream.
    pub(crate) fn alert(&self, text: &str) {
        if std::io::stderr().is_terminal() {
            Self { format: Format::Table, ..*self }.note(text)
        } else {
            self.note(text)
        }
    }

    /// Reports a problem of a command that runs until it is stopped.
    pub(crate) fn warn(&self, text: &str) {
        self.warn_with(text, serde_json::json!({ "warning": text }));
    }

    /// With `-o json` each warning is a document on standard output, so that standard error has only the document of a
    /// failure.
    pub(crate) fn warn_with(&self, text: &str, document: Value) {
        self.note(text);
        // A closed standard output must not stop the command.
        drop(self.show(document, |_| String::new()));
    }
}

fn terminal_width() -> Option<u16> {
    let columns = std::env::var("COLUMNS").ok().and_then(|columns| columns.parse().ok());
    columns.or_else(|| Table::new().width()).filter(|width| *width >= 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grid() -> Grid {
        let mut grid = Grid::new(&["NODE", "ADDRESS", "STATE", ">MEMORY", "VERSION?"]);
        grid.row(vec![
            1.into(),
            "127.0.0.1:7001".into(),
            toned("active", Tone::Good),
            "14.2 MiB".into(),
            "0.1.0".into(),
        ]);
        grid.row(vec![12.into(), "127.0.0.1:7012".into(), toned("down", Tone::Bad), "-".into(), "-".into()]);
        grid
    }

    #[test]
    fn a_pipe_gets_every_column_in_one_line_per_row() {
        let expected = "\
NODE  ADDRESS         STATE     MEMORY  VERSION
1     127.0.0.1:7001  active  14.2 MiB  0.1.0
12    127.0.0.1:7012  down           -  -";
        assert_eq!(grid().render(Style::default()), expected);
    }

    #[test]
    fn a_narrow_terminal_gets_the_columns_that_matter() {
        let text = grid().render(Style { width: Some(80), colour: false });
        assert!(!text.contains("VERSION"), "{text}");
        let narrow = grid().render(Style { width: Some(28), colour: false });
        assert_eq!(narrow, "NODE  ADDRESS         STATE\n1     127.0.0.1:7001  active\n12    127.0.0.1:7012  down");
        let narrower = grid().render(Style { width: Some(16), colour: false });
        assert_eq!(narrower, "NODE  ADDRESS\n1     127…1:7001\n12    127…1:7012");
    }

    #[test]
    fn long_keys_keep_their_differences_and_long_values_their_start() {
        let mut grid = Grid::new(&["KEY", "VALUE~", "_HOT=-"]);
        let key = |order| format!("by-user/0cfde210-234c-4581-9d87/order-{order}");
        grid.row(vec![key(1).into(), "0123456789".repeat(3).into(), "-".into()]);
        grid.row(vec![key(2).into(), "short".into(), format!("{} {}", key(1), key(2)).into()]);
        let shown = "\
KEY                  VALUE
by-user/…87/order-1  012345678901234567…
by-user/…87/order-2  short
    hot:
    by-user/0cfde210-…-4581-9d87/order-1
    by-user/0cfde210-…-4581-9d87/order-2";
        assert_eq!(grid.render(Style { width: Some(40), colour: false }), shown);
        assert!(!grid.render(Style::default()).contains('…'), "a pipe gets whole keys");
    }

    #[test]
    fn a_continued_table_shows_how_a_key_differs_from_earlier_keys() {
        let key = |user| format!("{0}{user}{0}", "-".repeat(50));
        let mut grid = Grid::new(&["KEY", "VALUE~"]).after(vec![key("a")]);
        grid.row(vec![key("b").into(), "1".into()]);
        assert!(grid.render(Style { width: Some(40), colour: false }).contains("-b-"));
    }

    #[test]
    fn the_note_of_a_row_is_below_it_on_a_terminal_and_beside_it_in_a_pipe() {
        let mut grid = Grid::new(&[">SHARD", "STATE", "ZONE=-", "_WHY=-"]);
        grid.row(vec![4.into(), "done".into(), "-".into(), toned("node 1 is busier than 2", Tone::Dim)]);
        grid.row(vec![12.into(), "failed".into(), "-".into(), "-".into()]);
        let piped = "SHARD  STATE   WHY\n    4  done    node 1 is busier than 2\n   12  failed  -";
        assert_eq!(grid.render(Style::default()), piped, "and no column that says nothing");
        let shown = "SHARD  STATE\n    4  done\n    why: node 1 is\n    busier than 2\n   12  failed";
        assert_eq!(grid.render(Style { width: Some(24), colour: false }), shown);
    }

    #[test]
    fn a_long_value_wraps_within_its_column() {
        let known =
            [("Node", "1".to_owned(), Tone::Plain), ("Disk", "15.1 GiB of 252.0 GiB free".to_owned(), Tone::Plain)];
        let text = facts(&known, Style { width: Some(28), colour: false });
        assert_eq!(text, "Node  1\nDisk  15.1 GiB of 252.0 GiB\n      free\n");
    }

    #[test]
    fn colour_appears_only_where_it_is_enabled() {
        assert!(!grid().render(Style::default()).contains('\x1b'));
        assert!(grid().render(Style { width: None, colour: true }).contains('\x1b'));
        assert_eq!(Style::default().paint("down", Tone::Bad), "down");
    }

    #[test]
    fn a_json_document_includes_its_format_version() {
        assert_eq!(document(serde_json::json!({ "key": "a" })).to_string(), r#"{"format":1,"key":"a"}"#);
    }
}
