//! Parses YAML, JSON or TOML into one tree whose nodes know their lines.
//!
//! Invariants: scalars stay text, so YAML's implicit types never turn `off`, `007` or `02:30` into something else.
//!
//! Not here: the meaning of keys and values (`manifest`).

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use granit_parser::{Event, Parser, ScalarStyle, StrInput};
use toml::de::{DeTable, DeValue};

use super::problem::Problem;
use crate::io::lines::{self, Encoding};

/// Maximum nesting of YAML collections. A valid file needs five levels.
const DEPTH_MAX: usize = 8;

/// Maximum memory for the copies that YAML aliases make. Nested aliases grow exponentially.
const ALIAS_BYTES_MAX: usize = 32 << 20;

/// The YAML key that merges other mappings into its own.
const MERGE_KEY: &str = "<<";

/// A value and its line. In a mapping, that is the line of its key.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) line: usize,
    pub(super) content: Content,
}

#[derive(Clone, Debug)]
pub(super) enum Content {
    Null,
    Scalar(String),
    List(Vec<Node>),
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

/// Decodes and parses a file.
pub(super) fn parse(bytes: Vec<u8>, file: &Path) -> Result<Node, Problem> {
    if Encoding::of(&bytes) == Encoding::Utf8
        && let Some(index) = bytes.split(|byte| *byte == b'\n').position(|line| str::from_utf8(line).is_err())
    {
        return Err(syntax(index + 1, "not UTF-8: save the file as UTF-8"));
    }
    let text = lines::text(bytes).map_err(|why| syntax(1, why))?.replace("\r\n", "\n").replace('\r', "\n");
    // The YAML parser would take a NUL for the end of the file, and pruning would then delete the rest.
    if let Some(index) = text.lines().position(|line| line.contains('\0')) {
        return Err(syntax(index + 1, "contains a NUL character: the file is damaged or is not text"));
    }
    if let Some(index) = text.lines().position(has_misplaced_no_break_space) {
        return Err(syntax(index + 1, "contains a no-break space (U+00A0): write an ordinary space"));
    }
    if is_toml(&text, file) { parse_toml(&text) } else { YamlReader::new(&text).document() }
}

/// Text that was copied from a web page may have these spaces, which YAML would add to a key or value.
fn has_misplaced_no_break_space(line: &str) -> bool {
    line.split(['"', '\'', '#']).next().is_some_and(|unquoted| unquoted.contains('\u{a0}'))
}

fn syntax(line: usize, message: impl Into<String>) -> Problem {
    Problem::new(line, &[], message)
}

/// Decides by the extension or, without a known one, by the first line that is not a comment.
fn is_toml(text: &str, file: &Path) -> bool {
    match file.extension().unwrap_or_default().to_ascii_lowercase().to_str() {
        Some("toml") => true,
        Some("yaml" | "yml" | "json") => false,
        Some(_) | None => {
            let first = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'));
            first.is_some_and(|line| line.starts_with('[') || line.matches(['=', ':', '#']).next() == Some("="))
        }
    }
}

fn parse_toml(text: &str) -> Result<Node, Problem> {
    let line_ends: Vec<usize> = text.match_indices('\n').map(|(offset, _)| offset).collect();
    let line_at = |offset: usize| line_ends.partition_point(|end| *end < offset) + 1;
    let table = DeTable::parse(text).map_err(|error| {
        syntax(line_at(error.span().map_or(0, |span| span.start)), format!("not valid TOML: {}", error.message()))
    })?;
    if table.get_ref().is_empty() {
        return Ok(Node { line: 1, content: Content::Null });
    }
    Ok(toml_node(&DeValue::Table(table.into_inner()), 0, &line_at))
}

fn toml_node(value: &DeValue<'_>, offset: usize, line_at: &dyn Fn(usize) -> usize) -> Node {
    let content = match value {
        DeValue::String(text) => Content::Scalar(text.to_string()),
        DeValue::Integer(number) => Content::Scalar(number.to_string()),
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
    fn document(mut self) -> Result<Node, Problem> {
        let mut documents = self.children(0)?.into_iter().filter(|node| !matches!(node.content, Content::Null));
        let first = documents.next().unwrap_or(Node { line: 1, content: Content::Null });
        match documents.next() {
            Some(second) => Err(syntax(second.line, "a second YAML document: merge the two, or apply each by itself")),
            None => Ok(first),
        }
    }

    /// Reads nodes up to the end of the current collection, or of the file.
    #[allow(clippy::wildcard_enum_match_arm, reason = "the other events carry no data, and the enum may grow")]
    fn children(&mut self, depth: usize) -> Result<Vec<Node>, Problem> {
        let mut nodes = Vec::new();
        while let Some(next) = self.parser.next() {
            let (event, span) =
                next.map_err(|error| syntax(error.marker().line(), format!("not valid YAML: {}", error.info())))?;
            let line = span.start.line();
            if depth > DEPTH_MAX {
                return Err(syntax(line, "nested too deeply"));
            }
            let (anchor, content) = match event {
                Event::Scalar { tag: Some(_), .. }
                | Event::SequenceStart { tag: Some(_), .. }
                | Event::MappingStart { tag: Some(_), .. } => {
                    return Err(syntax(line, "YAML tags are not supported: quote a value that begins with '!'"));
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

    fn alias(&mut self, anchor: usize, line: usize) -> Result<Content, Problem> {
        let node = self.anchors.get(&anchor).ok_or_else(|| syntax(line, "the alias is inside its own anchor"))?;
        self.alias_bytes += node.memory_bytes();
        if self.alias_bytes > ALIAS_BYTES_MAX {
            return Err(syntax(line, "the aliases expand to too much data"));
        }
        Ok(node.content.clone())
    }
}

/// Pairs keys with values, and adds the entries of merged mappings whose keys are still absent.
fn mapping(children: Vec<Node>) -> Result<Content, Problem> {
    let mut entries = Vec::new();
    let mut merged = Vec::new();
    let mut children = children.into_iter();
    while let (Some(key), Some(value)) = (children.next(), children.next()) {
        let Content::Scalar(name) = key.content else { return Err(syntax(key.line, "expected a name as the key")) };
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
        let Content::Map(more) = source.content else { return Err(syntax(source.line, "<< needs a mapping")) };
        entries.extend(more.into_iter().filter(|(key, _)| keys.insert(key.clone())));
    }
    Ok(Content::Map(entries))
}
