//! `kvctl watch`: prints changes to keys as they are committed.
//!
//! Invariants: output is flushed immediately, as one line per change or one JSON document per commit.
//!
//! Not here: reconnecting and resuming after a failure (kv-client's `watch`).

use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::{StreamExt as _, TryStreamExt as _};
use kv_client::{Entry, Event, ServiceError, Snapshot, Timestamp, Watch, WatchPosition};
use serde_json::{Map, Value, json};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};

use self::snapshot_pin::SnapshotPin;
use crate::commands::data::put_get_del::entry_json;
use crate::context::{Context, signals};
use crate::io::duration;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::json::document as document_of;
use crate::io::style::Tone;
use crate::io::values;

mod snapshot_pin;

/// The most listed keys that are printed with one write.
const LISTED_KEYS_PER_WRITE: usize = 256;

/// Arguments of `watch`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct WatchArgs {
    /// The key to watch. Default: the whole keyspace, unless --prefix is set
    #[arg(value_name = "KEY", conflicts_with = "prefix")]
    watched: Option<String>,
    /// Key prefix, in --key-encoding
    #[arg(long, short)]
    prefix: Option<String>,
    /// Resume from the position that an earlier watch of the same keys printed
    #[arg(long, value_name = "POSITION")]
    from: Option<String>,
    /// Start with the first change after this version or snapshot timestamp
    #[arg(long, value_name = "VERSION", conflicts_with = "from", value_parser = clap::value_parser!(u64).range(1..))]
    after_version: Option<u64>,
    /// First print the existing keys as puts, then their changes, with no gap and no duplicate
    #[arg(long, conflicts_with_all = ["from", "after_version"])]
    list: bool,
    /// Exit after this many changes; the keys that --list prints do not count
    #[arg(long, short = 'n', value_name = "CHANGES", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Exit after this long without a change
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    idle: Option<Duration>,
    /// Omit values
    #[arg(long)]
    keys_only: bool,
    /// Also show each key's previous value; needs a keyspace with --retention
    #[arg(long)]
    previous: bool,
    /// Only changes of one kind: put or delete
    #[arg(long, value_name = "KIND", hide_possible_values = true)]
    only: Option<ChangeKind>,
}

/// The values of `--only`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum ChangeKind {
    /// Writes
    Put,
    /// Deletions and expirations
    Delete,
}

/// Parses a position that a watch printed.
pub(crate) fn position(text: &str) -> Result<WatchPosition, Failure> {
    let position = URL_SAFE_NO_PAD.decode(text).ok().and_then(WatchPosition::from_bytes);
    position.ok_or_else(|| {
        Failure::usage("the position is invalid: copy it exactly as the last watch printed it")
            .advise("omit --from to start with the next change")
    })
}

/// Explains why a running watch has ended.
fn interrupted(error: &kv_client::Error) -> Failure {
    let failure = error.read("watch");
    if matches!(error.service(), Some(ServiceError::ClusterMismatch { .. })) {
        return failure.advise("another cluster has replaced the watched one: start a new watch, then scan the keys");
    }
    failure
}

impl Context {
    /// Runs `watch`.
    pub(crate) async fn watch(&self, args: &WatchArgs) -> Result<Exit, Failure> {
        let mut watch = self.watched(args)?;
        let mut pinned = if args.list { Some(self.unless_stopped(self.list_watched(args)).await?) } else { None };
        if let Some(pinned) = &pinned {
            watch = watch.after_version(pinned.snapshot().timestamp());
        }
        let mut changes = watch.await.map_err(|error| error.read("watch"))?;
        if self.output.is_json() {
            // Print the starting position, so that a script can resume from it.
            let position = URL_SAFE_NO_PAD.encode(changes.position().to_bytes());
            self.show_changes(&[], &[], args.keys_only, ("position", position.into()))?;
        } else {
            self.output.note("watching; press Ctrl-C to stop");
        }
        let mut stopped = pin!(signals::requested(self.session));
        let mut left = args.limit.unwrap_or(u64::MAX);
        let mut exit = Exit::Ok;
        let idle_timeout = args.idle.unwrap_or_default();
        let mut idle = pin!(sleep(idle_timeout));
        while left > 0 {
            let renewal = sleep_until(pinned.as_ref().map_or_else(Instant::now, SnapshotPin::next_renewal));
            let next = tokio::select! {
                next = changes.try_next() => next,
                () = renewal, if pinned.is_some() => {
                    pinned = pinned.filter(|pinned| pinned.is_needed_at(&changes.position()));
                    if let Some(pinned) = &mut pinned {
                        let started = Instant::now();
                        pinned.renew().await;
                        // No change was read meanwhile, so that time was not idle.
                        let deadline = idle.deadline() + started.elapsed();
                        idle.as_mut().reset(deadline);
                    }
                    continue;
                }
                () = &mut idle, if args.idle.is_some() => break,
                signal = &mut stopped => {
                    exit = signal;
                    break;
                }
            };
            let Some(commit) = next.map_err(|error| interrupted(&error))? else { break };
            let shown = commit.events.iter().filter(|event| !self.is_hidden_change(event)).count();
            left = left.saturating_sub(u64::try_from(shown).unwrap_or(u64::MAX));
            let position = URL_SAFE_NO_PAD.encode(changes.position().to_bytes());
            self.show_changes(&commit.events, &commit.previous, args.keys_only, ("position", position.into()))?;
            idle.set(sleep(idle_timeout));
        }
        if !self.output.is_json() {
            let position = URL_SAFE_NO_PAD.encode(changes.position().to_bytes());
            self.output.note(&format!(
                "to resume within a minute or the keyspace's retention period, repeat the command with --from \
             {position}"
            ));
        }
        Ok(exit)
    }

    fn is_hidden_change(&self, event: &Event) -> bool {
        self.is_hidden_row(event.key(), kv_proto::redis_rows::database(&self.global.keyspace).is_some())
    }

    /// Prints the watched keys as of a new snapshot, and returns its pin.
    async fn list_watched(&self, args: &WatchArgs) -> Result<SnapshotPin, Failure> {
        let mut pinned = SnapshotPin::take(self.here()).await.map_err(|error| error.read("list the keys"))?;
        let snapshot = pinned.snapshot().clone();
        tokio::select! {
            listed = self.list_snapshot(&snapshot, args) => listed?,
            never = pinned.keep_renewing() => match never {},
        }
        Ok(pinned)
    }

    async fn list_snapshot(&self, snapshot: &Snapshot, args: &WatchArgs) -> Result<(), Failure> {
        let failed = |error: kv_client::Error| error.read("list the keys");
        if let Some(key) = &args.watched {
            let entry = snapshot.get(self.key(key)?).await.map_err(failed)?;
            return self.show_listed(Vec::from_iter(entry), args.keys_only).await;
        }
        let scan = snapshot.scan().prefix(self.key(args.prefix.as_deref().unwrap_or_default())?);
        let entries = if args.keys_only { scan.keys_only().stream() } else { scan.stream() };
        let mut chunks = entries.ready_chunks(LISTED_KEYS_PER_WRITE);
        while let Some(chunk) = chunks.next().await {
            let entries = chunk.into_iter().collect::<Result<_, _>>().map_err(failed)?;
            self.show_listed(entries, args.keys_only).await?;
        }
        Ok(())
    }

    /// Writes on another thread, so that a slow reader of the output does not delay the snapshot's renewal.
    async fn show_listed(&self, entries: Vec<Entry>, keys_only: bool) -> Result<(), Failure> {
        // A watch cannot resume within the listing, so these documents have no position.
        let format = |entry| self.format_changes(&[Event::Put(entry)], &[], keys_only, ("position", Value::Null));
        let text: String = entries.into_iter().map(format).collect();
        let output = self.output;
        let written = spawn_blocking(move || output.raw(text.as_bytes())).await;
        written.map_err(|error| Failure::local("write", Path::new("standard output"), &error.into()))?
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
        if let Some(version) = args.after_version {
            watch = watch.after_version(Timestamp(version));
        }
        watch = match args.only {
            Some(ChangeKind::Put) => watch.only_puts(),
            Some(ChangeKind::Delete) => watch.only_deletes(),
            None => watch,
        };
        if args.previous {
            watch = watch.previous();
        }
        Ok(if args.keys_only { watch.keys_only() } else { watch })
    }

    /// Prints a group of changes. `more` is an additional field for the JSON document.
    pub(crate) fn show_changes(
        &self,
        events: &[Event],
        previous: &[Option<Entry>],
        keys_only: bool,
        more: (&str, Value),
    ) -> Result<(), Failure> {
        self.output.raw(self.format_changes(events, previous, keys_only, more).as_bytes())
    }

    fn format_changes(
        &self,
        events: &[Event],
        previous: &[Option<Entry>],
        keys_only: bool,
        more: (&str, Value),
    ) -> String {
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
            return format!("{document}\n");
        }
        let style = self.output.style;
        let mut text = String::new();
        for (at, event) in events.iter().enumerate().filter(|(_, event)| !self.is_hidden_change(event)) {
            let mut line = match event {
                Event::Put(entry) if keys_only => {
                    format!("{}  {}", style.paint("put", Tone::Good), self.show_key(&entry.key))
                }
                Event::Put(entry) => {
                    let value =
                        self.redis_placeholder(&entry.value).unwrap_or_else(|| self.display_value(&entry.value));
                    format!("{}  {}  {value}", style.paint("put", Tone::Good), self.show_key(&entry.key))
                }
                Event::Deleted { key, .. } => format!("{}  {}", style.paint("del", Tone::Warn), self.show_key(key)),
            };
            if let Some(Some(before)) = previous.get(at).filter(|_| !keys_only) {
                let was = format!("  (was {})", self.display_value(&before.value));
                line.push_str(&style.paint(&was, Tone::Dim));
            }
            text.push_str(&line);
            text.push('\n');
        }
        text
    }
}
