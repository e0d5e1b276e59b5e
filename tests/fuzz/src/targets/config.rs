//! TOML, YAML and JSON: the syntax tree, a node's settings from files and variables, and the files of `kvctl apply`.

use std::sync::LazyLock;

use clap::ArgMatches;
use kv_node::config::{self, Config};
use kv_syntax::tree::{self, Content, Format, Node};
use serde_json::Value;

use crate::support::{Seeds, temporary_file, text, texts, utf16};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "config",
    parsers: &[
        Parser { check: json, seeds: || texts(&[r#"{"a": [1, -2.5e3, true, null], "b": {"c": "\n\u00e9\/"}}"#]) },
        Parser { check: variables, seeds: variable_seeds },
        Parser {
            check: |input| file("kv.toml", input),
            seeds: || texts(&["data_dir = '/d'\nmemory_budget = 0x2000_0000 # c\n"]),
        },
        Parser { check: |input| file("kv.yaml", input), seeds: || vec![YAML.into(), utf16(YAML)] },
        Parser { check: |input| kvctl::fuzzing::is_manifest(input).then_some(()), seeds: manifest_seeds },
    ],
    words: r"<<: &a *a --- !!str |- >+ [[ ]] ''' \ud83d\ude00 EiB years ns kv_raft=debug",
};

const YAML: &str = "---\ndata_dir: &d /d\nhttp_hosts:\n  - a.test\n  - \"b.test\"\nzone: |\n  z\n";

/// The tree of a JSON document has the content that serde_json reads.
fn json(input: &[u8]) -> Option<()> {
    let text = tree::decode(input.into()).ok()?;
    let node = tree::parse(&text, Format::Json).ok()?;
    assert!(is_same(&node, &serde_json::from_str(&text).unwrap()), "{node:?}");
    Some(())
}

fn is_same(node: &Node, value: &Value) -> bool {
    match (&node.content, value) {
        (Content::Null, Value::Null) => true,
        (Content::Scalar(text), Value::String(expected)) => text == expected,
        (Content::Scalar(text), _) => text.parse::<Value>().is_ok_and(|parsed| parsed == *value),
        (Content::List(nodes), Value::Array(values)) => {
            nodes.len() == values.len() && nodes.iter().zip(values).all(|(node, value)| is_same(node, value))
        }
        // The tree keeps repeated keys and resolves merge keys.
        (Content::Map(nodes), Value::Object(values)) => values
            .iter()
            .all(|(key, value)| key == "<<" || nodes.iter().any(|(name, node)| name == key && is_same(node, value))),
        _ => false,
    }
}

fn load(variable: impl Fn(&str) -> Option<String>) -> Option<Config> {
    // Built once, because the command leaks its flags' names.
    static NO_FLAGS: LazyLock<ArgMatches> = LazyLock::new(|| config::command().get_matches_from(["kv-node"]));
    config::load(&NO_FLAGS, variable).ok()
}

fn load_file(name: &str, content: &[u8]) -> Option<Config> {
    let (_directory, path) = temporary_file(name, content);
    load(|name| (name == "KV_CONFIG").then(|| path.display().to_string()))
}

/// The output of `kv-node config` is a file with the same settings.
fn assert_reloads(config: Config) {
    assert_eq!(load_file("printed.toml", config::print(&config).as_bytes()), Some(config));
}

fn file(name: &str, input: &[u8]) -> Option<()> {
    load_file(name, input).map(assert_reloads)
}

/// Each line is `NAME=value`, without the prefix `KV_`.
fn variables(input: &[u8]) -> Option<()> {
    let mut pairs: Vec<_> = text(input)?.lines().filter_map(|line| line.split_once('=')).collect();
    pairs.retain(|(name, _)| *name != "CONFIG");
    pairs.push(("DATA_DIR", "/d"));
    let find = |wanted: &str| pairs.iter().find(|(name, _)| wanted.strip_prefix("KV_") == Some(name));
    load(|name| find(name).map(|(_, value)| value.to_string())).map(assert_reloads)
}

/// Each setting with its default.
fn variable_seeds() -> Seeds {
    let printed = config::print(&Config::default());
    let settings = printed.lines().filter(|line| !line.starts_with(['#']) && !line.starts_with("data_dir"));
    let pairs = settings.filter_map(|line| line.split_once(" = "));
    pairs.map(|(name, value)| format!("{}={}", name.to_uppercase(), value.trim_matches('"')).into()).collect()
}

fn manifest_seeds() -> Seeds {
    texts(&[
        "settings:\n  slow_request: 20ms\nkeyspaces:\n  a: &a {kind: range, retention: 1h}\n  b:\n    <<: *a\n    replicas: 3\n",
        "[roles.r]\ngrants = ['read,write:a']\n[users]\nu = {roles = ['r'], password_env = 'P'}\n",
    ])
}
