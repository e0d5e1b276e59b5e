//! `consumer`: reads changes as one of those who share them, and shows how far consumers have come.
//!
//! Invariants: a change is acknowledged once it is printed, or the command that was run for it has succeeded.
//!
//! Not here: which member reads what (kv-client, consumer).

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use clap::{Args, Subcommand};
use kv_client::{Consumer, ConsumerListing, ConsumerPart, ConsumerState, Delivery, Event, LockClaim};
use kv_view::human;
use serde_json::{Map, Value, json};

use crate::commands::data::job::{self, Job, Outcome};
use crate::commands::data::watch;
use crate::context::Context;
use crate::context::signals::JobSignals;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Grid, Look, Text, Tone, facts, toned};
use crate::io::values::{self, Encoding};

/// `consumer`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ConsumerCommand {
    /// List consumers
    #[command(visible_alias = "ls")]
    List,
    /// Show who reads which part of the keys, and what waits there
    Show {
        /// As `consumer list` shows it
        name: String,
    },
    /// Print changes of keys, or run a command for each, and go on after them the next time
    ///
    /// Several processes that read under one name share the changes: all of a key come to one of them, in order. When one of them dies, the others get what
    /// it had not finished.
    Read(ReadArgs),
    /// Have a consumer go on with what changes from now on
    Reset {
        /// As `consumer list` shows it
        name: String,
        /// Go on where a watch of the same keys had come to: it printed its position when it ended
        #[arg(long, value_name = "POSITION")]
        from: Option<String>,
    },
    /// Forget a consumer that nobody reads
    #[command(visible_alias = "rm")]
    Delete {
        /// As `consumer list` shows it
        name: String,
    },
}

/// `consumer read`.
#[derive(Clone, Debug, Args)]
#[command(override_usage = "kvctl consumer read [OPTIONS] <NAME> [-- COMMAND...]")]
pub(crate) struct ReadArgs {
    /// Any name; a new one begins with what changes from now on
    name: String,
    /// All keys that begin so, in --key-encoding; default: what the consumer follows already, or all keys of the keyspace
    #[arg(long, short)]
    prefix: Option<String>,
    /// If it is new: begin where a watch of the same keys had come to, which printed its position when it ended
    #[arg(long, value_name = "POSITION")]
    from: Option<String>,
    /// If it is new: how many processes can share the changes
    #[arg(long, default_value = "8", value_parser = clap::value_parser!(u16).range(1..=256))]
    parts: u16,
    /// End after so many changes
    #[arg(long, short = 'n', value_name = "CHANGES", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// End once nothing has changed for so long
    #[arg(long, value_name = "DURATION", value_parser = kv_proto::duration::parse)]
    idle: Option<Duration>,
    /// Who this is, for those who look; default: this machine and process
    #[arg(long, value_name = "OWNER")]
    owner: Option<String>,
    /// After so long without a sign of life others get its changes; at least 1s
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = kv_proto::duration::parse)]
    lease: Duration,
    /// What runs for each change, one after the other: KV_CHANGE is put or delete, KV_KEY the key in --key-encoding, KV_VERSION its version, and standard
    /// input the value. If it fails, this ends with its exit code, and the change comes again
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl Context {
    /// `consumer ...`.
    pub(crate) async fn consumer(&self, command: &ConsumerCommand) -> Result<Exit, Failure> {
        match command {
            ConsumerCommand::List => {
                let all = self.here().consumers().await.map_err(|error| error.read("list consumers"))?;
                let json = json!({ "consumers": all.iter().map(listing_json).collect::<Vec<_>>() });
                self.output.show(json, |look| self.consumers_table(&all).render(look))?;
            }
            ConsumerCommand::Show { name } => {
                let state = self.here().consumer(name).state().await;
                let state = state.map_err(|error| error.read(&format!("look at consumer {name}")))?;
                let state = state.ok_or_else(|| unknown(name))?;
                self.output.show(state_json(name, &state), |look| self.state_text(&state, look))?;
                if state.parts.iter().any(|part| part.is_lost) {
                    self.output.note(&format!("what a lost part missed is not known any more: {}", remedy(name)));
                }
            }
            ConsumerCommand::Read(args) => return self.consume(args).await,
            ConsumerCommand::Reset { name, from } => {
                let consumer = self.here().consumer(name);
                let consumer = if let Some(from) = from { consumer.after(watch::position(from)?) } else { consumer };
                if !self.write(&format!("reset consumer {name}"), consumer.reset()).await? {
                    return Err(unknown(name));
                }
                let begin = if from.is_some() { "after that position" } else { "with what changes from now on" };
                self.output.show(json!({ "consumer": name }), |_| format!("consumer {name} goes on {begin}"))?;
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
            // What was not asked for any more, or not done, comes the next time.
            consumer = consumer.full_at(1);
        }
        let consumer = tokio::select! {
            joined = consumer.into_future() => joined.map_err(|error| error.write(&format!("join consumer {}", args.name)))?,
            signal = signals.next() => return Ok(signal),
        };
        self.output.note("reading; Ctrl-C ends it, and whoever reads next goes on from there");
        let done = self.take_in(args, &consumer, signals).await;
        consumer.leave().await;
        done
    }

    async fn take_in(&self, args: &ReadArgs, consumer: &Consumer, signals: &mut JobSignals) -> Result<Exit, Failure> {
        let mut left = args.limit.unwrap_or(u64::MAX);
        'deliveries: while left > 0 {
            let next = tokio::select! {
                next = consumer.next() => next,
                () = tokio::time::sleep(args.idle.unwrap_or(watch::FOREVER)) => break,
                signal = signals.next() => return Ok(signal),
            };
            let delivery = next.map_err(|error| {
                let failure = error.read("read");
                if error.is_position_collected() { failure.advise(remedy(&args.name)) } else { failure }
            })?;
            let events = delivery.events();
            if args.command.is_empty() {
                self.show_changes((events, &[]), false, ("part", delivery.part().into()))?;
            }
            for event in events {
                match self.run_for(args, &delivery, event, signals).await? {
                    Outcome::Exited(Exit::Ok) => {}
                    Outcome::Exited(exit) | Outcome::Stopped(exit) => return Ok(exit),
                    Outcome::LockLost => {
                        self.output.note(
                            "the lease was not renewed in time: the command was ended, and the change comes again",
                        );
                        continue 'deliveries;
                    }
                }
            }
            left = left.saturating_sub(u64::try_from(events.len()).unwrap_or(u64::MAX));
            match delivery.acknowledge().await {
                Ok(()) => {}
                // It was taken for dead, and may go on all the same.
                Err(error) if error.service().is_some_and(|error| error.reason() == "REFUSED") => {
                    self.output.note(&error.to_string());
                }
                Err(error) => return Err(error.write("acknowledge")),
            }
        }
        Ok(Exit::Ok)
    }

    /// Runs a command, if there is one, for a change.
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
                return Err(Failure::usage(format!("key {key} holds a zero byte, which no variable can hold"))
                    .advise("--key-encoding hex passes every key"));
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

    fn state_text(&self, state: &ConsumerState, look: Look) -> String {
        let members: Vec<&str> = state.members.iter().map(|member| member.owner.as_str()).collect();
        let members = if members.is_empty() { "nobody".to_owned() } else { members.join(", ") };
        let known = [("Reads", self.show_prefix(&state.prefix), Tone::Plain), ("Members", members, Tone::Plain)];
        format!("{}\n{}", facts(&known, look), parts_table(&state.parts, human::now_ms()).render(look))
    }
}

/// What waits in each part, and for whom.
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

fn remedy(name: &str) -> String {
    format!("kvctl consumer reset {name} goes on from now; then read the keys for what it missed")
}
