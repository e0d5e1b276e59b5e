//! `kvctl put`, `get` and `del`: write, read and delete single keys.
//!
//! Invariants: values go to pipes and files byte for byte; on a terminal, anything but plain text is escaped; an
//! ordinary value never replaces a file of secrets or keys.
//!
//! Not here: conditional writes (`cas`), bulk reads and writes (`scan`, `batch`, `delete_range`).

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use kv_backup::redis_values::release_pages;
use kv_backup::undecryptable;
use kv_backup::verify_keys::KeyFiles;
use kv_client::tls::secret;
use kv_client::{Entry, TimeToLive};
use kv_proto::redis_rows::{database, is_internal};
use kv_view::{human, kubernetes};
use serde_json::{Map, Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::commands::data::delete_range::RangeArgs;
use crate::context::Context;
use crate::context::signals::Session;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::lifetime::{self, Lifetime};
use crate::io::output::{Format, Grid, Text};
use crate::io::values::{self, Encoding, ValueSource};

/// How much of a file is searched for cluster secrets and exported keys.
const KEY_FILE_HEAD_BYTES: u64 = 4096;

/// Arguments of `put`.
#[derive(Clone, Debug, clap::Args)]
#[command(override_usage = "kvctl put [OPTIONS] <KEY> <VALUE | - | --value-file FILE>")]
pub(crate) struct PutArgs {
    /// The key, in --key-encoding
    key: String,
    #[command(flatten)]
    value: ValueSource,
    #[command(flatten)]
    lifetime: Lifetime,
}

/// Arguments of `get`.
#[derive(Clone, Debug, clap::Args)]
#[command(override_usage = "kvctl get [OPTIONS] <KEY>\n       kvctl get [OPTIONS] --prefix <PREFIX>")]
pub(crate) struct GetArgs {
    /// The key, in --key-encoding
    #[arg(required_unless_present = "prefix")]
    key: Option<String>,
    /// List the keys with this prefix and their values, like scan --prefix
    #[arg(long, short, conflicts_with_all = ["key", "out"])]
    prefix: Option<String>,
    /// Write the value to this file, byte for byte; `-` for standard output
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

/// Arguments of `del`.
#[derive(Clone, Debug, clap::Args)]
#[command(
    override_usage = "kvctl del [OPTIONS] <KEY>...\n       kvctl del [OPTIONS] <--prefix P | --start A --end B | --all>"
)]
pub(crate) struct DelArgs {
    /// The keys, in --key-encoding
    #[arg(value_name = "KEY", required_unless_present_any = ["prefix", "start", "end", "all"])]
    #[arg(conflicts_with_all = ["prefix", "start", "end", "all", "dry_run"])]
    keys: Vec<String>,
    #[command(flatten)]
    range: RangeArgs,
}

/// Writes a file, which only its owner can read if it is new.
async fn write_private(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = tokio::fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path).await?;
    file.write_all(bytes).await?;
    file.flush().await
}

fn holds_keys(content: &[u8]) -> bool {
    let is_key = |line: &str| line.trim_start().starts_with(secret::PREFIX) || KeyFiles::is_export(line);
    String::from_utf8_lossy(content).lines().any(is_key)
}

/// Returns whether a file holds cluster secrets or exported keys. Pipes and devices are not read.
async fn is_key_file(path: &Path) -> std::io::Result<bool> {
    let mut head = Vec::new();
    if tokio::fs::metadata(path).await?.is_file() {
        tokio::fs::File::open(path).await?.take(KEY_FILE_HEAD_BYTES).read_to_end(&mut head).await?;
    }
    Ok(holds_keys(&head))
}

impl Context {
    /// Runs `put`.
    pub(crate) async fn put(&self, args: &PutArgs) -> Result<Exit, Failure> {
        let key = self.key(&args.key)?;
        let value = args.value.read(self.global.value_encoding).await?;
        let shown = self.show_key(&key);
        self.check_row_write(&key, Some(&value)).await.map_err(Failure::usage)?;
        self.check_lease(args.lifetime.lease).await?;
        let put = self.here().put(key.clone(), value);
        let put = match args.lifetime {
            Lifetime { until: Some(time), .. } => put.expires_at(time),
            Lifetime { ttl: Some(ttl), .. } => put.ttl(ttl),
            Lifetime { lease: Some(lease), .. } => put.lease(lease),
            Lifetime { ttl: None, until: None, lease: None } => put,
        };
        let version = self.write(&format!("put {shown}"), put).await?;
        let mut json = Map::new();
        values::put_json(&mut json, "key", &key);
        json.insert("version".into(), version.0.to_string().into());
        self.output.show(json.into(), |_| format!("{shown} written as version {}", version.0))?;
        Ok(Exit::Ok)
    }

    /// Runs `get`.
    pub(crate) async fn get(&self, args: &GetArgs) -> Result<Exit, Failure> {
        let Some(key) = &args.key else { return self.get_prefix(args.prefix.clone()).await };
        let key = self.key(key)?;
        let shown = self.show_key(&key);
        let get = self.here().get(key).consistency(self.consistency().await?);
        let found = get.with_ttl().await.map_err(|error| error.read(&format!("get {shown}")))?;
        let Some((entry, ttl)) = found else {
            return Err(Failure::no("KEY_NOT_FOUND", format!("key {shown} not found")));
        };
        self.check_short_string(&entry.key, &entry.value)?;
        let is_piped = self.global.output.unwrap_or(Format::Value) == Format::Value && !std::io::stdout().is_terminal();
        if args.out.is_some() || is_piped {
            self.check_plain_value(&entry.key, &entry.value)?;
        }
        match &args.out {
            Some(file) if file.as_os_str() == "-" => self.output.raw(&entry.value)?,
            Some(file) => self.save(file, &entry, ttl).await?,
            None => self.show_entry(&entry, ttl)?,
        }
        if self.is_stray_collection(&entry.value) {
            self.note_stray_collections();
        }
        Ok(Exit::Ok)
    }

    async fn save(&self, file: &Path, entry: &Entry, ttl: TimeToLive) -> Result<(), Failure> {
        if is_key_file(file).await.unwrap_or(false) && !holds_keys(&entry.value) {
            let why = format!("{} holds a cluster secret or exported keys, and was not replaced", file.display());
            return Err(Failure::usage(why).advise("choose another file, or delete this one first"));
        }
        write_private(file, &entry.value).await.map_err(|error| Failure::local("write", file, &error))?;
        let mut json = timed_json(entry, ttl, false);
        json.insert("file".into(), file.display().to_string().into());
        json.insert("bytes".into(), entry.value.len().into());
        let text = format!("{} in {}", human::size(entry.value.len() as u64), file.display());
        self.output.show(json.into(), |_| text)
    }

    fn show_entry(&self, entry: &Entry, ttl: TimeToLive) -> Result<(), Failure> {
        match self.global.output.unwrap_or(Format::Value) {
            Format::Json => self.output.show(timed_json(entry, ttl, true).into(), |_| String::new()),
            Format::Table => {
                let ttl = lifetime::left(ttl);
                let mut names = vec!["KEY", "VALUE~", ">VERSION", "WRITTEN"];
                let mut row = self.entry_row(entry);
                names.extend(ttl.is_some().then_some(">TTL"));
                row.extend(ttl.map(Text::from));
                let mut grid = Grid::new(&names);
                grid.row(row);
                self.output.show(Value::Null, |style| grid.render(style))
            }
            Format::Value => self.show_value(entry),
        }
    }

    fn show_value(&self, entry: &Entry) -> Result<(), Failure> {
        let encoding = self.global.value_encoding;
        if encoding != Encoding::Utf8 {
            return self.output.raw(format!("{}\n", encoding.show(&entry.value)).as_bytes());
        }
        if !std::io::stdout().is_terminal() {
            // A shell session prints many values, so separate them with newlines.
            let end: &[u8] = if self.session == Session::None { b"" } else { b"\n" };
            return self.output.raw(&[&entry.value, end].concat());
        }
        if let Some(instead) = self.redis_placeholder(&entry.value) {
            return self.output.raw(format!("{instead}\n").as_bytes());
        }
        if let Some(summary) = kubernetes::summary(&entry.value) {
            self.output.raw(format!("{summary}\n").as_bytes())?;
            self.output.note("a Kubernetes object: --value-encoding hex shows its bytes, and --out FILE saves them");
            return Ok(());
        }
        match std::str::from_utf8(&entry.value) {
            Ok(text) if values::is_harmless_text(text) => {
                self.output.raw(format!("{}\n", text.strip_suffix('\n').unwrap_or(text)).as_bytes())
            }
            Ok(_) | Err(_) => {
                self.output.raw(format!("{}\n", values::show(&entry.value)).as_bytes())?;
                self.output.note("not plain text: shown escaped; --out FILE saves it byte for byte");
                Ok(())
            }
        }
    }

    /// Formats a value for a table or a line of text. Only a terminal gets the summary of a Kubernetes object.
    pub(crate) fn display_value(&self, value: &[u8]) -> String {
        let encoding = self.global.value_encoding;
        let summary =
            kubernetes::summary(value).filter(|_| encoding == Encoding::Utf8 && std::io::stdout().is_terminal());
        summary.unwrap_or_else(|| encoding.show(value))
    }

    /// Returns the table cells of an entry: key, value, version and write time.
    fn entry_row(&self, entry: &Entry) -> Vec<Text> {
        vec![
            self.show_key(&entry.key).into(),
            self.redis_placeholder(&entry.value).unwrap_or_else(|| self.display_value(&entry.value)).into(),
            entry.version.0.into(),
            written(entry.version.0).into(),
        ]
    }

    /// Runs `del`.
    pub(crate) async fn del(&self, args: &DelArgs) -> Result<Exit, Failure> {
        if args.keys.is_empty() {
            return self.del_range(&args.range).await;
        }
        let keys = args.keys.iter().map(|key| self.key(key)).collect::<Result<Vec<_>, _>>()?;
        // Deleting an internal row that cannot be decrypted damages nothing more, and no Redis command can remove it.
        let internal: Vec<_> = keys.iter().filter(|key| is_internal(key)).cloned().collect();
        let unreadable = if internal.is_empty() {
            internal
        } else {
            undecryptable::among(&self.here(), internal).await.unwrap_or_default()
        };
        for key in keys.iter().filter(|key| !unreadable.contains(key)) {
            self.check_row_write(key, None).await.map_err(Failure::usage)?;
        }
        let is_database = database(&self.global.keyspace).is_some();
        let mut lines = Vec::new();
        let mut list = Vec::new();
        let mut absent = 0;
        for key in keys {
            let shown = self.show_key(&key);
            let is_head = is_database && !is_internal(&key);
            let former = if is_head { self.here().get(key.clone()).await.ok().flatten() } else { None };
            let deleted = self.write(&format!("delete {shown}"), self.here().delete(key.clone())).await?;
            if let Some(head) = former {
                // If this fails, as for a role that is limited to a prefix, a later sweep finds the pages.
                let _ = release_pages(&self.here(), &head).await;
            }
            let mut json = Map::new();
            values::put_json(&mut json, "key", &key);
            json.insert("existed".into(), deleted.existed.into());
            json.insert("version".into(), deleted.version.0.to_string().into());
            list.push(Value::Object(json));
            absent += usize::from(!deleted.existed);
            lines.push(if deleted.existed { format!("{shown} deleted") } else { format!("{shown} did not exist") });
        }
        let all_absent = absent == lines.len();
        self.output.show(json!({ "deleted": list }), |_| lines.join("\n"))?;
        Ok(if all_absent { Exit::No } else { Exit::Ok })
    }
}

/// Formats the wall-clock part of a version, which is its commit time.
pub(crate) fn written(version: u64) -> String {
    human::datetime(version >> 16)
}

/// Returns an entry's JSON fields, including its remaining TTL.
pub(crate) fn timed_json(entry: &Entry, ttl: TimeToLive, with_value: bool) -> Map<String, Value> {
    let mut json = entry_json(entry, with_value);
    lifetime::put_json(&mut json, ttl);
    json
}

/// Returns an entry's JSON fields, as documented in docs/reference/json.md.
pub(crate) fn entry_json(entry: &Entry, with_value: bool) -> Map<String, Value> {
    let mut json = Map::new();
    values::put_json(&mut json, "key", &entry.key);
    if with_value {
        values::put_json(&mut json, "value", &entry.value);
    }
    json.insert("version".into(), entry.version.0.to_string().into());
    json.insert("written_ms".into(), (entry.version.0 >> 16).into());
    json
}

#[cfg(test)]
mod tests {
    use kv_proto::timestamp::Timestamp;

    use super::*;

    #[test]
    fn a_version_too_large_for_a_float_is_a_string_in_json() {
        let version = Timestamp((1_700_000_000_000 << 16) + 1);
        let entry = Entry { key: "k".into(), value: vec![0xff].into(), version };
        let json = Value::Object(entry_json(&entry, true)).to_string();
        let expected = r#"{"key":"k","value_base64":"/w==","version":"111411200000000001","written_ms":1700000000000}"#;
        assert_eq!(json, expected);
        assert_eq!(written(version.0), "2023-11-14T22:13:20.000Z");
    }
}
