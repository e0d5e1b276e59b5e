//! Parses YAML, JSON or TOML into one tree whose nodes know their lines.
//!
//! Invariants: scalars stay text, so YAML's implicit types never turn `off`, `007` or `02:30` into something else.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use granit_parser::{Event, Parser, ScalarStyle, StrInput};
use toml::de::{DeTable, DeValue};

use crate::encoding::{self, Encoding};

/// Maximum nesting of YAML collections. A valid file needs five levels.
const DEPTH_MAX: usize = 8;

/// Maximum memory for the copies that YAML aliases make. Nested aliases grow exponentially.
const ALIAS_BYTES_MAX: usize = 32 << 20;

/// The YAML key that merges other mappings into its own.
const MERGE_KEY: &str = "<<";

/// Typographic quotes and spaces that pasted text may contain, each with the replacement to suggest.
const TYPOGRAPHY: [(&[char], &str); 3] = [
    (&['“', '”', '„', '‟', '«', '»', '″'], "\""),
    (&['‘', '’', '‚', '‛', '′'], "'"),
    (&['\u{a0}', '\u{2007}', '\u{202f}', '\u{200b}', '\u{2060}', '\u{feff}'], "an ordinary space or none"),
];

/// The syntax of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// TOML.
    Toml,
    /// One YAML document without tags.
    Yaml,
    /// JSON, without comments or trailing commas.
    Json,
}

impl Format {
    /// Returns the format that a file's extension names.
    pub fn of(file: &Path) -> Option<Self> {
        match file.extension()?.to_ascii_lowercase().to_str()? {
            "toml" => Some(Self::Toml),
            "yaml" | "yml" => Some(Self::Yaml),
            "json" => Some(Self::Json),
            _ => None,
        }
    }
}

/// Why a file cannot be parsed.
#[derive(Debug, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct SyntaxError {
    /// The line, counted from 1.
    pub line: usize,
    /// The mistake and, if known, its remedy.
    pub message: String,
}

impl SyntaxError {
    /// Creates the error of a line.
    pub fn new(line: usize, message: impl Into<String>) -> Self {
        Self { line, message: message.into() }
    }
}

/// A value and its line.
#[derive(Clone, Debug)]
pub struct Node {
    /// The line, counted from 1. In a mapping, this is the line of the value's key.
    pub line: usize,
    /// The value.
    pub content: Content,
}

/// A value of any of the formats.
#[derive(Clone, Debug)]
pub enum Content {
    /// An absent value, or an empty file.
    Null,
    /// A string, number, Boolean or date.
    Scalar(String),
    /// A sequence or array.
    List(Vec<Node>),
    /// A mapping, object or table. In YAML and JSON, a key may occur twice.
    Map(Vec<(String, Node)>),
}

impl Node {
    fn memory_bytes(&self) -> usize {
        let inner = match &self.content {
            Content::Null => 0,
            Content::Scalar(text) => text.len(),
            Content::List(items) => items.iter().map(Self::memory_bytes).sum(),
            Content::Map(entries) => entries.iter().map(|(key, node)| key.len() + node.memory_bytes()).sum(),
        };
        size_of::<Self>() + inner
    }
}

/// Decodes a file, and converts its line endings to line feeds.
pub fn decode(bytes: Vec<u8>) -> Result<String, SyntaxError> {
    if Encoding::of(&bytes) == Encoding::Utf8
        && let Some(index) = bytes.split(|byte| *byte == b'\n').position(|line| str::from_utf8(line).is_err())
    {
        return Err(SyntaxError::new(index + 1, "not UTF-8: save the file as UTF-8"));
    }
    let text = encoding::text(bytes).map_err(|why| SyntaxError::new(1, why))?.replace("\r\n", "\n").replace('\r', "\n");
    // The YAML parser would take a NUL for the end of the file, and ignore the rest.
    if let Some(index) = text.lines().position(|line| line.contains('\0')) {
        return Err(SyntaxError::new(index + 1, "contains a NUL character: the file is damaged or is not text"));
    }
    Ok(text)
}

/// Parses text that [`decode`] returned.
pub fn parse(text: &str, format: Format) -> Result<Node, SyntaxError> {
    if format == Format::Yaml
        && let Some(index) = text.lines().position(has_misplaced_no_break_space)
    {
        return Err(SyntaxError::new(index + 1, "contains a no-break space (U+00A0): write an ordinary space"));
    }
    let parsed = match format {
        Format::Toml => parse_toml(text),
        Format::Yaml => YamlReader::new(text).document(),
        Format::Json => parse_json(text),
    };
    parsed.map_err(|error| {
        let line = text.lines().nth(error.line.saturating_sub(1)).unwrap_or_default();
        match line.chars().find_map(typography) {
            Some(hint) => SyntaxError::new(error.line, format!("{}; the line contains {hint}", error.message)),
            None => error,
        }
    })
}

/// Names a typographic quote or space together with its replacement; `None` for any other character.
pub fn typography(character: char) -> Option<String> {
    let (_, plain) = TYPOGRAPHY.iter().find(|(typographic, _)| typographic.contains(&character))?;
    Some(format!("{character:?} (U+{:04X}): write {plain} instead", u32::from(character)))
}

/// Text that was copied from a web page may have these spaces, which YAML would add to a key or value.
fn has_misplaced_no_break_space(line: &str) -> bool {
    line.split(['"', '\'', '#']).next().is_some_and(|unquoted| unquoted.contains('\u{a0}'))
}

/// Valid JSON is also YAML, whose parser reports the lines of values.
fn parse_json(text: &str) -> Result<Node, SyntaxError> {
    if let Err(error) = serde_json::from_str::<serde_json::Value>(text) {
        let why = error.to_string().replace(&format!(" line {}", error.line()), "");
        return Err(SyntaxError::new(error.line(), format!("not valid JSON: {why}")));
    }
    // In valid JSON a tab can only be white space, which YAML does not allow everywhere.
    YamlReader::new(&text.replace('\t', " ")).document()
}

fn parse_toml(text: &str) -> Result<Node, SyntaxError> {
    let line_ends: Vec<usize> = text.match_indices('\n').map(|(offset, _)| offset).collect();
    let line_at = |offset: usize| line_ends.partition_point(|end| *end < offset) + 1;
    let table = DeTable::parse(text).map_err(|error| {
        SyntaxError::new(
            line_at(error.span().map_or(0, |span| span.start)),
            format!("not valid TOML: {}", error.message()),
        )
    })?;
    if table.get_ref().is_empty() {
        return Ok(Node { line: 1, content: Content::Null });
    }
    Ok(toml_node(&DeValue::Table(table.into_inner()), 0, &line_at))
}

fn toml_node(value: &DeValue<'_>, offset: usize, line_at: &dyn Fn(usize) -> usize) -> Node {
    let content = match value {
        DeValue::String(text) => Content::Scalar(text.to_string()),
        DeValue::Integer(number) => {
            let decimal = i128::from_str_radix(number.as_str(), number.radix());
            Content::Scalar(decimal.map_or_else(|_| number.to_string(), |decimal| decimal.to_string()))
        }
        DeValue::Float(number) => Content::Scalar(number.to_string()),
        DeValue::Boolean(flag) => Content::Scalar(flag.to_string()),
        DeValue::Datetime(time) => Content::Scalar(time.to_string()),
        DeValue::Array(items) => {
            Content::List(items.iter().map(|item| toml_node(item.get_ref(), item.span().start, line_at)).collect())
        }
        DeValue::Table(table) => Content::Map(
            table
                .iter()
                .map(|(key, item)| (key.get_ref().to_string(), toml_node(item.get_ref(), key.span().start, line_at)))
                .collect(),
        ),
    };
    Node { line: line_at(offset), content }
}

/// Builds the tree from the YAML parser's events.
struct YamlReader<'t> {
    parser: Parser<'t, StrInput<'t>>,
    anchors: BTreeMap<usize, Node>,
    alias_bytes: usize,
}

impl<'t> YamlReader<'t> {
    fn new(text: &'t str) -> Self {
        Self { parser: Parser::new_from_str(text), anchors: BTreeMap::new(), alias_bytes: 0 }
    }

    /// Returns the only document that is not empty.
    fn document(mut self) -> Result<Node, SyntaxError> {
        let mut documents = self.children(0)?.into_iter().filter(|node| !matches!(node.content, Content::Null));
        let first = documents.next().unwrap_or(Node { line: 1, content: Content::Null });
        match documents.next() {
            Some(second) => {
                Err(SyntaxError::new(second.line, "a second YAML document: merge the two, or put each in its own file"))
            }
            None => Ok(first),
        }
    }

    /// Reads nodes up to the end of the current collection, or of the file.
    #[allow(clippy::wildcard_enum_match_arm, reason = "the other events carry no data, and the enum may grow")]
    fn children(&mut self, depth: usize) -> Result<Vec<Node>, SyntaxError> {
        let mut nodes = Vec::new();
        while let Some(next) = self.parser.next() {
            let (event, span) = next.map_err(|error| {
                SyntaxError::new(error.marker().line(), format!("not valid YAML: {}", error.info()))
            })?;
            let line = span.start.line();
            if depth > DEPTH_MAX {
                return Err(SyntaxError::new(line, "nested too deeply"));
            }
            let (anchor, content) = match event {
                Event::Scalar { tag: Some(_), .. }
                | Event::SequenceStart { tag: Some(_), .. }
                | Event::MappingStart { tag: Some(_), .. } => {
                    return Err(SyntaxError::new(
                        line,
                        "YAML tags are not supported: quote a value that begins with '!'",
                    ));
                }
                Event::Scalar { value, style, anchor_id, .. } => {
                    let is_plain = matches!(style, ScalarStyle::Plain { .. });
                    let is_null = is_plain && matches!(&*value, "" | "~" | "null" | "Null" | "NULL");
                    (anchor_id, if is_null { Content::Null } else { Content::Scalar(value.into_owned()) })
                }
                Event::SequenceStart { anchor_id, .. } => (anchor_id, Content::List(self.children(depth + 1)?)),
                Event::MappingStart { anchor_id, .. } => (anchor_id, mapping(self.children(depth + 1)?)?),
                Event::Alias { anchor_id, .. } => (0, self.alias(anchor_id, line)?),
                Event::SequenceEnd { .. } | Event::MappingEnd { .. } | Event::StreamEnd { .. } => break,
                _ => continue,
            };
            let node = Node { line, content };
            if anchor != 0 {
                self.anchors.insert(anchor, node.clone());
            }
            nodes.push(node);
        }
        Ok(nodes)
    }

    fn alias(&mut self, anchor: usize, line: usize) -> Result<Content, SyntaxError> {
        let node =
            self.anchors.get(&anchor).ok_or_else(|| SyntaxError::new(line, "the alias is inside its own anchor"))?;
        self.alias_bytes += node.memory_bytes();
        if self.alias_bytes > ALIAS_BYTES_MAX {
            return Err(SyntaxError::new(line, "the aliases expand to too much data"));
        }
        Ok(node.content.clone())
    }
}

/// Pairs keys with values, and adds the entries of merged mappings whose keys are still absent.
fn mapping(children: Vec<Node>) -> Result<Content, SyntaxError> {
    let mut entries = Vec::new();
    let mut merged = Vec::new();
    let mut children = children.into_iter();
    while let (Some(key), Some(value)) = (children.next(), children.next()) {
        let Content::Scalar(name) = key.content else {
            return Err(SyntaxError::new(key.line, "expected a name as the key"));
        };
        if name != MERGE_KEY {
            entries.push((name, Node { line: key.line, content: value.content }));
        } else if let Content::List(sources) = value.content {
            merged.extend(sources);
        } else {
            merged.push(value);
        }
    }
    let mut keys: BTreeSet<String> = entries.iter().map(|(key, _)| key.clone()).collect();
    for source in merged {
        let Content::Map(more) = source.content else {
            return Err(SyntaxError::new(source.line, "<< needs a mapping"));
        };
        entries.extend(more.into_iter().filter(|(key, _)| keys.insert(key.clone())));
    }
    Ok(Content::Map(entries))
}
