//! `kvctl cas`: compare-and-set, which writes or deletes one key if its value, version or existence matches.
//!
//! Not here: conditions on several keys (kv-client's `batch`).

use std::path::PathBuf;

use kv_client::CasResult;
use kv_proto::timestamp::Timestamp;
use serde_json::{Map, Value};

use crate::commands::data::put_get_del::entry_json;
use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::lifetime::Lifetime;
use crate::io::values::{self, ValueSource};

/// Arguments of `cas`.
#[derive(Clone, Debug, clap::Args)]
#[command(
    override_usage = "kvctl cas [OPTIONS] <KEY> <--expect V | --expect-file F | --version N | --absent | --exists> \
    <--set V | --set-file F | --delete>"
)]
pub(crate) struct CasArgs {
    /// The key, in --key-encoding
    key: String,
    #[command(flatten)]
    expected: CasCondition,
    #[command(flatten)]
    change: CasWrite,
    #[command(flatten)]
    lifetime: Lifetime,
}

/// The condition that the key must meet.
#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct CasCondition {
    /// Require this value, in --value-encoding
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    expect: Option<String>,
    /// Require the value in this file
    #[arg(long, value_name = "FILE")]
    expect_file: Option<PathBuf>,
    /// Require this version
    #[arg(long)]
    version: Option<u64>,
    /// Require that the key does not exist
    #[arg(long)]
    absent: bool,
    /// Require that the key exists
    #[arg(long)]
    exists: bool,
}

/// The write to apply if the condition holds.
#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct CasWrite {
    /// Write this value, in --value-encoding; `-` reads standard input
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    set: Option<String>,
    /// Write the contents of this file
    #[arg(long, value_name = "FILE")]
    set_file: Option<PathBuf>,
    /// Delete the key
    #[arg(long, conflicts_with_all = ["ttl", "until"])]
    delete: bool,
}

impl Context {
    /// Runs `cas`.
    pub(crate) async fn cas(&self, args: &CasArgs) -> Result<Exit, Failure> {
        let encoding = self.global.value_encoding;
        let key = self.key(&args.key)?;
        let shown = self.show_key(&key);
        let condition = &args.expected;
        let change = &args.change;
        let begin = self.here().compare_and_set(key.clone());
        let expecting = if let Some(version) = condition.version {
            begin.expect_version(Timestamp(version))
        } else if condition.absent {
            begin.expect_absent()
        } else if condition.exists {
            begin.expect_exists()
        } else if let Some(value) = &condition.expect {
            begin.expect_value(encoding.decode("value", value)?)
        } else {
            let source = ValueSource { value: None, value_file: condition.expect_file.clone() };
            begin.expect_value(source.read(encoding).await?)
        };
        let write = if change.delete {
            self.check_row_write(&key, None).await.map_err(Failure::usage)?;
            expecting.delete()
        } else {
            let source = ValueSource { value: change.set.clone(), value_file: change.set_file.clone() };
            let value = source.read(encoding).await?;
            self.check_row_write(&key, Some(&value)).await.map_err(Failure::usage)?;
            expecting.set(value)
        };
        self.check_lease(args.lifetime.lease).await?;
        let write = match args.lifetime {
            Lifetime { until: Some(time), .. } => write.expires_at(time),
            Lifetime { ttl: Some(ttl), .. } => write.ttl(ttl),
            Lifetime { lease: Some(lease), .. } => write.lease(lease),
            Lifetime { ttl: None, until: None, lease: None } => write,
        };
        let mut json = Map::new();
        values::put_json(&mut json, "key", &key);
        match self.write(&format!("cas {shown}"), write).await? {
            CasResult::Applied { version } => {
                json.insert("succeeded".into(), true.into());
                json.insert("version".into(), version.0.to_string().into());
                let done = if change.delete { "deleted" } else { "written" };
                self.output.show(json.into(), |_| format!("{shown} {done} as version {}", version.0))?;
                Ok(Exit::Ok)
            }
            CasResult::Refused { current } => {
                json.insert("succeeded".into(), false.into());
                let current_json = current.as_ref().map(|entry| Value::Object(entry_json(entry, true)));
                json.insert("current".into(), current_json.unwrap_or(Value::Null));
                let now = match &current {
                    None => "it does not exist".to_owned(),
                    Some(entry) => format!("version {} holds: {}", entry.version.0, self.display_value(&entry.value)),
                };
                self.output.show(json.into(), |_| format!("refused: {shown} is not as expected: {now}"))?;
                Ok(Exit::No)
            }
        }
    }
}
