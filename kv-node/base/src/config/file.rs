//! Reads the configuration file, in TOML, YAML or JSON, into the text and line of each setting.
//!
//! Invariants: valid TOML is read as TOML under any name, as in earlier releases. Otherwise the extension decides.
//!
//! Not here: encodings and syntax (`kv_syntax`); the meaning of values (`settings`); other sources (`layers`).

use std::collections::BTreeMap;
use std::path::Path;

use kv_syntax::tree::{self, Content, Format, Node, SyntaxError};

use super::settings::{SETTINGS, Setting};

/// Minimum Jaro-Winkler similarity for a "did you mean" suggestion.
const SIMILARITY_MIN: f64 = 0.9;

/// One key of the file.
pub(super) struct FileEntry {
    pub(super) key: String,
    pub(super) line: usize,
    /// The key's setting with the value as a flag would give it, or why the entry is invalid.
    pub(super) value: Result<(&'static Setting, String), String>,
}

/// Reads the entries of a file in the order of their lines. A setting whose value is null is left out.
pub(super) fn read(file: &Path) -> Result<Vec<FileEntry>, String> {
    let bytes = std::fs::read(file).map_err(|error| format!("cannot read {}: {error}", file.display()))?;
    parse(bytes, file).map_err(|error| format!("{} {error}", file.display()))
}

fn parse(bytes: Vec<u8>, file: &Path) -> Result<Vec<FileEntry>, SyntaxError> {
    let text = tree::decode(bytes)?;
    let (root, format) = match (tree::parse(&text, Format::Toml), Format::of(file)) {
        (Ok(root), _) => (root, Format::Toml),
        (Err(_), Some(format)) => (tree::parse(&text, format)?, format),
        (Err(SyntaxError { line, message }), None) => {
            return Err(SyntaxError::new(line, format!("{message}; other formats need the extension .yaml or .json")));
        }
    };
    let mut nodes = match root.content {
        Content::Map(nodes) => nodes,
        Content::Null => Vec::new(),
        Content::Scalar(_) | Content::List(_) => {
            return Err(SyntaxError::new(root.line, "expected a mapping of settings, as in data_dir: /var/lib/kv"));
        }
    };
    nodes.sort_by_key(|(_, node)| node.line);
    let mut lines = BTreeMap::new();
    let mut entries = Vec::new();
    for (key, node) in nodes {
        let value = match (SETTINGS.iter().find(|setting| setting.key == key), lines.insert(key.clone(), node.line)) {
            (None, _) => Err(unknown_key(&key)),
            (Some(_), Some(earlier)) => Err(format!("is also set on line {earlier}: remove one of the two")),
            (Some(_), None) if matches!(node.content, Content::Null) => continue,
            (Some(setting), None) => value_text(setting, &node, format).map(|text| (setting, text)),
        };
        entries.push(FileEntry { key, line: node.line, value });
    }
    Ok(entries)
}

pub(super) fn unknown_key(key: &str) -> String {
    let with_underscores = key.replace('-', "_");
    let likeness = |setting: &&Setting| strsim::jaro_winkler(setting.key, &with_underscores);
    let nearest = SETTINGS.iter().max_by(|one, other| likeness(one).total_cmp(&likeness(other)));
    nearest.filter(|setting| likeness(setting) > SIMILARITY_MIN).map_or_else(
        || "is not a known key".to_owned(),
        |setting| format!("is not a known key; did you mean {}", setting.key),
    )
}

fn value_text(setting: &Setting, node: &Node, format: Format) -> Result<String, String> {
    let is_fraction = |text: &str| text.parse::<f64>().is_ok_and(|number| number.fract() != 0.0);
    match &node.content {
        Content::Scalar(text) if setting.value == "SIZE" && is_fraction(text) => {
            Err("is a float without a unit: write a size as in 1.5GiB".to_owned())
        }
        Content::Scalar(text) if format == Format::Yaml => yaml_text(setting, text),
        Content::Scalar(text) => Ok(text.clone()),
        Content::List(items) => {
            let items: Result<Vec<_>, _> = items.iter().map(|item| value_text(setting, item, format)).collect();
            Ok(items?.join(","))
        }
        Content::Null => Err("has an empty list item".to_owned()),
        Content::Map(_) => Err("is a table or mapping, which this setting does not take".to_owned()),
    }
}

fn yaml_text(setting: &Setting, text: &str) -> Result<String, String> {
    // YAML would make typographic quotes a part of the value, such as of the data directory's name.
    if let Some(hint) = text.chars().next().and_then(tree::typography) {
        return Err(format!("begins with {hint}"));
    }
    let text = match text.to_ascii_lowercase().as_str() {
        "yes" | "on" if setting.switch => "true",
        "no" | "off" if setting.switch => "false",
        // A block scalar ends with a line break.
        _ => text.trim_end_matches('\n'),
    };
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::super::{Config, command, load};

    fn load_file(name: &str, content: impl AsRef<[u8]>) -> Result<Config, String> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(name);
        std::fs::write(&path, content).unwrap();
        let arguments = ["kv-node", "--data-dir=/data", "--config", path.to_str().unwrap()];
        let loaded = load(&command().try_get_matches_from(arguments).unwrap(), |_| None);
        loaded.map_err(|errors| errors.to_string().replace(path.to_str().unwrap(), name))
    }

    fn utf_16(text: &str, to: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to).collect()
    }

    #[test]
    fn a_file_means_the_same_however_an_editor_saved_it() {
        let toml =
            "# Größe\nzone = 'no'\n\tbootstrap\t= true\njoin = ['a:1', 'b:2']\nweight = 0.5\nrequests_max = 0x1_0\n";
        let yaml =
            "# Größe\n---\nzone: no\nbootstrap:\tYes\njoin:\n- a:1\n- b:2\nweight: 0.5\nrequests_max: 16\nlog:\n";
        let json = "{\n\t\"zone\":\"no\",\n\t\"bootstrap\":\ttrue, \"join\": [\"a:1\", \"b:2\"], \"weight\": 0.5,\n\
                    \"requests_max\": 16, \"log\": null\n}\n";
        let plain = load_file("kv.toml", toml).unwrap();
        assert_eq!((plain.zone.as_str(), plain.bootstrap, plain.join.len(), plain.requests_max), ("no", true, 2, 16));
        let any_name = ["kv.toml", "kv", "kv.conf", "kv.yaml", "kv.json"].map(|name| (name, toml));
        for (name, text) in any_name.into_iter().chain([("kv.yaml", yaml), ("KV.YML", yaml), ("kv.json", json)]) {
            let marked = format!("\u{feff}{text}");
            for (how, saved) in [
                ("with a mark", marked.clone().into_bytes()),
                ("little endian", utf_16(&marked, u16::to_le_bytes)),
                ("big endian", utf_16(&marked, u16::to_be_bytes)),
                ("little endian without a mark", utf_16(text, u16::to_le_bytes)),
                ("big endian without a mark", utf_16(text, u16::to_be_bytes)),
                ("lines of Windows", text.replace('\n', "\r\n").into_bytes()),
                ("lines of old Macs", text.replace('\n', "\r").into_bytes()),
                ("no last line end", text.trim_end().as_bytes().to_vec()),
            ] {
                assert_eq!(load_file(name, saved).as_ref(), Ok(&plain), "{name}, {how}");
            }
        }
    }

    #[test]
    fn an_empty_file_sets_nothing() {
        let defaults = load_file("kv.toml", "").unwrap();
        for (name, text) in [("kv.yaml", ""), ("kv.yaml", "---\n# none\n...\n"), ("kv.json", "\n"), ("kv.json", "{}")] {
            assert_eq!(load_file(name, text).as_ref(), Ok(&defaults), "{text}");
        }
    }

    #[test]
    fn yaml_has_anchors_and_block_scalars_but_no_implicit_types() {
        let text = "tls_names: &names [kv]\nhttp_hosts: *names\n<<: {zone: 007}\nlog: off\nbackup_folder: |\n  /b\n";
        let toml = "tls_names = 'kv'\nhttp_hosts = 'kv'\nzone = '007'\nlog = 'off'\nbackup_folder = '/b'\n";
        assert_eq!(load_file("kv.yaml", text).unwrap(), load_file("kv.toml", toml).unwrap());
    }

    #[test]
    fn an_error_in_a_file_names_its_line() {
        for (name, text, expected) in [
            ("a.toml", &b"log = 'info'\r\n\r\ndata_dir = /data\r\n"[..], "a.toml line 3: not valid TOML"),
            ("a.toml", "log = 'info'\ndata_dir = “/data”\n".as_bytes(), "line 2: "),
            ("a.toml", "data_dir = “/data”\n".as_bytes(), "'“' (U+201C): write \" instead"),
            ("a.toml", "data_dir\u{a0}= '/data'\n".as_bytes(), "(U+00A0): write an ordinary space"),
            ("a.toml", b"# Gr\xf6\xdfe\n", "line 1: not UTF-8: save"),
            ("a.toml", b"log = 'info'\n# \xff\n", "line 2: not UTF-8: save"),
            ("a.toml", b"\xff\xfea\0b", "not UTF-16"),
            ("a.toml", b"\nzonee = 'a'", "did you mean zone (a.toml line 2)"),
            ("a.conf", b"zone: a", "need the extension .yaml"),
            ("a.yaml", b"join:\n\t- a:1", "a.yaml line 2: not valid YAML"),
            ("a.yaml", b"zone: a\n\nzone: b", "zone: is also set on line 1: remove one of the two (a.yaml line 3)"),
            ("a.yaml", b"zone: a\n---\nlog: warn", "line 3: a second YAML document"),
            ("a.yaml", b"\n- zone: a", "line 2: expected a mapping"),
            ("a.yaml", b"\nlog:\n  level: warn", "does not take (a.yaml line 2)"),
            ("a.yaml", b"\nlog_cache: lots", "is not a size as in 64MiB (a.yaml line 2)"),
            ("a.yaml", "data_dir: “/data”".as_bytes(), "write \" instead (a.yaml line 1)"),
            ("a.json", b"{\n\"zone\": \"a\"\n\"log\": \"warn\"}", "a.json line 3: not valid JSON"),
            ("a.json", b"{\"zone\": \"a\",\n\"zone\": \"b\"}", "is also set on line 1"),
            ("a.json", b"{\n\"worker_threads\": 5000}", "must be at most 1024 (a.json line 2)"),
        ] {
            let what = load_file(name, text).unwrap_err();
            assert!(what.contains(expected), "{expected:?} is not in {what}");
        }
    }
}
