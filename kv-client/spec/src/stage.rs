//! The text commands that script a fake cluster and list the requests that it received.
//!
//! Not here: the commands for the client under test (scenario).

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::keys;
use kv_proto::slot::Slot;
use serde_json::{Value, json};

use crate::fake::{Act, Fake, KEYSPACE, Sent};

/// The `began` timestamp of a scripted `yielded` error.
const BEGAN: u64 = 77;

/// Starts a fake cluster and controls it with text commands.
#[derive(Default)]
pub struct Stage {
    fake: Option<Fake>,
    /// The number of calls already reported.
    told: usize,
    /// Client ids as they appear, since they are random.
    clients: Vec<Bytes>,
}

/// The words of a command, without their quotes.
pub(crate) struct Words<'a>(Vec<&'a str>);

impl<'a> Words<'a> {
    pub(crate) fn of(line: &'a str) -> Self {
        Self(line.split_whitespace().map(|word| word.trim_matches(['"', '\''])).collect())
    }

    pub(crate) fn at(&self, place: usize) -> Result<&'a str> {
        self.0.get(place).copied().with_context(|| format!("{:?} lacks a word", self.0.join(" ")))
    }

    pub(crate) fn option(&self, name: &str) -> Option<&'a str> {
        let value = self.0.iter().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
        value.map(|value| value.trim_matches(['"', '\'']))
    }
}

pub(crate) fn node(word: &str) -> Result<u64> {
    Ok(word.strip_prefix('n').context("a node is n1, n2, ..")?.parse()?)
}

fn act(what: &str, hint: u64) -> Result<Act> {
    let shard = ShardId(10);
    let retry_after = Duration::from_millis(1);
    let fail = |error: ServiceError| Act::Explain(error.into());
    Ok(match what {
        "not_leader" => Act::NotLeader(hint),
        "no_leader" => fail(ServiceError::NoLeader { shard, retry_after }),
        "outcome_unknown" => fail(ServiceError::OutcomeUnknown { shard, retry_after }),
        "overloaded" => fail(ServiceError::Overloaded { queue: "proposals".to_owned(), retry_after }),
        "session_stale" => fail(ServiceError::SessionStale { sequence: 1 }),
        "yielded" => fail(ServiceError::Yielded { began: BEGAN }),
        "invalid" => fail(ServiceError::invalid("key", "is empty")),
        "drop_before" => Act::DropBefore,
        "drop_after" => Act::DropAfter,
        "hold" => Act::Hold,
        "hold_after" => Act::HoldAfter,
        "serve" => Act::Serve,
        other => bail!("{other:?} is nothing a node does"),
    })
}

impl Stage {
    /// Carries out one command.
    ///
    /// # Errors
    /// Fails if the command is invalid or no cluster has been started.
    pub async fn obey(&mut self, line: &str) -> Result<Value> {
        let words = Words::of(line);
        let subject = || node(words.at(1)?);
        match words.at(0)? {
            "nodes" => {
                let nodes = words.at(1)?.parse()?;
                let fake = if words.option("kind") == Some("range") {
                    Fake::ranged(nodes, &["m"])
                } else {
                    Fake::hashed(nodes, words.option("shards").unwrap_or("1").parse()?)
                };
                let endpoints = fake.addresses();
                *self = Self { fake: Some(fake), ..Self::default() };
                return Ok(json!({"endpoints": endpoints}));
            }
            "sent" => return Ok(json!({"sent": self.sent(words.at(1).unwrap_or("0").parse()?).await?})),
            "listed" => {
                let fake = self.fake()?;
                let total = fake.with(|inner| inner.routes_asked) + words.at(1)?.parse::<usize>()?;
                fake.until(|inner| inner.routes_asked >= total).await;
            }
            "reply" => {
                let act = act(words.at(2)?, words.option("hint").map_or(Ok(0), node)?)?;
                self.fake()?.script(subject()?, [act]);
            }
            "lead" => self.fake()?.lead(subject()?, subject()?),
            "swap" => self.fake()?.swap_addresses(subject()?, node(words.at(2)?)?),
            "kill" => self.fake()?.kill(subject()?),
            "hide" => self.fake()?.hide(subject()?),
            "restart" => self.fake()?.restart(subject()?),
            "reverse" => self.fake()?.with(|inner| inner.reverse = true),
            "older" => self.fake()?.with(|inner| inner.store.is_older_build = true),
            "backwards" => self.fake()?.with(|inner| inner.store.checks_backwards = true),
            "split" => self.split(words.at(1)?.parse()?, words.option("epoch") == Some("same"))?,
            other => bail!("{other:?} is no command"),
        }
        Ok(json!({}))
    }

    pub(crate) fn fake(&mut self) -> Result<&mut Fake> {
        self.fake.as_mut().context("begin with nodes")
    }

    fn split(&mut self, slot: u16, keeps_epoch: bool) -> Result<()> {
        let at = keys::encode_at(KEYSPACE, Some(Slot::new(slot).context("no such slot")?), b"");
        let fake = self.fake()?;
        let shard = fake.with(|inner| Some(inner.shards.iter().find(|shard| shard.range.contains(&at))?.id));
        let parent = shard.context("no shard holds the slot")?;
        fake.split(parent, at);
        if keeps_epoch {
            fake.with(|inner| {
                inner.shards.iter_mut().filter(|shard| shard.id == parent).for_each(|shard| shard.epoch -= 1)
            });
        }
        Ok(())
    }

    /// Waits for at least `least` new calls, and returns all calls received since the last report.
    pub(crate) async fn sent(&mut self, least: usize) -> Result<Vec<String>> {
        let told = self.told;
        let fake = self.fake()?;
        fake.until(|inner| inner.sent.len() >= told + least).await;
        let sent = fake.sent();
        self.told = sent.len();
        Ok(sent.iter().skip(told).map(|sent| self.describe(sent)).collect())
    }

    /// Formats a call, omitting fields that have their usual values.
    fn describe(&mut self, sent: &Sent) -> String {
        // A request that names no shard may go to any node.
        let mut line = match sent.shard {
            0 => format!("send {}", sent.kind),
            shard => format!("send n{} {} shard={shard} epoch={}", sent.node, sent.kind, sent.epoch),
        };
        let mut add = |word: String| write!(line, " {word}").expect("writing to text");
        if let Some((client, sequence)) = &sent.session {
            if !self.clients.contains(client) {
                self.clients.push(client.clone());
            }
            let client = self.clients.iter().position(|known| known == client).expect("just noted");
            add(format!("client={client} seq={sequence}"));
            if sent.lowest_unfinished != *sequence {
                add(format!("lowest={}", sent.lowest_unfinished));
            }
        }
        if sent.began != 0 {
            add(format!("began={}", sent.began));
        }
        if sent.onward && sent.shard != 0 {
            add("forward".to_owned());
        }
        line
    }
}
