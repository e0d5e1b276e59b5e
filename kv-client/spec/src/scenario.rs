//! Runs conformance scenarios: a client sends requests to scripted fake nodes, and the calls that they receive are
//! compared with the scenario's expected output.
//!
//! - `connect [nN]` creates the client, with one node or all nodes as endpoints.
//! - `put KEY VALUE`, `get KEY`, `add KEY` (a transactional increment) and `scan` send a request, and print its calls
//!   and its result. `timeout=MS` sets the timeout, and `calls=no` prints only the result.
//! - `increment KEY DELTA`, `delete_range PREFIX [dry_run=yes]`, `count PREFIX` and `scan reverse=yes` do the same.
//!   `scan` and `count` take `pattern=GLOB` and `user_keys_only=yes`, and `scan` takes `limit=N`.
//! - `page [cursor=TEXT]` takes the options of `scan`, and prints one page with its cursor.
//! - `take KEY AMOUNT [read=KEY [change=yes]] [require=KEY]` runs a transaction that subtracts from a counter, with a
//!   minimum of 0. It may read a key, which the client changes during the first run, and require that another exists.
//! - `transfer ID FROM TO AMOUNT [min=N] [max=N]` sends a batch that creates the key ID, and has two adds. `min` bounds
//!   FROM, and `max` bounds TO.
//! - `start put KEY VALUE` waits only until the call arrives, and `finish` waits for its result.
//! - `applied` prints the number of applied writes, and `seen` the `seen_timestamp` of the last call.
//!
//! Not here: the commands for nodes (stage).

use std::error::Error;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use goldenscript::{Command, Context};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::driver::{Answer, Driver, Pending};
use crate::stage::{Stage, Words, node};

/// The directory of the project's scenarios.
pub const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios");

/// A timeout that only a hung request reaches.
const HANG_TIMEOUT_MS: u64 = kv_tier::HANG_TIMEOUT.as_secs() * 1000;

/// How many times longer a `timeout=MS` is in the gate, where a busy client may need over a second to send a request.
const GATE_SLOWDOWN: u64 = 4;

/// How often to reconnect when a busy machine delays some of the client's connections.
const CONNECTS_MAX: usize = 10;

/// The default limit of a scan, which no scenario reaches.
const SCAN_LIMIT: u32 = 1_000_000;

/// Runs one scenario, or all in a directory, and prints each result.
///
/// # Errors
/// Fails if a scenario's output differs from its script, or the driver does not exit.
pub fn play_all(scenarios: &Path, program: &[String]) -> Result<()> {
    let mut files = vec![scenarios.to_owned()];
    if scenarios.is_dir() {
        files = scenarios.read_dir()?.map(|entry| Ok(entry?.path())).collect::<Result<_>>()?;
        files.sort();
    }
    ensure!(!files.is_empty(), "{} holds no scenario", scenarios.display());
    let runtime = Runtime::new()?;
    let driver = runtime.block_on(async { Driver::start(program) })?;
    let mut failed = 0;
    for file in &files {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let script = std::fs::read_to_string(file).with_context(|| format!("reading {}", file.display()))?;
        let mut player =
            Player { runtime: &runtime, driver: &driver, name: &name, stage: Stage::default(), started: None };
        let played = goldenscript::generate(&mut player, &script).with_context(|| format!("playing {name}"))?;
        runtime.block_on(driver.ask("close", json!({"client": name}))).context("closing the client")?;
        if played == script {
            println!("ok     {name}");
        } else {
            failed += 1;
            println!("FAILED {name}\n{}", difference(&script, &played));
        }
    }
    runtime.block_on(driver.finish())?;
    ensure!(failed == 0, "{failed} of {} scenarios went otherwise", files.len());
    Ok(())
}

/// Describes the first paragraph that differs.
fn difference(script: &str, played: &str) -> String {
    let pair = script.split("\n\n").zip(played.split("\n\n")).find(|(expected, found)| expected != found);
    let (expected, found) = pair.unwrap_or((script, played));
    format!("== the script says\n{expected}\n== but it went\n{found}\n")
}

struct Player<'a> {
    runtime: &'a Runtime,
    driver: &'a Driver,
    /// The name of the scenario and of its client.
    name: &'a str,
    stage: Stage,
    started: Option<Pending>,
}

impl goldenscript::Runner for Player<'_> {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        Ok(self.runtime.block_on(self.obey(&line(command)))?)
    }
}

fn line(command: &Command) -> String {
    [command.name.clone()].into_iter().chain(command.args.iter().map(ToString::to_string)).collect::<Vec<_>>().join(" ")
}

fn text(value: &Value, pointer: &str) -> Option<String> {
    Some(value.pointer(pointer)?.as_str()?.to_owned())
}

/// Formats fields of a result as `name=JSON`.
fn listed(result: &Value, names: &[&str]) -> String {
    let field = |name: &&str| format!("{name}={}", result.get(*name).unwrap_or(&Value::Null));
    names.iter().map(field).collect::<Vec<_>>().join(" ")
}

fn keys(result: &Value) -> String {
    let entries = result.get("entries").and_then(Value::as_array).into_iter().flatten();
    format!("keys {}", entries.filter_map(|entry| text(entry, "/key")).collect::<Vec<_>>().join(" "))
}

fn result(answer: Answer<String>) -> String {
    answer.unwrap_or_else(|failure| format!("error {} {}", failure.outcome, failure.reason))
}

impl Player<'_> {
    async fn obey(&mut self, line: &str) -> Result<String> {
        let words = Words::of(line);
        Ok(match words.at(0)? {
            "connect" => {
                self.connect(words.at(1).ok().map(node).transpose()?).await?;
                String::new()
            }
            "put" | "get" | "add" | "take" | "scan" | "page" | "increment" | "transfer" | "delete_range" | "count" => {
                let result = result(self.request(&words).await?);
                let mut lines = self.stage.sent(0).await?;
                // How often a node is polled until another one is found alive again depends on time.
                lines.dedup();
                lines.retain(|_| words.option("calls") != Some("no"));
                lines.push(result);
                lines.join("\n")
            }
            "start" => {
                let fields = json!({"client": self.name, "key": words.at(2)?, "value": words.at(3)?});
                self.started = Some(self.driver.send(words.at(1)?, fields).await);
                self.stage.sent(1).await?.join("\n")
            }
            "finish" => {
                let answer = self.started.take().context("nothing was started")?.answer().await;
                self.stage.sent(0).await?;
                result(answer.map(|_| "written".to_owned()))
            }
            "applied" => format!("{} applied", self.stage.fake()?.with(|inner| inner.store.applied)),
            "seen" => format!("seen {}", self.stage.fake()?.sent().last().context("nothing was sent")?.seen),
            _ => self.stage.obey(line).await.map(|_| String::new())?,
        })
    }

    /// Scripts show a client that is connected to all of its endpoints, and whose attempts do not run out of time.
    ///
    /// A client waits only briefly for the other endpoints once one has answered, and then sends its calls around those
    /// that are late. One that a busy machine has left so is replaced before it has made any request.
    async fn connect(&mut self, only: Option<u64>) -> Result<()> {
        let fake = self.stage.fake()?;
        let endpoints = only.map_or(fake.addresses(), |only| vec![fake.address(only)]);
        let fields = json!({
            "client": self.name,
            "endpoints": endpoints,
            "timeout_ms": HANG_TIMEOUT_MS,
            "connect_timeout_ms": HANG_TIMEOUT_MS,
            "attempt_timeout_ms": HANG_TIMEOUT_MS,
        });
        for _ in 0..CONNECTS_MAX {
            fake.with(|inner| inner.met.clear());
            self.driver.ask("connect", fields.clone()).await?;
            if fake.with(|inner| inner.met.len()) == endpoints.len() {
                return Ok(());
            }
            self.driver.ask("close", json!({"client": self.name})).await?;
        }
        bail!("the client does not ask all of its endpoints when it connects")
    }

    async fn request(&self, words: &Words<'_>) -> Result<Answer<String>> {
        let given: Option<u64> = words.option("timeout").map(str::parse).transpose()?;
        let timeout = given.map_or(HANG_TIMEOUT_MS, |ms| ms * kv_tier::choose(GATE_SLOWDOWN, 1));
        let client = self.name;
        let key = words.at(1);
        let pattern = words.option("pattern").unwrap_or_default();
        let reverse = words.option("reverse").is_some();
        let user_keys_only = words.option("user_keys_only").is_some();
        let limit: u32 = words.option("limit").map_or(Ok(SCAN_LIMIT), str::parse)?;
        Ok(match words.at(0)? {
            "put" => {
                let fields = json!({"client": client, "timeout_ms": timeout, "key": key?, "value": words.at(2)?});
                self.driver.ask("put", fields).await.map(|_| "written".to_owned())
            }
            "get" => {
                let found = self.driver.ask("get", json!({"client": client, "timeout_ms": timeout, "key": key?})).await;
                found.map(|found| {
                    text(&found, "/entry/value").map_or("absent".to_owned(), |value| format!("value {value}"))
                })
            }
            "scan" => {
                let fields = json!({
                    "client": client,
                    "page_size": 2,
                    "reverse": reverse,
                    "pattern": pattern,
                    "limit": limit,
                    "user_keys_only": user_keys_only,
                });
                self.driver.ask("scan", fields).await.map(|found| keys(&found))
            }
            "page" => {
                let fields = json!({
                    "client": client,
                    "cursor": words.option("cursor").unwrap_or_default(),
                    "reverse": reverse,
                    "pattern": pattern,
                    "limit": limit,
                    "user_keys_only": user_keys_only,
                });
                let page = self.driver.ask("scan_page", fields).await;
                page.map(|page| format!("{} {}", keys(&page), listed(&page, &["cursor"])))
            }
            "increment" => {
                let delta = words.at(2)?;
                let fields = json!({"client": client, "timeout_ms": timeout, "key": key?, "delta": delta});
                let result = self.driver.ask("increment", fields).await;
                result.map(|result| format!("value {}", text(&result, "/value").unwrap_or_default()))
            }
            "delete_range" => {
                let dry_run = words.option("dry_run").is_some();
                let fields = json!({"client": client, "timeout_ms": timeout, "prefix": key?, "dry_run": dry_run});
                let result = self.driver.ask("delete_range", fields).await;
                result.map(|result| listed(&result, &["deleted", "atomic", "version"]))
            }
            "count" => {
                let fields =
                    json!({"client": client, "prefix": key?, "pattern": pattern, "user_keys_only": user_keys_only});
                self.driver.ask("count", fields).await.map(|result| listed(&result, &["count"]))
            }
            "transfer" => self.transfer(words).await?,
            "add" => self.add(key?).await,
            "take" => self.take(key?, words.at(2)?, words).await,
            other => bail!("{other:?} is no request"),
        })
    }

    async fn transfer(&self, words: &Words<'_>) -> Result<Answer<String>> {
        let id = words.at(1)?;
        let amount = words.at(4)?;
        let fields = json!({
            "client": self.name,
            "conditions": [{"key": id, "exists": false}],
            "operations": [
                {"key": id, "value": amount},
                {"key": words.at(2)?, "delta": format!("-{amount}"), "min": words.option("min")},
                {"key": words.at(3)?, "delta": amount, "max": words.option("max")},
            ],
        });
        Ok(self.driver.ask("batch", fields).await.map(|result| match text(&result, "/message") {
            Some(message) => format!("{}\n{message}", listed(&result, &["key", "operation", "current"])),
            None if result.get("values").is_some() => listed(&result, &["values"]),
            None => listed(&result, &["failed_condition"]),
        }))
    }

    /// Prints the number of runs before the result.
    async fn take(&self, key: &str, amount: &str, words: &Words<'_>) -> Answer<String> {
        let txn = self.name;
        self.driver.ask("begin", json!({"client": self.name, "txn": txn})).await?;
        let mut runs = 0;
        loop {
            runs += 1;
            if let Some(read) = words.option("read") {
                self.driver.ask("get", json!({"txn": txn, "key": read})).await?;
                if runs == 1 && words.option("change").is_some() {
                    self.driver.ask("put", json!({"client": self.name, "key": read, "value": "changed"})).await?;
                }
            }
            if let Some(required) = words.option("require") {
                self.driver.ask("require", json!({"txn": txn, "condition": {"key": required, "exists": true}})).await?;
            }
            self.driver.ask("add", json!({"txn": txn, "key": key, "delta": format!("-{amount}"), "min": "0"})).await?;
            let ended = self.driver.ask("end", json!({"txn": txn})).await;
            let state = result(ended.map(|ended| text(&ended, "/state").unwrap_or_default()));
            if state != "running" {
                return Ok(format!("run {runs}: {state}"));
            }
        }
    }

    async fn add(&self, key: &str) -> Answer<String> {
        let txn = self.name;
        self.driver.ask("begin", json!({"client": self.name, "txn": txn})).await?;
        loop {
            let found = self.driver.ask("get", json!({"txn": txn, "key": key})).await?;
            let sum = text(&found, "/entry/value").and_then(|value| value.parse().ok()).unwrap_or(0_u64) + 1;
            self.driver.ask("put", json!({"txn": txn, "key": key, "value": sum.to_string()})).await?;
            let ended = self.driver.ask("end", json!({"txn": txn})).await?;
            match text(&ended, "/state").unwrap_or_default().as_str() {
                "running" => {}
                state => return Ok(format!("{state} {sum}")),
            }
        }
    }
}
