//! `watch`: prints changes as they are committed.
//!
//! Invariants: a line for each change, written at once; a JSON document for each commit.
//!
//! Not here: going on after a failure (kv-client, watch).

use std::pin::pin;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::TryStreamExt as _;
use kv_client::{Entry, Event, Watch, WatchPosition};
use serde_json::{Map, Value, json};

use crate::commands::data::put_get_del::entry_json;
use crate::context::Context;
use crate::context::signals;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Tone, document as document_of};
use crate::io::values;

/// A month: longer than anybody waits at a terminal.
pub(crate) const FOREVER: Duration = Duration::from_secs(30 * 86_400);

/// `watch`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct WatchArgs {
    /// The key; without one, and without --prefix, all keys of the keyspace
    #[arg(value_name = "KEY", conflicts_with = "prefix")]
    watched: Option<String>,
    /// All keys that begin so, in --key-encoding
    #[arg(long, short)]
    prefix: Option<String>,
    /// Go on where an earlier watch of the same keys had come to: it printed its position when it ended
    #[arg(long, value_name = "POSITION")]
    from: Option<String>,
    /// End after so many changes
    #[arg(long, short = 'n', value_name = "CHANGES", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// End once nothing has changed for so long
    #[arg(long, value_name = "DURATION", value_parser = kv_proto::duration::parse)]
    idle: Option<Duration>,
    /// Leave the values out
    #[arg(long)]
    keys_only: bool,
    /// Show what each key held before as well; needs a keyspace with --retention
    #[arg(long)]
    previous: bool,
    /// Only changes of one kind: put or delete
    #[arg(long, value_name = "KIND", hide_possible_values = true)]
    only: Option<Kind>,
}

/// `--only`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Kind {
    /// What was written
    Put,
    /// What was deleted or has expired
    Delete,
}

/// As a watch prints it.
pub(crate) fn position(text: &str) -> Result<WatchPosition, Failure> {
    let position = URL_SAFE_NO_PAD.decode(text).ok().and_then(WatchPosition::from_bytes);
    position.ok_or_else(|| {
        Failure::usage("the position is damaged: copy it as the last watch printed it")
            .advise("leave --from out to begin with what changes from now on")
    })
}

/// Explains why a running watch has ended.
fn interrupted(error: &kv_client::Error) -> Failure {
    let failure = error.read("watch");
    if error.service().is_some_and(|error| error.reason() == "CLUSTER_MISMATCH") {
        return failure.advise("another cluster has replaced the watched one: start a new watch, then scan the keys");
    }
    failure
}

impl Context {
    /// `watch`.
    pub(crate) async fn watch(&self, args: &WatchArgs) -> Result<Exit, Failure> {
        let mut changes = self.watched(args)?.await.map_err(|error| error.read("watch"))?;
        if self.output.is_json() {
            // Where it begins, for whoever wants to go on from there.
            let position = URL_SAFE_NO_PAD.encode(changes.position().to_bytes());
            self.show_changes((&[], &[]), args.keys_only, ("position", position.into()))?;
        } else {
            self.output.note("watching; Ctrl-C ends it");
        }
        let mut stopped = pin!(signals::requested(self.session));
        let (mut left, mut exit) = (args.limit.unwrap_or(u64::MAX), Exit::Ok);
        while left > 0 {
            let idle = tokio::time::sleep(args.idle.unwrap_or(FOREVER));
            let next = tokio::select! {
                next = changes.try_next() => next,
                () = idle => break,
                signal = &mut stopped => {
                    exit = signal;
                    break;
                }
            };
            let Some(commit) = next.map_err(|error| interrupted(&error))? else { break };
            left = left.saturating_sub(u64::try_from(commit.events.len()).unwrap_or(u64::MAX));
            let position = URL_SAFE_NO_PAD.encode(changes.position().to_bytes());
            self.show_changes((&commit.events, &commit.previous), args.keys_only, ("position", position.into()))?;
        }
        if !self.output.is_json() {
            let position = URL_SAFE_NO_PAD.encode(changes.position().to_bytes());
            self.output.note(&format!("to go on from here, within a minute or as long as the keyspace keeps old versions: repeat the command with --from {position}"));
        }
        Ok(exit)
    }

    fn watched(&self, args: &WatchArgs) -> Result<Watch, Failure> {
        let mut watch = self.here().watch();
        if let Some(key) = &args.watched {
            watch = watch.key(self.key(key)?);
        }
        if let Some(prefix) = &args.prefix {
            watch = watch.prefix(self.key(prefix)?);
        }
        if let Some(from) = &args.from {
            watch = watch.after(position(from)?);
        }
        watch = match args.only {
            Some(Kind::Put) => watch.only_puts(),
            Some(Kind::Delete) => watch.only_deletes(),
            None => watch,
        };
        if args.previous {
            watch = watch.previous();
        }
        Ok(if args.keys_only { watch.keys_only() } else { watch })
    }

    /// Prints changes that belong together; a document also has what else is known of them.
    pub(crate) fn show_changes(
        &self,
        (events, previous): (&[Event], &[Option<Entry>]),
        keys_only: bool,
        more: (&str, Value),
    ) -> Result<(), Failure> {
        if self.output.is_json() {
            let document = |(at, event): (usize, &Event)| {
                let (mut document, change) = match event {
                    Event::Put(entry) => (entry_json(entry, !keys_only), "put"),
                    Event::Deleted { key, version } => {
                        let mut document = Map::new();
                        values::put_json(&mut document, "key", key);
                        document.insert("version".to_owned(), version.0.to_string().into());
                        (document, "delete")
                    }
                };
                document.insert("change".to_owned(), change.into());
                if let Some(before) = previous.get(at) {
                    let before = before.as_ref().map(|before| Value::Object(entry_json(before, !keys_only)));
                    document.insert("previous".to_owned(), before.unwrap_or(Value::Null));
                }
                Value::Object(document)
            };
            let changes: Vec<Value> = events.iter().enumerate().map(document).collect();
            let (name, value) = more;
            let document = document_of(json!({ "changes": changes, name: value }));
            return self.output.raw(format!("{document}\n").as_bytes());
        }
        let look = self.output.look;
        let mut text = String::new();
        for (at, event) in events.iter().enumerate() {
            let mut line = match event {
                Event::Put(entry) if keys_only => {
                    format!("{}  {}", look.paint("put", Tone::Good), self.show_key(&entry.key))
                }
                Event::Put(entry) => {
                    let value = self.global.value_encoding.show(&entry.value);
                    format!("{}  {}  {value}", look.paint("put", Tone::Good), self.show_key(&entry.key))
                }
                Event::Deleted { key, .. } => format!("{}  {}", look.paint("del", Tone::Warn), self.show_key(key)),
            };
            if let Some(Some(before)) = previous.get(at).filter(|_| !keys_only) {
                let was = format!("  (was {})", self.global.value_encoding.show(&before.value));
                line.push_str(&look.paint(&was, Tone::Dim));
            }
            text.push_str(&line);
            text.push('\n');
        }
        self.output.raw(text.as_bytes())
    }
}
