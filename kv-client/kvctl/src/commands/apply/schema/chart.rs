//! Generates the schema by which the Helm chart checks its value `apply`, and fails if the chart's copy is outdated.

use std::fmt::Write as _;

use super::{FieldType, Kind};

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/helm/kv/schemas/apply.yaml");
const HEADER: &str = "# Generated from the fields of `kvctl apply`: WRITE_DOCS=1 cargo test -p kvctl chart\n";

/// Describes a field with a type of the chart's `templates/_values.tpl`.
fn describe(field: FieldType) -> String {
    let name = match field {
        FieldType::Choice(words) => return format!("type: choice, words: {words:?}"),
        FieldType::Text | FieldType::TimeOfDay | FieldType::Target => "text",
        FieldType::Names | FieldType::Zones | FieldType::Grants => "list",
        FieldType::Size | FieldType::SplitSize | FieldType::Rate => "size",
        FieldType::Flag => r#"flag, words: ["yes", "no", "on", "off"]"#,
        FieldType::Count => "count",
        FieldType::Duration => "duration",
    };
    format!("type: {name}")
}

#[test]
fn the_helm_chart_knows_every_field() {
    let mut schema = HEADER.to_owned();
    // The settings have their own schema, which the node generates.
    for kind in Kind::ALL.into_iter().filter(|kind| *kind != Kind::Setting) {
        writeln!(schema, "{}:", kind.section()).unwrap();
        for (name, field, _) in kind.fields() {
            writeln!(schema, "  {name}: {{ {} }}", describe(*field)).unwrap();
        }
    }
    if std::env::var_os("WRITE_DOCS").is_some() {
        std::fs::write(PATH, &schema).unwrap();
    }
    let written = std::fs::read_to_string(PATH).unwrap();
    assert_eq!(written, schema, "the chart's schemas/apply.yaml is out of date: run this test with WRITE_DOCS=1");
}
