//! `kvctl txn`: runs the reads, conditions and writes in a file as one transaction, and prints the result of each.
//!
//! Invariants: if a condition fails, nothing is written and the error names its line.
//!
//! Not here: parsing `put` and `del` lines (`batch_format`); the commit protocol (kv-client).

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_client::{Entry, Error, Transaction};
use kv_proto::limits::BATCH_OPERATIONS_MAX;
use kv_view::human;
use serde_json::{Map, Value, json};

use crate::commands::data::put_get_del::entry_json;
use crate::commands::write_rules::WriteRules;
use crate::context::Context;
use crate::io::batch_format::{Encodings, Operation, parse, read_ttl};
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::ignored::IgnoredNames;
use crate::io::lifetime::Expiry;
use crate::io::lines::Lines;
use crate::io::output::Grid;
use crate::io::values::{self, Encoding};
use crate::io::words;

/// Maximum number of characters shown of a value. `-o json` shows the whole value.
const VALUE_CHARS_MAX: usize = 60;

/// Arguments of `txn`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = FORMAT)]
pub(crate) struct TxnArgs {
    /// A file with one command per line, such as `get KEY` (syntax below); `-` for standard input
    file: PathBuf,
}

const FORMAT: &str = "\
Each line is one command:
  is KEY VALUE      require that the key has this value
  exists KEY        require that the key exists
  absent KEY        require that the key does not exist
  get KEY           show the value
  put KEY VALUE [--ttl 10s]
  del KEY
  expire KEY 10s    set the key's TTL, if the key exists
  persist KEY       remove the key's TTL, if the key exists
If a requirement fails, nothing is written. Each line sees the writes of earlier lines. Words are
quoted as in a batch file. Empty lines and lines that begin with # are skipped.";

/// One command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Is(Bytes, Bytes),
    Exists(Bytes),
    Absent(Bytes),
    Get(Bytes),
    Write(Operation),
    /// Sets a key's TTL, or removes it if `None`.
    Expire(Bytes, Option<Duration>),
}

impl Step {
    /// Returns the key that the step changes, and the value of a put.
    fn written_row(&self) -> Option<(&[u8], Option<&[u8]>)> {
        match self {
            Self::Write(operation) => Some(operation.row()),
            Self::Expire(key, _) => Some((key, None)),
            Self::Is(..) | Self::Exists(_) | Self::Absent(_) | Self::Get(_) => None,
        }
    }
}

/// The result of one command.
struct StepResult {
    line: u64,
    step: Step,
    /// The value that the step read; `None` if the key does not exist or was not read.
    found: Option<Bytes>,
}

impl StepResult {
    fn wrote(&self) -> bool {
        match self.step {
            Step::Write(_) => true,
            Step::Expire(..) => self.found.is_some(),
            Step::Is(..) | Step::Exists(_) | Step::Absent(_) | Step::Get(_) => false,
        }
    }
}

/// Why a transaction failed.
enum TxnError {
    Failed(Error),
    UnmetCondition(Box<UnmetCondition>),
}

/// A condition that did not hold.
pub(super) struct UnmetCondition {
    line: u64,
    key: Bytes,
    /// The key's current entry; `None` if it does not exist.
    current: Option<Entry>,
    /// The condition, worded to follow "must".
    expected: String,
}

impl UnmetCondition {
    /// Returns `None` if the step is no condition, or holds for the key's current entry.
    pub(super) fn of(line: u64, step: &Step, current: Option<&Entry>, encoding: Encoding) -> Option<Self> {
        let value = current.map(|entry| &entry.value);
        let (key, expected) = match step {
            Step::Is(key, expected) if value != Some(expected) => (key, format!("be {}", brief(encoding, expected))),
            Step::Exists(key) if value.is_none() => (key, "exist".to_owned()),
            Step::Absent(key) if value.is_some() => (key, "not exist".to_owned()),
            Step::Is(..) | Step::Exists(_) | Step::Absent(_) | Step::Get(_) | Step::Write(_) | Step::Expire(..) => {
                return None;
            }
        };
        Some(Self { line, key: key.clone(), current: current.cloned(), expected })
    }
}

impl From<Error> for TxnError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl Context {
    /// Runs `txn`.
    pub(crate) async fn txn(&self, args: &TxnArgs) -> Result<Exit, Failure> {
        let encodings = Encodings { key: self.global.key_encoding, value: self.global.value_encoding };
        let mut lines = Lines::open(&args.file).await?;
        let mut steps = Vec::new();
        let mut ignored = IgnoredNames::default();
        let mut warnings = Vec::new();
        let mut rules = WriteRules::default();
        while let Some(line) = lines.next().await? {
            let step = read_step(&line, encodings, &mut ignored).map_err(|why| lines.error(&why))?;
            warnings.extend(self.report_ignored_fields(&mut ignored, &lines));
            if let Some((key, value)) = step.as_ref().and_then(Step::written_row) {
                rules.check_value(self, value).await.map_err(|why| lines.error(&why))?;
                self.check_row_write(key, value).await.map_err(|why| lines.error(&why))?;
            }
            steps.extend(step.map(|step| (lines.number, step)));
            if steps.len() > BATCH_OPERATIONS_MAX {
                return Err(lines.error(&format!("a transaction has at most {BATCH_OPERATIONS_MAX} commands")));
            }
        }
        let steps = Arc::new(steps);
        let value_encoding = encodings.value;
        let transaction =
            self.here().transaction(move |transaction| run(transaction, Arc::clone(&steps), value_encoding));
        let done = self.writing("transaction", transaction.timeout(self.global.timeout).versioned()).await;
        let (done, version) = done.map_err(|error| match error {
            TxnError::Failed(error) => error.write("transaction"),
            TxnError::UnmetCondition(unmet) => self.refuse(&lines, &unmet),
        })?;
        let writes = done.iter().filter(|done| done.wrote()).count();
        let version = (writes > 0).then(|| version.0.to_string());
        let json = json!({
            "applied": writes,
            "version": version,
            "commands": done.iter().map(to_json).collect::<Vec<_>>(),
            "warnings": warnings,
        });
        self.output.show(json, |style| {
            let mut grid = Grid::new(&[">LINE", "COMMAND", "RESULT"]);
            for one in &done {
                let (command, result) = self.describe_step(one);
                grid.row(vec![one.line.into(), command.into(), result.into()]);
            }
            let written = version.map_or_else(
                || "the transaction made no writes".to_owned(),
                |version| format!("{} applied together, as version {version}", human::count(writes, "write")),
            );
            format!("{}\n\n{written}", grid.render(style))
        })?;
        Ok(Exit::Ok)
    }

    pub(super) fn refuse(
        &self,
        lines: &Lines,
        UnmetCondition { line, key, current, expected }: &UnmetCondition,
    ) -> Failure {
        let is = current
            .as_ref()
            .map_or_else(|| "does not exist".to_owned(), |entry| format!("is {}", self.brief(&entry.value)));
        let location = lines.location_of(*line);
        let shown = self.show_key(key);
        let mut details = Map::new();
        details.insert("line".into(), (*line).into());
        values::put_json(&mut details, "key", key);
        details.insert("current".into(), current.as_ref().map_or(Value::Null, current_json));
        Failure::no("CONDITION_NOT_MET", format!("{location}: {shown} {is}, but must {expected}; nothing was written"))
            .with_details(details)
    }

    fn brief(&self, value: &[u8]) -> String {
        values::shorten(&self.display_value(value), VALUE_CHARS_MAX)
    }

    fn describe_step(&self, StepResult { step, found, .. }: &StepResult) -> (String, String) {
        let key = |key: &Bytes| self.show_key(key);
        let not_found = || "not found".to_owned();
        let if_found = |text: String| if found.is_some() { text } else { not_found() };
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
                (format!("del {}", key(name)), "deleted, if it existed".to_owned())
            }
            Step::Expire(name, Some(ttl)) => {
                let ttl = human::left(*ttl);
                (format!("expire {} {ttl}", key(name)), if_found(format!("expires in {ttl}")))
            }
            Step::Expire(name, None) => (format!("persist {}", key(name)), if_found("does not expire".to_owned())),
        }
    }
}

fn brief(encoding: Encoding, value: &[u8]) -> String {
    values::shorten(&encoding.show(value), VALUE_CHARS_MAX)
}

/// Runs all commands. The client calls this again after a conflict.
async fn run(
    transaction: Transaction,
    steps: Arc<Vec<(u64, Step)>>,
    encoding: Encoding,
) -> Result<Vec<StepResult>, TxnError> {
    let mut done = Vec::with_capacity(steps.len());
    for (line, step) in steps.iter() {
        let found = match step {
            Step::Is(key, _) | Step::Exists(key) | Step::Absent(key) | Step::Get(key) | Step::Expire(key, _) => {
                transaction.get(key).await?
            }
            Step::Write(_) => None,
        };
        if let Some(unmet) = UnmetCondition::of(*line, step, found.as_ref(), encoding) {
            return Err(TxnError::UnmetCondition(Box::new(unmet)));
        }
        match (step, found.as_ref().map(|entry| &entry.value)) {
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
        done.push(StepResult { line: *line, step: step.clone(), found: found.map(|entry| entry.value) });
    }
    Ok(done)
}

/// Parses one line, and adds its unused JSON fields to `ignored`. Returns `None` for empty lines and comments.
pub(crate) fn read_step(line: &str, encodings: Encodings, ignored: &mut IgnoredNames) -> Result<Option<Step>, String> {
    let first = line.split_whitespace().next().unwrap_or_default();
    if matches!(first, "" | "put" | "del" | "add") || first.starts_with(['#', '{']) {
        return Ok(parse(line, encodings, ignored)?.map(Step::Write));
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
        [b"is", ..] => Err("is takes a key and a value; quote words that contain spaces".to_owned()),
        [b"expire", ..] => Err("expire takes a key and a TTL, as in 10s; quote words that contain spaces".to_owned()),
        [b"exists" | b"absent" | b"get" | b"persist", ..] => {
            Err(format!("{first} takes one key; quote words that contain spaces"))
        }
        _ => {
            let known = "is, exists, absent, get, put, del, expire and persist";
            Err(format!("a command is one of {known}, not {}", values::shorten(first, 20)))
        }
    }
}

fn to_json(StepResult { line, step, found }: &StepResult) -> Value {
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

/// Returns the JSON of a key's current entry. An entry written by this transaction has no version yet.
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
        let step = |line: &str| read_step(line, Encodings::default(), &mut IgnoredNames::default());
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
            ("expire ann", "a key and a TTL"),
            ("expire ann 1M", "minutes or months"),
            ("is '' 1", "the key is empty"),
            ("if ann 1", "one of is, exists"),
        ] {
            assert!(step(line).unwrap_err().contains(part), "{line}");
        }
    }
}
