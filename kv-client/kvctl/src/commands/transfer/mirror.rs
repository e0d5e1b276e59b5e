//! `kvctl mirror`: continuously copies a keyspace to a PostgreSQL table.
//!
//! Invariants: transient errors are retried; only a signal or a permanent error ends the command.
//!
//! Not here: writing the table (`kv_mirror::postgres`).

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use clap::ValueEnum;
use kv_mirror::postgres::{
    Counts, KEY_TEXT_MAX, Mirror, MirrorEvent, Rejection, Server, TableBinding, TableError, TableName, Values, Warning,
};
use kv_view::human;
use serde_json::json;
use tokio::time::sleep;

use crate::context::Context;
use crate::context::signals;
use crate::io::duration;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::progress::Progress;
use crate::io::values;

/// Delay before a retry when the cluster or the database is unavailable.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// How many keys are named whose value went to `raw`; SQL finds the others. A key without a row is always named.
const RAW_KEYS_NAMED_MAX: u64 = 100;

/// Arguments of `mirror`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct MirrorArgs {
    /// The database, as postgres://USER@HOST/DATABASE; prefer PGPASSWORD or ~/.pgpass for the password
    #[arg(value_name = "URL")]
    target: String,
    /// TABLE or SCHEMA.TABLE; created if missing. Default: the keyspace's name
    #[arg(long, value_name = "NAME")]
    table: Option<TableName>,
    /// Type of the value column in a new table: text (default), json or bytea
    #[arg(long = "as", value_name = "TYPE", hide_possible_values = true)]
    values: Option<ColumnType>,
    /// Interval between updates of the table
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = duration::parse_timer)]
    interval: Duration,
}

/// The type of the column for values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ColumnType {
    Text,
    #[value(alias = "jsonb")]
    Json,
    #[value(alias = "bytes")]
    Bytea,
}

impl ColumnType {
    fn values(self) -> Values {
        match self {
            Self::Text => Values::Text,
            Self::Json => Values::Json,
            Self::Bytea => Values::Bytes,
        }
    }
}

/// Prints the mirror's progress, and each distinct warning once.
struct MirrorReporter<'c> {
    context: &'c Context,
    bar: Progress,
    /// Row counts of the current database connection.
    counts: Cell<Counts>,
    last_error: RefCell<Option<String>>,
    follows: Cell<bool>,
    rejections: Cell<u64>,
    /// The rejections whose key has a row.
    raw_keys: Cell<u64>,
    /// Already reported, so that reconnections do not repeat them.
    shown_warnings: RefCell<BTreeSet<String>>,
}

impl Context {
    /// Runs `mirror`.
    pub(crate) async fn mirror(&self, args: &MirrorArgs) -> Result<Exit, Failure> {
        let name = &self.global.keyspace;
        let mirror = Mirror {
            keyspace: self.here(),
            server: Server::read(&args.target, |name| std::env::var(name).ok()).map_err(|error| failed(&error))?,
            table: args.table.clone().unwrap_or_else(|| TableName::new(name)),
            values: args.values.map(ColumnType::values),
            interval: args.interval,
        };
        for warning in mirror.server.warnings() {
            self.output.warn(warning);
        }
        if mirror.keyspace.holds_redis_rows().await.unwrap_or(false) {
            self.output
                .warn("only the strings of a Redis database have rows, up to 1 MiB; `kvctl export` copies all keys");
        }
        let bar = Progress::endless(&self.output);
        let reporter = MirrorReporter {
            context: self,
            bar,
            counts: Cell::default(),
            last_error: RefCell::default(),
            follows: Cell::default(),
            rejections: Cell::default(),
            raw_keys: Cell::default(),
            shown_warnings: RefCell::default(),
        };
        let binding = TableBinding::default();
        let follow = async {
            loop {
                let Err(error) = mirror
                    .follow_bound(&binding, |event| reporter.report(event), |warning| reporter.note_warning(warning))
                    .await;
                if !error.is_transient() {
                    return Err(failed(&error));
                }
                reporter.note_error(&error);
                sleep(RETRY_BACKOFF).await;
            }
        };
        tokio::select! {
            ended = follow => ended,
            // The table holds only complete writes, and the next run resumes after them.
            _ = signals::requested(self.session) => Ok(Exit::Ok),
        }
    }
}

impl MirrorReporter<'_> {
    fn note(&self, text: &str) {
        self.context.output.note(text);
    }

    fn warn(&self, text: &str) {
        self.context.output.warn(text);
    }

    fn report(&self, event: MirrorEvent) {
        match event {
            MirrorEvent::Waits => self.warn("another process is writing the table; waiting for it to stop"),
            MirrorEvent::Anew => self.warn(&format!(
                "the changes since the last run were compacted, or undone by a recovery of the cluster, so the keyspace \
                 is copied again: {} retains changes for longer",
                format_args!(
                    "kvctl keyspace update {} --retention 1h",
                    values::show(self.context.global.keyspace.as_bytes())
                )
            )),
            MirrorEvent::Copies(counts) => {
                self.note_anomalies(counts);
                self.bar.set(counts.rows, format!("{} copied", human::entries(counts.rows)));
            }
            MirrorEvent::Reached(at, counts) => {
                self.note_anomalies(counts);
                let is_back = self.last_error.take().is_some();
                let follows = self.follows.replace(true);
                if !follows {
                    self.note(
                        "the table follows the keyspace; Ctrl-C stops the mirror, and the next run resumes from \
                     there",
                    );
                } else if is_back {
                    self.note("mirroring resumed");
                }
                let at = human::datetime(at.millis());
                self.bar.set(
                    counts.rows,
                    format!("mirrored all commits up to {at}{}", anomalies(counts, self.rejections.get())),
                );
            }
        }
    }

    fn note_anomalies(&self, counts: Counts) {
        let known = self.counts.replace(counts);
        if known.unfit == 0 && counts.unfit > 0 {
            self.warn("some values do not match the type of the value column: they are in the column raw");
        }
        if known.left_out == 0 && counts.left_out > 0 {
            self.warn(&format!("keys of more than {KEY_TEXT_MAX} bytes, or about half as many if they are not text, have no row: PostgreSQL cannot index them"));
        }
    }

    fn note_warning(&self, warning: Warning) {
        match warning {
            Warning::Connection(text) => self.warn_once(text),
            Warning::Rejected(Rejection { key, cause, .. }) if cause == kv_mirror::postgres::LONG_STRING => {
                let is_named = (self.shown_warnings.borrow().len() as u64) < RAW_KEYS_NAMED_MAX;
                self.warn_once(if is_named {
                    format!("key {} has no row: {cause}", values::show(key.as_bytes()))
                } else {
                    format!("more keys, which are not named, have no row: {cause}")
                });
            }
            Warning::Rejected(rejection) => self.note_rejection(&rejection),
        }
    }

    fn warn_once(&self, text: String) {
        if self.shown_warnings.borrow_mut().insert(text.clone()) {
            self.warn(&text);
        }
    }

    fn note_rejection(&self, rejection: &Rejection) {
        self.rejections.set(self.rejections.get() + 1);
        let earlier = self.raw_keys.replace(self.raw_keys.get() + u64::from(rejection.has_row));
        if !rejection.has_row || earlier < RAW_KEYS_NAMED_MAX {
            let key = values::show(rejection.key.as_bytes());
            let outcome = if rejection.has_row { "its value is in the column raw" } else { "it has no row" };
            // The message may quote the value.
            let cause = values::show(rejection.cause.as_bytes());
            let text = format!("PostgreSQL refused key {key}, so {outcome}: {cause}");
            let document = json!({ "warning": text, "key": rejection.key, "has_row": rejection.has_row });
            self.context.output.warn_with(&text, document);
        } else if earlier == RAW_KEYS_NAMED_MAX {
            self.warn("PostgreSQL refused more values, which are in the column raw; their keys are not named");
        }
    }

    /// Reports an outage once, regardless of the number of retries. An unfinished recovery may need an operator, so
    /// it is reported even after another error.
    fn note_error(&self, error: &TableError) {
        let text = error.to_string();
        let last = self.last_error.replace(Some(text.clone()));
        if last.is_none_or(|last| last != text && error.is_recovery_unfinished()) {
            self.warn(&format!("retrying after an error: {text}"));
        }
    }
}

fn anomalies(counts: Counts, rejections: u64) -> String {
    let part = |number: u64, what: &str| if number == 0 { String::new() } else { format!("; {number} {what}") };
    part(counts.unfit, "values in raw") + &part(counts.left_out, "keys too long") + &part(rejections, "rows refused")
}

fn failed(error: &TableError) -> Failure {
    match error {
        TableError::Cluster(error) => error.read("mirror"),
        TableError::Database(_) | TableError::Overtaken => Failure::no("DATABASE", error.to_string()),
        TableError::Refused { why, advice } => Failure::no("REFUSED", why).advise(advice),
    }
}
