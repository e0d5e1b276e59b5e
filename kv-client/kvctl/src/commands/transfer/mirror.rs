//! `mirror`: has a table in PostgreSQL follow a keyspace.
//!
//! Invariants: it ends only if somebody ends it, or if what is wrong does not pass by itself.
//!
//! Not here: what is written (kv-mirror, postgres).

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use clap::ValueEnum;
use kv_mirror::postgres::{
    Counts, KEY_TEXT_MAX, Mirror, News, Rejection, Server, TableError, TableName, Values, Warning,
};
use kv_view::human;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::context::Context;
use crate::context::signals;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::Output;
use crate::io::progress::Progress;
use crate::io::values;

/// Before another try, if the cluster or the database did not answer.
const PAUSE: Duration = Duration::from_secs(1);

/// How many keys are named whose value went to `raw`; SQL finds the others. A key without a row is always named.
const RAW_KEYS_NAMED_MAX: u64 = 100;

/// `mirror`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct MirrorArgs {
    /// The database, as postgres://USER@HOST/DATABASE; a password is better in PGPASSWORD or ~/.pgpass
    #[arg(value_name = "URL")]
    target: String,
    /// TABLE or SCHEMA.TABLE; created if there is none. Default: the keyspace's name
    #[arg(long, value_name = "NAME")]
    table: Option<TableName>,
    /// What the values are, for the column of a new table: text (default), json or bytea
    #[arg(long = "as", value_name = "TYPE", hide_possible_values = true)]
    values: Option<Column>,
    /// How often the table is brought up to date
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = kv_proto::duration::parse_timer)]
    interval: Duration,
}

/// The type of the column for values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Column {
    Text,
    #[value(alias = "jsonb")]
    Json,
    #[value(alias = "bytes")]
    Bytea,
}

impl Column {
    fn values(self) -> Values {
        match self {
            Self::Text => Values::Text,
            Self::Json => Values::Json,
            Self::Bytea => Values::Bytes,
        }
    }
}

/// Tells whoever watches; each thing that is peculiar once.
struct Teller<'c> {
    context: &'c Context,
    bar: Progress,
    /// Of the connection to the database.
    counts: Cell<Counts>,
    trouble: RefCell<Option<String>>,
    follows: Cell<bool>,
    rejections: Cell<u64>,
    /// The rejections whose key has a row.
    raw_keys: Cell<u64>,
    /// Already reported, so that reconnections do not repeat them.
    connection_warnings: RefCell<BTreeSet<String>>,
}

impl Context {
    /// `mirror`.
    pub(crate) async fn mirror(&self, args: &MirrorArgs) -> Result<Exit, Failure> {
        let name = &self.global.keyspace;
        let mirror = Mirror {
            keyspace: self.here(),
            server: Server::read(&args.target, |name| std::env::var(name).ok()).map_err(|error| failed(&error))?,
            table: args.table.clone().unwrap_or_else(|| TableName::new(name)),
            values: args.values.map(Column::values),
            interval: args.interval,
        };
        for warning in mirror.server.warnings() {
            warn(&self.output, warning);
        }
        if kv_proto::redis_rows::database(name).is_some() {
            warn(&self.output, "only the strings of a Redis database have rows; `kvctl export` copies all its types");
        }
        let bar = Progress::endless(&self.output);
        let teller = Teller {
            context: self,
            bar,
            counts: Cell::default(),
            trouble: RefCell::default(),
            follows: Cell::default(),
            rejections: Cell::default(),
            raw_keys: Cell::default(),
            connection_warnings: RefCell::default(),
        };
        let follow = async {
            loop {
                let Err(error) =
                    mirror.follow_reporting(|news| teller.tell(news), |warning| teller.note_warning(warning)).await;
                if !error.passes() {
                    return Err(failed(&error));
                }
                teller.note_trouble(&error);
                sleep(PAUSE).await;
            }
        };
        tokio::select! {
            ended = follow => ended,
            // What was written is whole, and the next one goes on after it.
            _ = signals::requested(self.session) => Ok(Exit::Ok),
        }
    }
}

impl Teller<'_> {
    fn note(&self, text: &str) {
        self.context.output.note(text);
    }

    fn warn(&self, text: &str) {
        warn(&self.context.output, text);
    }

    fn tell(&self, news: News) {
        match news {
            News::Waits => self.warn("another process writes the table; this one goes on once that has ended"),
            News::Anew => self.warn(&format!(
                "the cluster does not know any more what changed since, and everything is copied anew: {} has it know for longer",
                format_args!("kvctl keyspace update {} --retention 1h", values::show(self.context.global.keyspace.as_bytes()))
            )),
            News::Copies(counts) => {
                self.note_peculiar(counts);
                self.bar.set(counts.rows, format!("{} copied", human::entries(counts.rows)));
            }
            News::Reached(at, counts) => {
                self.note_peculiar(counts);
                let (is_back, follows) = (self.trouble.take().is_some(), self.follows.replace(true));
                if !follows {
                    self.note("the table follows the keyspace; Ctrl-C ends that, and the next mirror goes on from there");
                } else if is_back {
                    self.note("it goes on");
                }
                let at = human::moment(at.millis());
                self.bar.set(counts.rows, format!("all that was committed up to {at} is there{}", peculiar(counts, self.rejections.get())));
            }
        }
    }

    fn note_peculiar(&self, counts: Counts) {
        let known = self.counts.replace(counts);
        if known.unfit == 0 && counts.unfit > 0 {
            self.warn("some values are not what the column value holds: they are in the column raw");
        }
        if known.left_out == 0 && counts.left_out > 0 {
            self.warn(&format!("keys of more than {KEY_TEXT_MAX} bytes, or about half as many if they are not text, have no row: PostgreSQL cannot index them"));
        }
    }

    fn note_warning(&self, warning: Warning) {
        match warning {
            Warning::Connection(text) => {
                if self.connection_warnings.borrow_mut().insert(text.clone()) {
                    self.warn(&text);
                }
            }
            Warning::Rejected(rejection) => self.note_rejection(&rejection),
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
            warn_with(&self.context.output, &text, document);
        } else if earlier == RAW_KEYS_NAMED_MAX {
            self.warn("PostgreSQL refused more values, which are in the column raw; their keys are not named");
        }
    }

    /// Says it once, however often it is tried.
    fn note_trouble(&self, error: &TableError) {
        let text = error.to_string();
        if self.trouble.replace(Some(text.clone())).is_none() {
            self.warn(&format!("it is tried again and again: {text}"));
        }
    }
}

/// Reports a problem that does not end the mirror.
fn warn(output: &Output, text: &str) {
    warn_with(output, text, json!({ "warning": text }));
}

/// With `-o json` each warning is a document on standard output, so that standard error has only the document of a failure.
fn warn_with(output: &Output, text: &str, document: Value) {
    output.note(text);
    // A closed standard output must not stop the mirror.
    drop(output.show(document, |_| String::new()));
}

fn peculiar(counts: Counts, rejections: u64) -> String {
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
