//! `kvctl consumer`: reads and manages consumer groups of the change stream. A group stores its position in the cluster
//! and divides the keys into parts, each read by one member.
//!
//! Invariants: delivery is at least once. A change is acknowledged only after it is printed or its command has
//! succeeded.
//!
//! Not here: assigning parts to members (kv-client's `consumer`).

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use clap::{Args, Subcommand};
use kv_client::{Consumer, ConsumerListing, ConsumerPart, ConsumerState, Delivery, Event, LockClaim, ServiceError};
use kv_proto::timestamp;
use kv_view::doctor::consumers::reset_command;
use kv_view::human;
use kv_view::text::shell_word;
use serde_json::{Map, Value, json};

use crate::commands::data::job::{self, Job, Outcome};
use crate::commands::data::watch;
use crate::context::Context;
use crate::context::signals::JobSignals;
use crate::io::duration;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Grid, Text, facts, toned};
use crate::io::style::{Style, Tone};
use crate::io::values::{self, Encoding};

/// Subcommands of `consumer`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ConsumerCommand {
    /// List consumer groups
    #[command(visible_alias = "ls")]
    List,
    /// Show a group's members, and the reader and lag of each part
    Show {
        /// Consumer group name, from `consumer list`
        name: String,
    },
    /// Print changes, or run a command for each, resuming from the group's saved position
    ///
    /// Processes that read under the same name share the changes. All changes to one key go to one process, in order.
    /// If a process dies, the others receive its unacknowledged changes.
    ///
    /// A change waits only for the keyspace's retention, or about a minute without retention. A group that falls
    /// further behind loses its position and must be reset. A new group sets a retention of one hour if the keyspace
    /// has never had one; `keyspace update NAME --retention DURATION` sets another period. With retention, old versions
    /// use disk space and count toward the tenant's quota, and each write takes more CPU on the nodes.
    Read(ReadArgs),
    /// Move a group's position to the present, skipping pending changes
    Reset {
        /// Consumer group name, from `consumer list`
        name: String,
        /// Move to this position instead, as printed by a watch of the same keys
        #[arg(long, value_name = "POSITION")]
        from: Option<String>,
    },
    /// Delete a group that has no active members
    #[command(visible_alias = "rm")]
    Delete {
        /// Consumer group name, from `consumer list`
        name: String,
    },
}

/// Arguments of `consumer read`.
#[derive(Clone, Debug, Args)]
#[command(override_usage = "kvctl consumer read [OPTIONS] <NAME> [-- COMMAND...]")]
pub(crate) struct ReadArgs {
    /// Consumer group name; a new group starts with the next change
    name: String,
    /// Key prefix, in --key-encoding. Default: the group's existing prefix, or the whole keyspace
    #[arg(long, short)]
    prefix: Option<String>,
    /// For a new group: start at this position, as printed by a watch of the same keys
    #[arg(long, value_name = "POSITION")]
    from: Option<String>,
    /// For a new group: the number of parts, which limits how many processes can share the changes
    #[arg(long, default_value = "8", value_parser = clap::value_parser!(u16).range(1..=256))]
    parts: u16,
    /// Exit after this many changes
    #[arg(long, short = 'n', value_name = "CHANGES", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Exit after this long without a change
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    idle: Option<Duration>,
    /// Name of this member in `consumer show`. Default: host name and process ID
    #[arg(long, value_name = "OWNER")]
    owner: Option<String>,
    /// How long this member may be unresponsive before others take over its parts; at least 1s
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration::parse)]
    lease: Duration,
    /// Command to run for each change, sequentially. It receives KV_CHANGE (put or delete), KV_KEY (in --key-encoding),
    /// KV_VERSION, and the value on standard input. If it fails, kvctl exits with its exit code and the change is
    /// redelivered
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl Context {
    /// Runs `consumer`.
    pub(crate) async fn consumer(&self, command: &ConsumerCommand) -> Result<Exit, Failure> {
        match command {
            ConsumerCommand::List => {
                let all = self.here().consumers().await.map_err(|error| error.read("list consumers"))?;
                let json = json!({ "consumers": all.iter().map(listing_json).collect::<Vec<_>>() });
                self.output.show(json, |style| self.consumers_table(&all).render(style))?;
            }
            ConsumerCommand::Show { name } => {
                let state = self.here().consumer(name).state().await;
                let state = state.map_err(|error| error.read(&format!("get consumer {name}")))?;
                let state = state.ok_or_else(|| unknown(name))?;
                self.output.show(state_json(name, &state), |style| self.state_text(&state, style))?;
                if state.parts.iter().any(|part| part.is_lost) {
                    self.output.note(&format!(
                        "a lost part missed changes that the keyspace's retention no longer covers: {}",
                        self.reset_hint(name)
                    ));
                }
            }
            ConsumerCommand::Read(args) => return self.consume(args).await,
            ConsumerCommand::Reset { name, from } => {
                let consumer = self.here().consumer(name);
                let consumer = if let Some(from) = from { consumer.after(watch::position(from)?) } else { consumer };
                let doing = format!("reset consumer {name}");
                let reset = self.writing(&doing, consumer.reset()).await;
                if !reset.map_err(|error| self.start_failure(&doing, &error))? {
                    return Err(unknown(name));
                }
                let begin = if from.is_some() { "after that position" } else { "with the next change" };
                self.output.show(json!({ "consumer": name }), |_| format!("consumer {name} continues {begin}"))?;
            }
            ConsumerCommand::Delete { name } => {
                if !self.write(&format!("delete consumer {name}"), self.here().consumer(name).delete()).await? {
                    return Err(unknown(name));
                }
                self.output.show(json!({ "consumer": name }), |_| format!("consumer {name} is deleted"))?;
            }
        }
        Ok(Exit::Ok)
    }

    async fn consume(&self, args: &ReadArgs) -> Result<Exit, Failure> {
        let mut signals = JobSignals::new(self.session);
        let done = self.consume_until_stopped(args, &mut signals).await;
        self.finish_job(signals, done).await
    }

    async fn consume_until_stopped(&self, args: &ReadArgs, signals: &mut JobSignals) -> Result<Exit, Failure> {
        let owner = args.owner.clone().unwrap_or_else(job::own_name);
        let mut consumer = self.here().consumer(&args.name).parts(args.parts).owner(owner).lease(args.lease);
        if let Some(prefix) = &args.prefix {
            consumer = consumer.prefix(self.key(prefix)?);
        }
        if let Some(from) = &args.from {
            consumer = consumer.after(watch::position(from)?);
        }
        if args.limit.is_some() || !args.command.is_empty() {
            // Take the smallest deliveries, so that changes beyond the limit or after a failure remain for the next
            // run.
            consumer = consumer.full_at(1);
        }
        let consumer = tokio::select! {
            joined = consumer.into_future() => joined.map_err(|error| self.start_failure(&format!("join consumer {}", args.name), &error))?,
            signal = signals.next() => return Ok(signal),
        };
        self.output.note("reading; press Ctrl-C to stop, and the next reader resumes from there");
        let done = self.process_deliveries(args, &consumer, signals).await;
        consumer.leave().await;
        done
    }

    /// Explains the failure of a command with `--from`. The usual hint for a compacted position names options of `watch`.
    fn start_failure(&self, doing: &str, error: &kv_client::Error) -> Failure {
        let failure = error.write(doing);
        if !error.is_position_collected() {
            return failure;
        }
        failure.advise(format!("omit --from to start with the next change. {}", self.retention_hint()))
    }

    fn reset_hint(&self, name: &str) -> String {
        let reset = match self.global.keyspace.as_str() {
            "default" => format!("kvctl consumer reset {}", shell_word(name)),
            keyspace => reset_command(keyspace, name),
        };
        format!(
            "`{reset}` continues from now; then scan the keys to recover the missed state. {}",
            self.retention_hint()
        )
    }

    fn retention_hint(&self) -> String {
        let keyspace = &self.global.keyspace;
        format!("A longer retention keeps changes for longer: `kvctl keyspace update {keyspace} --retention DURATION`")
    }

    async fn process_deliveries(
        &self,
        args: &ReadArgs,
        consumer: &Consumer,
        signals: &mut JobSignals,
    ) -> Result<Exit, Failure> {
        let mut left = args.limit.unwrap_or(u64::MAX);
        'deliveries: while left > 0 {
            let next = tokio::select! {
                next = consumer.next() => next,
                () = tokio::time::sleep(args.idle.unwrap_or_default()), if args.idle.is_some() => break,
                signal = signals.next() => return Ok(signal),
            };
            let delivery = next.map_err(|error| {
                let failure = error.read("read");
                if error.is_position_collected() { failure.advise(self.reset_hint(&args.name)) } else { failure }
            })?;
            let events = delivery.events();
            if args.command.is_empty() {
                self.show_changes(events, &[], false, ("part", delivery.part().into()))?;
            }
            for event in events {
                match self.run_for(args, &delivery, event, signals).await? {
                    Outcome::Exited(Exit::Ok) => {}
                    Outcome::Exited(exit) | Outcome::Stopped(exit) => return Ok(exit),
                    Outcome::LockLost => {
                        self.output.note(
                            "the lease was not renewed in time: the command was terminated, and the change \
                             will be redelivered",
                        );
                        continue 'deliveries;
                    }
                }
            }
            left = left.saturating_sub(u64::try_from(events.len()).unwrap_or(u64::MAX));
            match delivery.acknowledge().await {
                Ok(()) => {}
                // This member's lease had expired, but it can continue reading.
                Err(error) if matches!(error.service(), Some(ServiceError::Refused { .. })) => {
                    self.output.note(&error.to_string());
                }
                Err(error) => return Err(error.write("acknowledge")),
            }
        }
        Ok(Exit::Ok)
    }

    /// Runs the user's command for one change, if a command was given.
    async fn run_for(
        &self,
        args: &ReadArgs,
        delivery: &Delivery,
        event: &Event,
        signals: &mut JobSignals,
    ) -> Result<Outcome, Failure> {
        if args.command.is_empty() {
            return Ok(Outcome::Exited(Exit::Ok));
        }
        let key = match self.global.key_encoding {
            Encoding::Utf8 if event.key().contains(&0) => {
                let key = self.show_key(event.key());
                return Err(Failure::usage(format!(
                    "key {key} contains a zero byte, which an environment variable cannot hold"
                ))
                .advise("use --key-encoding hex, which supports every key"));
            }
            Encoding::Utf8 => OsStr::from_bytes(event.key()).to_owned(),
            Encoding::Hex | Encoding::Base64 => self.show_key(event.key()).into(),
        };
        let change = if event.value().is_some() { "put" } else { "delete" };
        let version = OsString::from(event.version().0.to_string());
        let variables =
            [("KV_CHANGE", OsStr::new(change)), ("KV_KEY", key.as_os_str()), ("KV_VERSION", version.as_os_str())];
        let input = Some(event.value().cloned().unwrap_or_default());
        let job = Job {
            command: &args.command,
            variables: &variables,
            input,
            validity: delivery.validity(),
            lease: args.lease,
        };
        job.run(signals, &self.output).await
    }

    fn show_prefix(&self, prefix: &[u8]) -> String {
        if prefix.is_empty() { "all keys".to_owned() } else { self.show_key(prefix) + "*" }
    }

    fn consumers_table(&self, all: &[ConsumerListing]) -> Grid {
        let mut grid = Grid::new(&["CONSUMER", "READS", ">PARTS"]);
        for consumer in all {
            let prefix = self.show_prefix(&consumer.prefix);
            grid.row(vec![Text::from(&consumer.name), prefix.into(), u64::from(consumer.parts).into()]);
        }
        grid
    }

    fn state_text(&self, state: &ConsumerState, style: Style) -> String {
        let members: Vec<&str> = state.members.iter().map(|member| member.owner.as_str()).collect();
        let members = if members.is_empty() { "none".to_owned() } else { members.join(", ") };
        let known = [("Reads", self.show_prefix(&state.prefix), Tone::Plain), ("Members", members, Tone::Plain)];
        format!("{}\n{}", facts(&known, style), parts_table(&state.parts, timestamp::now_ms()).render(style))
    }
}

/// Builds the table of each part's reader and the age of its oldest pending change.
fn parts_table(parts: &[ConsumerPart], now_ms: u64) -> Grid {
    let mut grid = Grid::new(&[">PART", "READER", ">WAITING"]);
    for (number, part) in (0_u64..).zip(parts) {
        let reader = part.reader.as_ref().map_or(human::NOTHING, |reader| reader.owner.as_str());
        let waiting = match part.waiting {
            _ if part.is_lost => toned("lost", Tone::Bad),
            Some(first) => human::age(now_ms, first.millis()).into(),
            None => human::NOTHING.into(),
        };
        grid.row(vec![number.into(), reader.into(), waiting]);
    }
    grid
}

fn listing_json(consumer: &ConsumerListing) -> Value {
    let mut json = Map::new();
    json.insert("name".into(), consumer.name.as_str().into());
    values::put_json(&mut json, "prefix", &consumer.prefix);
    json.insert("parts".into(), consumer.parts.into());
    json.into()
}

fn state_json(name: &str, state: &ConsumerState) -> Value {
    let member = |member: &LockClaim| json!({ "owner": member.owner, "since_ms": member.token.millis() });
    let part = |part: &ConsumerPart| {
        json!({
            "reader": part.reader.as_ref().map(|reader| &reader.owner),
            "waiting_since_ms": part.waiting.map(|first| first.millis()),
            "lost": part.is_lost,
        })
    };
    let mut json = Map::new();
    json.insert("name".into(), name.into());
    values::put_json(&mut json, "prefix", &state.prefix);
    json.insert("members".into(), state.members.iter().map(member).collect());
    json.insert("parts".into(), state.parts.iter().map(part).collect());
    json.into()
}

fn unknown(name: &str) -> Failure {
    Failure::no("NOT_FOUND", format!("there is no consumer {name}")).advise("kvctl consumer list shows the consumers")
}
