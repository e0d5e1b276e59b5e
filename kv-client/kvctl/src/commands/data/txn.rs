//! `txn`: runs the commands of a file as one transaction, and tells what each of them did.
//!
//! Invariants: if anything is not as a line expects it, nothing is written, and that line is named.
//!
//! Not here: the lines that write (`batch_format`); how a transaction commits (kv-client).

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_client::{Entry, Error, Transaction};
use kv_proto::limits::BATCH_OPERATIONS_MAX;
use kv_view::human;
use serde_json::{Map, Value, json};

use crate::commands::data::put_get_del::entry_json;
use crate::context::Context;
use crate::io::batch_format::{Encodings, Operation, parse, read_ttl};
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::lifetime::Expiry;
use crate::io::lines::Lines;
use crate::io::output::Grid;
use crate::io::values::{self, Encoding};
use crate::io::words;

/// Characters of a value in the account; `-o json` has all of it.
const VALUE_SHOWN: usize = 60;

/// `txn`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = FORMAT)]
pub(crate) struct TxnArgs {
    /// A file of commands; `-` for standard input
    file: PathBuf,
}

const FORMAT: &str = "\
Each line is one command:
  is KEY VALUE      the key must hold this value, or nothing is done
  exists KEY        it must be there
  absent KEY        it must not
  get KEY           shows it
  put KEY VALUE [--ttl 10s]
  del KEY
  expire KEY 10s    has it cease to exist after that time, if it is there
  persist KEY       has it exist until it is deleted, if it is there
A line sees what those before it did. Words are quoted as in a batch file, and blank lines and lines
that begin with # are skipped.";

/// One command.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    Is(Bytes, Bytes),
    Exists(Bytes),
    Absent(Bytes),
    Get(Bytes),
    Write(Operation),
    /// After which time the key ceases to exist; None for never.
    Expire(Bytes, Option<Duration>),
}

impl Step {
    /// The key that it changes, and the value of a put.
    fn written_row(&self) -> Option<(&[u8], Option<&[u8]>)> {
        match self {
            Self::Write(operation) => Some(operation.row()),
            Self::Expire(key, _) => Some((key, None)),
            Self::Is(..) | Self::Exists(_) | Self::Absent(_) | Self::Get(_) => None,
        }
    }
}

/// What a command came to.
struct Done {
    line: u64,
    step: Step,
    /// What the key held, for a step that reads it; None if there was none.
    found: Option<Bytes>,
}

impl Done {
    fn wrote(&self) -> bool {
        match self.step {
            Step::Write(_) => true,
            Step::Expire(..) => self.found.is_some(),
            Step::Is(..) | Step::Exists(_) | Step::Absent(_) | Step::Get(_) => false,
        }
    }
}

/// Why a transaction ended without effect.
enum Stop {
    Failed(Error),
    Unmet(Box<Unmet>),
}

/// A key that is not as a line expects it.
struct Unmet {
    line: u64,
    key: Bytes,
    /// As it is; None if it does not exist.
    current: Option<Entry>,
    /// What it must be, in words.
    expected: String,
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl Context {
    /// `txn`.
    pub(crate) async fn txn(&self, args: &TxnArgs) -> Result<Exit, Failure> {
        let encodings = Encodings { key: self.global.key_encoding, value: self.global.value_encoding };
        let mut lines = Lines::open(&args.file).await?;
        let mut steps = Vec::new();
        while let Some(line) = lines.next().await? {
            let step = read_step(&line, encodings).map_err(|why| lines.fault(&why))?;
            if let Some((key, value)) = step.as_ref().and_then(Step::written_row) {
                self.check_row_write(key, value).map_err(|why| lines.fault(&why))?;
            }
            steps.extend(step.map(|step| (lines.number, step)));
            if steps.len() > BATCH_OPERATIONS_MAX {
                return Err(lines.fault(&format!("a transaction has at most {BATCH_OPERATIONS_MAX} commands")));
            }
        }
        let (steps, value_encoding) = (Arc::new(steps), encodings.value);
        let transaction =
            self.here().transaction(move |transaction| run(transaction, Arc::clone(&steps), value_encoding));
        let done = self.writing("transaction", transaction.timeout(self.global.timeout).versioned()).await;
        let (done, version) = done.map_err(|stop| match stop {
            Stop::Failed(error) => error.write("transaction"),
            Stop::Unmet(unmet) => self.refuse(&lines, &unmet),
        })?;
        let writes = done.iter().filter(|done| done.wrote()).count();
        let version = (writes > 0).then(|| version.0.to_string());
        let json = json!({
            "applied": writes,
            "version": version,
            "commands": done.iter().map(to_json).collect::<Vec<_>>(),
        });
        self.output.show(json, |look| {
            let mut grid = Grid::new(&[">LINE", "COMMAND", "RESULT"]);
            for one in &done {
                let (command, result) = self.account(one);
                grid.row(vec![one.line.into(), command.into(), result.into()]);
            }
            let written = version.map_or_else(
                || "nothing was to be written".to_owned(),
                |version| format!("{} applied together, as version {version}", human::count(writes, "write")),
            );
            format!("{}\n\n{written}", grid.render(look))
        })?;
        Ok(Exit::Ok)
    }

    fn refuse(&self, lines: &Lines, Unmet { line, key, current, expected }: &Unmet) -> Failure {
        let is = current
            .as_ref()
            .map_or_else(|| "is not there".to_owned(), |entry| format!("is {}", self.brief(&entry.value)));
        let (place, shown) = (lines.place_of(*line), self.show_key(key));
        let mut details = Map::new();
        details.insert("line".into(), (*line).into());
        values::put_json(&mut details, "key", key);
        details.insert("current".into(), current.as_ref().map_or(Value::Null, current_json));
        Failure::no("CONDITION_NOT_MET", format!("{place}: {shown} {is}, and must {expected}; nothing was written"))
            .with_details(details)
    }

    fn brief(&self, value: &[u8]) -> String {
        brief(self.global.value_encoding, value)
    }

    fn account(&self, Done { step, found, .. }: &Done) -> (String, String) {
        let key = |key: &Bytes| self.show_key(key);
        let not_found = || "not found".to_owned();
        let if_found = |told: String| if found.is_some() { told } else { not_found() };
        let as_expected = || "as expected".to_owned();
        match step {
            Step::Is(name, expected) => (format!("is {} {}", key(name), self.brief(expected)), as_expected()),
            Step::Exists(name) => (format!("exists {}", key(name)), as_expected()),
            Step::Absent(name) => (format!("absent {}", key(name)), as_expected()),
            Step::Get(name) => {
                (format!("get {}", key(name)), found.as_ref().map_or_else(not_found, |value| self.brief(value)))
            }
            Step::Write(Operation::Put { key: name, value, expiry }) => {
                let expires = expiry
                    .map(Expiry::ttl)
                    .map_or_else(String::new, |ttl| format!(", expires in {}", human::left(ttl)));
                (format!("put {} {}", key(name), self.brief(value)), format!("written{expires}"))
            }
            Step::Write(Operation::Delete { key: name }) => {
                (format!("del {}", key(name)), "deleted, if it was there".to_owned())
            }
            Step::Expire(name, Some(ttl)) => {
                let ttl = human::left(*ttl);
                (format!("expire {} {ttl}", key(name)), if_found(format!("expires in {ttl}")))
            }
            Step::Expire(name, None) => {
                (format!("persist {}", key(name)), if_found("exists until it is deleted".to_owned()))
            }
        }
    }
}

fn brief(encoding: Encoding, value: &[u8]) -> String {
    values::shorten(&encoding.show(value), VALUE_SHOWN)
}

/// Runs all commands; may be called again if somebody else was faster.
async fn run(transaction: Transaction, steps: Arc<Vec<(u64, Step)>>, encoding: Encoding) -> Result<Vec<Done>, Stop> {
    let mut done = Vec::with_capacity(steps.len());
    for (line, step) in steps.iter() {
        let found = match step {
            Step::Is(key, _) | Step::Exists(key) | Step::Absent(key) | Step::Get(key) | Step::Expire(key, _) => {
                transaction.get(key).await?
            }
            Step::Write(_) => None,
        };
        let value = found.as_ref().map(|entry| &entry.value);
        let unmet = match step {
            Step::Is(key, expected) if value != Some(expected) => {
                Some((key, format!("be {}", brief(encoding, expected))))
            }
            Step::Exists(key) if value.is_none() => Some((key, "exist".to_owned())),
            Step::Absent(key) if value.is_some() => Some((key, "not exist".to_owned())),
            Step::Is(..) | Step::Exists(_) | Step::Absent(_) | Step::Get(_) | Step::Write(_) | Step::Expire(..) => None,
        };
        if let Some((key, expected)) = unmet {
            return Err(Stop::Unmet(Box::new(Unmet { line: *line, key: key.clone(), current: found, expected })));
        }
        match (step, value) {
            (Step::Write(Operation::Put { key, value, expiry: None }), _) | (Step::Expire(key, None), Some(value)) => {
                transaction.put(key, value);
            }
            (Step::Write(Operation::Put { key, value, expiry: Some(Expiry::After(ttl)) }), _)
            | (Step::Expire(key, Some(ttl)), Some(value)) => {
                transaction.put_for(key, value, *ttl);
            }
            (Step::Write(Operation::Put { key, value, expiry: Some(Expiry::At(time)) }), _) => {
                transaction.put_expiring(key, value, *time);
            }
            (Step::Write(Operation::Delete { key }), _) => transaction.delete(key),
            (Step::Is(..) | Step::Exists(_) | Step::Absent(_) | Step::Get(_) | Step::Expire(..), _) => {}
        }
        done.push(Done { line: *line, step: step.clone(), found: found.map(|entry| entry.value) });
    }
    Ok(done)
}

/// The command on a line; None for blank lines and comments.
fn read_step(line: &str, encodings: Encodings) -> Result<Option<Step>, String> {
    let first = line.split_whitespace().next().unwrap_or_default();
    if matches!(first, "" | "put" | "del") || first.starts_with(['#', '{']) {
        return Ok(parse(line, encodings)?.map(Step::Write));
    }
    let words = words::split_bytes(line.trim())?;
    let key = |word: &[u8]| encodings.key(word);
    match words.iter().map(Vec::as_slice).collect::<Vec<_>>().as_slice() {
        [b"is", name, value] => Ok(Some(Step::Is(key(name)?, encodings.value(value)?))),
        [b"exists", name] => Ok(Some(Step::Exists(key(name)?))),
        [b"absent", name] => Ok(Some(Step::Absent(key(name)?))),
        [b"get", name] => Ok(Some(Step::Get(key(name)?))),
        [b"expire", name, ttl] => Ok(Some(Step::Expire(key(name)?, Some(read_ttl(ttl)?)))),
        [b"persist", name] => Ok(Some(Step::Expire(key(name)?, None))),
        [b"is", ..] => Err("is takes a key and a value; quote what holds blanks".to_owned()),
        [b"expire", ..] => Err("expire takes a key and a time, as in 10s; quote what holds blanks".to_owned()),
        [b"exists" | b"absent" | b"get" | b"persist", ..] => {
            Err(format!("{first} takes one key; quote what holds blanks"))
        }
        _ => {
            let known = "is, exists, absent, get, put, del, expire and persist";
            Err(format!("a command is one of {known}, not {}", values::shorten(first, 20)))
        }
    }
}

fn to_json(Done { line, step, found }: &Done) -> Value {
    let (name, key) = match step {
        Step::Is(key, _) => ("is", key),
        Step::Exists(key) => ("exists", key),
        Step::Absent(key) => ("absent", key),
        Step::Get(key) => ("get", key),
        Step::Write(Operation::Put { key, .. }) => ("put", key),
        Step::Write(Operation::Delete { key }) => ("del", key),
        Step::Expire(key, Some(_)) => ("expire", key),
        Step::Expire(key, None) => ("persist", key),
    };
    let mut json = Map::new();
    json.insert("line".into(), (*line).into());
    json.insert("command".into(), name.into());
    values::put_json(&mut json, "key", key);
    match (step, found) {
        (Step::Get(_), Some(value)) => values::put_json(&mut json, "value", value),
        (Step::Get(_), None) => drop(json.insert("value".into(), Value::Null)),
        (Step::Expire(..), found) => drop(json.insert("existed".into(), found.is_some().into())),
        (Step::Is(..) | Step::Exists(_) | Step::Absent(_) | Step::Write(_), _) => {}
    }
    json.into()
}

/// A key as it is. One that the transaction wrote itself has no version yet.
fn current_json(entry: &Entry) -> Value {
    let mut json = entry_json(entry, true);
    if entry.version.0 == 0 {
        json.retain(|name, _| !matches!(name.as_str(), "version" | "written_ms"));
    }
    json.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_read_like_the_lines_of_a_batch() {
        let step = |line: &str| read_step(line, Encodings::default());
        let bytes = Bytes::from_static;
        for (line, expected) in [
            ("is ann 'two words'", Step::Is(bytes(b"ann"), bytes(b"two words"))),
            ("  exists ann", Step::Exists(bytes(b"ann"))),
            ("absent \"a b\"", Step::Absent(bytes(b"a b"))),
            ("get ann", Step::Get(bytes(b"ann"))),
            ("expire ann 10s", Step::Expire(bytes(b"ann"), Some(Duration::from_secs(10)))),
            ("persist ann", Step::Expire(bytes(b"ann"), None)),
            ("del ann", Step::Write(Operation::Delete { key: bytes(b"ann") })),
        ] {
            assert_eq!(step(line), Ok(Some(expected)), "{line}");
        }
        assert_eq!((step(""), step("# is ann 1")), (Ok(None), Ok(None)));
        for (line, part) in [
            ("is ann", "a key and a value"),
            ("get ann bob", "get takes one key"),
            ("expire ann", "a key and a time"),
            ("expire ann 1M", "minutes or months"),
            ("is '' 1", "the key is empty"),
            ("if ann 1", "one of is, exists"),
        ] {
            assert!(step(line).unwrap_err().contains(part), "{line}");
        }
    }
}
