//! The objects that a file for `kvctl apply` declares, with the line of each section, object and field. No I/O.
//!
//! Not here: syntax (`kv_syntax`); checks that depend on the cluster (`plan`, `validate`).

use std::collections::BTreeMap;
use std::path::Path;

use kv_syntax::tree::{self, Content, Format, Node};

use super::problem::Problem;
use super::schema::{FieldType, Kind, ObjectId};
use super::value::Fields;

/// The content of a file.
#[derive(Default)]
pub(crate) struct Manifest {
    /// The line of each section. Only these kinds are pruned.
    pub(super) sections: BTreeMap<Kind, usize>,
    pub(super) objects: BTreeMap<ObjectId, Declaration>,
}

/// One object in the file.
#[derive(Default)]
pub(super) struct Declaration {
    line: usize,
    field_lines: BTreeMap<&'static str, usize>,
    pub(super) fields: Fields,
}

impl Manifest {
    /// Parses as much of a file as possible, and adds its errors to `problems`.
    pub(crate) fn parse(bytes: Vec<u8>, file: &Path, problems: &mut Vec<Problem>) -> Self {
        let mut manifest = Self::default();
        match tree::decode(bytes).and_then(|text| tree::parse(&text, format_of(&text, file))) {
            Ok(root) => manifest.read_sections(&root, problems),
            Err(error) => problems.push(Problem::new(error.line, &[], error.message)),
        }
        manifest
    }

    /// Locates a problem at a field. Falls back to the object, and then to its section, if the file lacks them.
    pub(super) fn problem(&self, id: &ObjectId, field: &str, message: impl Into<String>) -> Problem {
        let (kind, name) = id;
        let object = self.objects.get(id);
        if let Some(line) = object.and_then(|object| object.field_lines.get(field)) {
            return Problem::new(*line, &[kind.section(), name, field], message);
        }
        let line = object.map(|object| object.line).or(self.sections.get(kind).copied());
        Problem::new(line.unwrap_or(1), &[kind.section(), name], message)
    }

    fn read_sections(&mut self, root: &Node, problems: &mut Vec<Problem>) {
        let expected = Kind::ALL.map(Kind::section).join(", ");
        if matches!(root.content, Content::Null) {
            problems.push(Problem::new(1, &[], format!("the file is empty: expected any of {expected}")));
        }
        for (key, section) in entries(root, &[], snake_case, problems) {
            let Some(kind) = Kind::ALL.into_iter().find(|kind| kind.section() == key) else {
                problems.push(Problem::new(section.line, &[&key], format!("unknown section: expected {expected}")));
                continue;
            };
            // A template that rendered nothing must not prune everything.
            if !matches!(section.content, Content::Null) {
                self.sections.insert(kind, section.line);
            }
            let spelling: fn(&str) -> String = if kind == Kind::Setting { snake_case } else { str::to_owned };
            for (name, node) in entries(section, &[&key], spelling, problems) {
                let object = Declaration::read(kind, &name, node, problems);
                self.objects.insert((kind, name), object);
            }
        }
    }
}

/// Decides by the extension or, without a known one, by the first line that is not a comment. JSON is read as YAML,
/// which also allows comments and trailing commas.
fn format_of(text: &str, file: &Path) -> Format {
    let first = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'));
    let looks_like_toml =
        first.is_some_and(|line| line.starts_with('[') || line.matches(['=', ':', '#']).next() == Some("="));
    if Format::of(file).map_or(looks_like_toml, |format| format == Format::Toml) { Format::Toml } else { Format::Yaml }
}

impl Declaration {
    fn read(kind: Kind, name: &str, node: &Node, problems: &mut Vec<Problem>) -> Self {
        let path = [kind.section(), name];
        let mut object = Self { line: node.line, ..Self::default() };
        problems.extend(kind.name_error(name).map(|why| Problem::new(node.line, &path, why)));
        if kind == Kind::Setting {
            match FieldType::Text.parse(node) {
                Ok(value) => object.fields = Fields([("value", value)].into()),
                Err(why) => problems.push(Problem::new(node.line, &path, why)),
            }
            return object;
        }
        for (key, field) in entries(node, &path, snake_case, problems) {
            if let Err(why) = object.read_field(kind, &key, field) {
                problems.push(Problem::new(field.line, &[kind.section(), name, &key], why));
            }
        }
        if kind == Kind::Schedule && !object.field_lines.contains_key("target") {
            problems.push(Problem::new(node.line, &path, "needs a target: a directory or s3://BUCKET/PREFIX"));
        }
        object
    }

    fn read_field(&mut self, kind: Kind, key: &str, node: &Node) -> Result<(), String> {
        let Some(&(field, field_type, _)) = kind.fields().iter().find(|(name, ..)| *name == key) else {
            let names: Vec<_> = kind.fields().iter().map(|(name, ..)| *name).collect();
            return Err(format!("unknown field: expected {}", names.join(", ")));
        };
        self.field_lines.insert(field, node.line);
        // Listings show `etcd` as a keyspace's kind.
        if field == "kind" && FieldType::Choice(&["etcd"]).parse(node).is_ok() {
            return Err("for an etcd keyspace, replace this field with `etcd: true` (TOML: `etcd = true`)".to_owned());
        }
        self.fields.0.insert(field, field_type.parse(node)?);
        Ok(())
    }
}

/// Accepts a key in the spelling of its command-line flag.
fn snake_case(key: &str) -> String {
    key.trim().replace('-', "_")
}

/// Returns a mapping's entries by the canonical spelling of their keys, and reports duplicates.
fn entries<'n>(
    node: &'n Node,
    path: &[&str],
    spelling: fn(&str) -> String,
    problems: &mut Vec<Problem>,
) -> BTreeMap<String, &'n Node> {
    let mut found = BTreeMap::new();
    match &node.content {
        Content::Null => {}
        Content::Scalar(_) | Content::List(_) => {
            let why = "expected a mapping with names as keys: `kvctl apply --help` has an example";
            problems.push(Problem::new(node.line, path, why));
        }
        Content::Map(entries) => {
            for (key, value) in entries {
                if let Some(other) = found.insert(spelling(key), value) {
                    let why = format!("is also on line {}: remove one", other.line);
                    problems.push(Problem::new(value.line, &[path, &[key.as_str()]].concat(), why));
                }
            }
        }
    }
    found
}
