//! What a command prints: tables and lines for people, one JSON document for programs.
//!
//! Invariants:
//! - results go to standard output, everything else (progress, notes, errors) to standard error;
//! - a JSON document has `"format": 1`; its fields are documented in docs/kvctl.md and only grow;
//! - colour only on a terminal, never with `NO_COLOR` set, unless asked for.
//!
//! Not here: how bytes become text (values), which fields a noun has (that noun's module).

use std::io::{IsTerminal as _, Write as _};

use comfy_table::{Attribute, Cell, CellAlignment, Color, ColumnConstraint, Table, Width, presets};
pub(crate) use kv_view::document::FORMAT as JSON_FORMAT;
use serde_json::{Map, Value};

use crate::io::exit::Failure;
use crate::io::layout::{self, Contents};

/// Below this width a terminal gets only the columns that matter most.
const WIDE_COLUMNS: u16 = 110;

/// Before what stands below a row.
const NOTE_INDENT: usize = 4;

/// `-o`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// Tables and sentences
    #[default]
    Table,
    /// One JSON document per command
    Json,
    /// The bare value, for get
    Value,
}

/// `--color`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum When {
    /// On a terminal, unless NO_COLOR is set
    #[default]
    Auto,
    /// Always
    Always,
    /// Never
    Never,
}

/// What a word means, for its colour.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Tone {
    /// Nothing special.
    #[default]
    Plain,
    /// As it should be.
    Good,
    /// Look at it.
    Warn,
    /// Wrong.
    Bad,
    /// Less important.
    Dim,
    /// A heading.
    Strong,
}

/// The content of a cell.
#[derive(Clone, Debug, Default)]
pub(crate) struct Text {
    text: String,
    tone: Tone,
}

impl Text {
    /// Without its meaning.
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// What it means.
    pub(crate) fn tone(&self) -> Tone {
        self.tone
    }
}

impl<T: ToString> From<T> for Text {
    fn from(text: T) -> Self {
        Self { text: text.to_string(), tone: Tone::Plain }
    }
}

/// A cell with a meaning.
pub(crate) fn toned(text: impl ToString, tone: Tone) -> Text {
    Text { text: text.to_string(), tone }
}

#[derive(Clone, Copy, Debug)]
struct Column {
    name: &'static str,
    right: bool,
    wide_only: bool,
    is_below: bool,
    usual: Option<&'static str>,
}

/// A table without lines, so that it can be cut with ordinary tools.
#[derive(Clone, Debug, Default)]
pub(crate) struct Grid {
    columns: Vec<Column>,
    rows: Vec<Vec<Text>>,
}

impl Grid {
    /// Columns by name. `>NAME` is aligned to the right, `NAME?` is left out on narrow terminals, `NAME=TEXT` where every row says that
    /// text, and `_NAME=TEXT` stands below its row on a terminal, unless it says that text.
    pub(crate) fn new(names: &[&'static str]) -> Self {
        let column = |name: &&'static str| {
            let (name, usual) = name.split_once('=').map_or((*name, None), |(name, usual)| (name, Some(usual)));
            let bare = name.trim_end_matches('?');
            Column {
                name: bare.trim_start_matches(['>', '_']),
                right: bare.starts_with('>'),
                wide_only: name.ends_with('?'),
                is_below: bare.starts_with('_'),
                usual,
            }
        };
        Self { columns: names.iter().map(column).collect(), rows: Vec::new() }
    }

    /// Adds a row; one cell per column.
    pub(crate) fn row(&mut self, cells: Vec<Text>) {
        debug_assert_eq!(cells.len(), self.columns.len(), "one cell per column");
        self.rows.push(cells);
    }

    /// As text: no wider than the terminal if there is one.
    pub(crate) fn render(&self, look: Look) -> String {
        let is_wide = look.width.is_none_or(|width| width >= WIDE_COLUMNS);
        let texts = |at: usize| self.rows.iter().filter_map(move |row| row.get(at));
        let is_shown = |(at, column): &(usize, &Column)| {
            (is_wide || !column.wide_only) && column.usual.is_none_or(|usual| texts(*at).any(|text| text.text != usual))
        };
        let shown = self.columns.iter().enumerate().filter(is_shown);
        let (below, shown): (Vec<_>, Vec<_>) = shown.partition(|(_, column)| column.is_below && look.width.is_some());
        let contents: Vec<Contents> = shown
            .iter()
            .map(|(at, column)| {
                texts(*at).fold(Contents::default().with(column.name), |contents, text| contents.with(&text.text))
            })
            .collect();
        let widths = look.width.map_or_else(
            || contents.iter().map(Contents::line).collect(),
            |width| layout::widths(&contents, width.into()),
        );
        let fitted: Vec<(usize, &Column, usize)> =
            shown.iter().zip(&widths).map(|((at, column), width)| (*at, *column, *width)).collect();
        let heading = |(_, column, width): &(usize, &Column, usize)| {
            cell(&toned(column.name, Tone::Strong), column.right, *width)
        };
        let mut table = block(look);
        table.set_header(fitted.iter().map(heading));
        let mut lines = Vec::new();
        for row in &self.rows {
            let cells = fitted.iter().filter_map(|(at, column, width)| Some(cell(row.get(*at)?, column.right, *width)));
            table.add_row(cells);
            let notes: Vec<String> = below.iter().flat_map(|(at, column)| note(column, row.get(*at), look)).collect();
            if !notes.is_empty() {
                lines.extend(fitting(std::mem::replace(&mut table, block(look)), &widths));
                lines.extend(notes);
            }
        }
        if !table.is_empty() || lines.is_empty() {
            lines.extend(fitting(table, &widths));
        }
        lines.join("\n")
    }
}

/// An empty table, or the rest of one.
fn block(look: Look) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).force_no_tty();
    if look.colour {
        table.enforce_styling();
    }
    table
}

/// Its lines with columns so wide.
fn fitting(mut table: Table, widths: &[usize]) -> Vec<String> {
    let last = widths.len().saturating_sub(1);
    for (at, (column, width)) in table.column_iter_mut().zip(widths).enumerate() {
        let gap = if at == last { 0 } else { layout::GAP };
        let padded = u16::try_from(*width).unwrap_or(u16::MAX).saturating_add(gap);
        column.set_padding((0, gap)).set_constraint(ColumnConstraint::Absolute(Width::Fixed(padded)));
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect()
}

/// What stands below a row, over the whole width.
fn note(column: &Column, text: Option<&Text>, look: Look) -> Vec<String> {
    let Some(text) = text.filter(|text| column.usual != Some(text.text())) else { return Vec::new() };
    let room = usize::from(look.width.unwrap_or(u16::MAX)).saturating_sub(NOTE_INDENT);
    let said = layout::cut(&format!("{}: {}", column.name.to_lowercase(), text.text), room);
    let lines = layout::wrap(&said, look.width, NOTE_INDENT);
    lines.iter().map(|line| format!("{:NOTE_INDENT$}{}", "", look.paint(line, text.tone))).collect()
}

fn cell(text: &Text, right: bool, width: usize) -> Cell {
    let cell = Cell::new(layout::cut(&text.text, width));
    let cell = if right { cell.set_alignment(CellAlignment::Right) } else { cell };
    match text.tone {
        Tone::Plain => cell,
        Tone::Good => cell.fg(Color::Green),
        Tone::Warn => cell.fg(Color::Yellow),
        Tone::Bad => cell.fg(Color::Red),
        Tone::Dim => cell.add_attribute(Attribute::Dim),
        Tone::Strong => cell.add_attribute(Attribute::Bold),
    }
}

/// What is known of one thing: a name and its value, one below the other.
pub(crate) fn facts(facts: &[(&str, String, Tone)], look: Look) -> String {
    let names = facts.iter().map(|(name, ..)| name.len()).max().unwrap_or(0);
    let indent = names + usize::from(layout::GAP);
    let line = |(name, value, tone): &(&str, String, Tone)| {
        let value: Vec<String> =
            layout::wrap(value, look.width, indent).iter().map(|line| look.paint(line, *tone)).collect();
        let name = look.paint(&format!("{name:<names$}"), Tone::Strong);
        format!("{name}  {}\n", value.join(&format!("\n{:indent$}", "")))
    };
    facts.iter().map(line).collect()
}

/// How wide and how colourful.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Look {
    /// Columns of the terminal; None where there is none.
    pub(crate) width: Option<u16>,
    /// Whether escape sequences are welcome.
    pub(crate) colour: bool,
}

impl Look {
    /// The text in the colour of its meaning.
    pub(crate) fn paint(self, text: &str, tone: Tone) -> String {
        let code = match tone {
            Tone::Plain => return text.to_owned(),
            Tone::Good => "32",
            Tone::Warn => "33",
            Tone::Bad => "31",
            Tone::Dim => "2",
            Tone::Strong => "1",
        };
        if self.colour { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    }
}

/// Where a command's result goes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Output {
    /// Tables or JSON.
    pub(crate) format: Format,
    /// Of standard output.
    pub(crate) look: Look,
    /// Of standard error.
    pub(crate) error_look: Look,
}

impl Output {
    /// As the streams and the environment say.
    pub(crate) fn detect(format: Format, when: When) -> Self {
        let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let dumb = std::env::var_os("TERM").is_some_and(|value| value == "dumb");
        let look = |terminal: bool| Look {
            width: terminal.then(terminal_width).flatten(),
            colour: match when {
                When::Auto => terminal && !no_color && !dumb,
                When::Always => true,
                When::Never => false,
            },
        };
        let (out, error) = (std::io::stdout().is_terminal(), std::io::stderr().is_terminal());
        Self { format, look: look(out), error_look: look(error) }
    }

    /// Whether programs read this.
    pub(crate) fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    /// Prints the document, or the text: never both.
    pub(crate) fn show(&self, json: Value, text: impl FnOnce(Look) -> String) -> Result<(), Failure> {
        let text = if self.is_json() { document(json).to_string() } else { text(self.look) };
        if text.is_empty() { Ok(()) } else { self.raw(format!("{text}\n").as_bytes()) }
    }

    /// Writes bytes to standard output as they are.
    pub(crate) fn raw(&self, bytes: &[u8]) -> Result<(), Failure> {
        let mut out = std::io::stdout().lock();
        out.write_all(bytes)
            .and_then(|()| out.flush())
            .map_err(|error| Failure::local("write", std::path::Path::new("standard output"), &error))
    }

    /// A remark for people, beside the result.
    pub(crate) fn note(&self, text: &str) {
        if !self.is_json() {
            drop(writeln!(std::io::stderr().lock(), "{}", self.error_look.paint(text, Tone::Dim)));
        }
    }

    /// Says why a command is waiting. With `-o json` only a terminal gets it: a program expects at most one document on each stream.
    pub(crate) fn note_wait(&self, text: &str) {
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

    /// With `-o json` each warning is a document on standard output, so that standard error has only the document of a failure.
    pub(crate) fn warn_with(&self, text: &str, document: Value) {
        self.note(text);
        // A closed standard output must not stop the command.
        drop(self.show(document, |_| String::new()));
    }
}

/// With the format's version in front.
pub(crate) fn document(json: Value) -> Value {
    let mut object = Map::new();
    object.insert("format".to_owned(), Value::from(JSON_FORMAT));
    match json {
        Value::Object(fields) => object.extend(fields),
        other @ (Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_)) => {
            object.insert("result".to_owned(), other);
        }
    }
    Value::Object(object)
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
        assert_eq!(grid().render(Look::default()), expected);
    }

    #[test]
    fn a_narrow_terminal_gets_the_columns_that_matter() {
        let text = grid().render(Look { width: Some(80), colour: false });
        assert!(!text.contains("VERSION"), "{text}");
        let narrow = grid().render(Look { width: Some(28), colour: false });
        assert_eq!(narrow, "NODE  ADDRESS         STATE\n1     127.0.0.1:7001  active\n12    127.0.0.1:7012  down");
        let narrower = grid().render(Look { width: Some(16), colour: false });
        assert_eq!(narrower, "NODE  ADDRESS\n1     127.0.0.1…\n12    127.0.0.1…");
    }

    #[test]
    fn what_explains_a_row_is_below_it_on_a_terminal_and_beside_it_in_a_pipe() {
        let mut grid = Grid::new(&[">SHARD", "STATE", "ZONE=-", "_WHY=-"]);
        grid.row(vec![4.into(), "done".into(), "-".into(), toned("node 1 is busier than 2", Tone::Dim)]);
        grid.row(vec![12.into(), "failed".into(), "-".into(), "-".into()]);
        let piped = "SHARD  STATE   WHY\n    4  done    node 1 is busier than 2\n   12  failed  -";
        assert_eq!(grid.render(Look::default()), piped, "and no column that says nothing");
        let shown = "SHARD  STATE\n    4  done\n    why: node 1 is\n    busier than 2\n   12  failed";
        assert_eq!(grid.render(Look { width: Some(24), colour: false }), shown);
    }

    #[test]
    fn a_fact_goes_on_below_itself() {
        let known =
            [("Node", "1".to_owned(), Tone::Plain), ("Disk", "15.1 GiB of 252.0 GiB free".to_owned(), Tone::Plain)];
        let text = facts(&known, Look { width: Some(28), colour: false });
        assert_eq!(text, "Node  1\nDisk  15.1 GiB of 252.0 GiB\n      free\n");
    }

    #[test]
    fn colour_appears_only_where_it_is_welcome() {
        assert!(!grid().render(Look::default()).contains('\x1b'));
        assert!(grid().render(Look { width: None, colour: true }).contains('\x1b'));
        assert_eq!(Look::default().paint("down", Tone::Bad), "down");
    }

    #[test]
    fn a_document_says_its_format() {
        assert_eq!(document(serde_json::json!({ "key": "a" })).to_string(), r#"{"format":1,"key":"a"}"#);
    }
}
