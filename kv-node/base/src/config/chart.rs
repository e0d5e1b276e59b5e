//! Generates the schema by which the Helm chart checks node settings, and fails if the chart's copy is outdated.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use super::Config;
use super::settings::{SETTINGS, Setting};

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/helm/kv/schemas/settings.yaml");
const HEADER: &str = "# Generated from the node's table of settings: WRITE_DOCS=1 cargo test -p kv-node-base chart\n";

/// Describes a setting with a type of the chart's `templates/_values.tpl`.
fn describe(setting: &Setting) -> String {
    let accepts = |text: &str| (setting.set)(&mut Config::default(), text).is_ok();
    let name = match setting.value {
        "BOOL" => "flag",
        "NUMBER" => "count",
        "FACTOR" => "factor",
        "SIZE" => "size",
        "DURATION" => "duration",
        _ if accepts("any text") || accepts("127.0.0.1:1") => "list",
        _ => "choice",
    };
    let mut description = format!("type: {name}");
    // The help names each word that a setting accepts. Splitting it also yields the empty word.
    let candidates = setting.help.split(|character: char| !character.is_ascii_lowercase());
    let words: BTreeSet<&str> = candidates.filter(|word| name != "list" && accepts(word)).collect();
    if words.is_empty() {
        assert_ne!(name, "choice", "the help of {} does not name its values", setting.key);
    } else {
        write!(description, ", words: {:?}", Vec::from_iter(words)).unwrap();
    }
    if setting.is_live() {
        description.push_str(", live: true");
    }
    description
}

#[test]
fn the_helm_chart_knows_every_setting() {
    let mut schema = HEADER.to_owned();
    for setting in SETTINGS {
        writeln!(schema, "{}: {{ {} }}", setting.key, describe(setting)).unwrap();
    }
    if std::env::var_os("WRITE_DOCS").is_some() {
        std::fs::write(PATH, &schema).unwrap();
    }
    let written = std::fs::read_to_string(PATH).unwrap();
    assert_eq!(written, schema, "the chart's schemas/settings.yaml is out of date: run this test with WRITE_DOCS=1");
}
