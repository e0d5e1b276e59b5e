//! `kvctl batch --atomic`: sends the conditions, puts, deletes and adds of a file as one request.
//!
//! Invariants: if a condition fails or a sum is out of bounds, nothing is written and the error names its line.
//!
//! Not here: bulk loads (`batch`); transactions, which read first and can conflict (`txn`).

use bytes::Bytes;
use kv_client::{AddError, Added, Batch, BatchResult, OutOfBounds};
use kv_proto::limits::{BATCH_BYTES_MAX, BATCH_OPERATIONS_MAX};
use kv_view::human;
use serde_json::{Map, json};

use crate::commands::data::txn::{Step, UnmetCondition, read_step};
use crate::commands::write_rules::WriteRules;
use crate::context::Context;
use crate::io::add_format::Add;
use crate::io::batch_format::{Encodings, Operation, parse};
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::ignored::IgnoredNames;
use crate::io::lines::Lines;
use crate::io::values;

/// The hint for an invalid line before the first request.
pub(super) const NOTHING_APPLIED: &str = "nothing was applied, including the preceding lines";

/// The parsed lines of a file, each with its number.
#[derive(Default)]
struct AtomicBatch {
    conditions: Vec<(u64, Step)>,
    writes: Vec<(u64, Write)>,
    /// The size of all keys and values.
    bytes: usize,
    warnings: Vec<String>,
}

enum Write {
    Plain(Operation),
    Add(Add),
}

impl Write {
    fn key(&self) -> &[u8] {
        match self {
            Self::Plain(operation) => operation.row().0,
            Self::Add(add) => &add.key,
        }
    }
}

impl AtomicBatch {
    /// Parses one line. Returns the line's write if it is a put or a delete.
    fn push(
        &mut self,
        number: u64,
        line: &str,
        encodings: Encodings,
        ignored: &mut IgnoredNames,
    ) -> Result<Option<Operation>, String> {
        if matches!(line.split_whitespace().next(), Some("is" | "exists" | "absent")) {
            if !self.writes.is_empty() {
                return Err("conditions must precede the writes, because they are checked first".to_owned());
            }
            let condition = read_step(line, encodings, ignored)?;
            if let Some(Step::Is(key, value)) = &condition {
                self.bytes += key.len() + value.len();
            }
            self.conditions.extend(condition.map(|step| (number, step)));
        } else if let Some(add) = Add::parse(line, encodings)? {
            let writes_key = |write: &Write| matches!(write, Write::Plain(plain) if plain.row().0[..] == add.key[..]);
            if let Some((earlier, _)) = self.writes.iter().find(|(_, write)| writes_key(write)) {
                return Err(format!("an add cannot follow the put or del of its key in line {earlier}"));
            }
            self.bytes += add.key.len();
            self.writes.push((number, Write::Add(add)));
        } else if let Some(operation) = parse(line, encodings, ignored)? {
            self.bytes += operation.len();
            self.writes.push((number, Write::Plain(operation.clone())));
            return Ok(Some(operation));
        }
        Ok(None)
    }

    /// Checks the cluster's batch limits before the whole file is read.
    fn check_size(&self) -> Result<(), Failure> {
        if self.conditions.len() > BATCH_OPERATIONS_MAX {
            return Err(Failure::usage(format!("an atomic batch holds at most {BATCH_OPERATIONS_MAX} conditions")));
        }
        if self.writes.len() > BATCH_OPERATIONS_MAX || self.bytes > BATCH_BYTES_MAX {
            let limit = format!("{BATCH_OPERATIONS_MAX} writes and {}", human::size(BATCH_BYTES_MAX as u64));
            return Err(Failure::usage(format!("an atomic batch holds at most {limit}"))
                .advise("omit --atomic to apply the writes in several batches"));
        }
        Ok(())
    }

    fn append_to(&self, batch: Batch) -> Batch {
        let batch = self.conditions.iter().fold(batch, |batch, (_, step)| match step {
            Step::Is(key, value) => batch.require_value(key, value),
            Step::Exists(key) => batch.require_exists(key),
            Step::Absent(key) => batch.require_absent(key),
            Step::Get(_) | Step::Write(_) | Step::Expire(..) => batch,
        });
        self.writes.iter().fold(batch, |batch, (_, write)| match write {
            Write::Plain(operation) => operation.append_to(batch),
            Write::Add(add) => add.append_to(batch),
        })
    }

    /// Returns the key of each add, and its line if a later write changes that key again.
    fn counters(&self) -> impl Iterator<Item = (&Bytes, Option<u64>)> {
        self.writes.iter().filter_map(|(line, write)| {
            let Write::Add(add) = write else { return None };
            let is_overwritten = self.writes.iter().any(|(other, write)| other > line && write.key() == add.key);
            Some((&add.key, is_overwritten.then_some(*line)))
        })
    }

    fn out_of_bounds(&self, lines: &Lines, error: &OutOfBounds) -> Failure {
        let line = self.writes.get(error.operation).map_or(0, |(line, _)| *line);
        let mut details = Map::new();
        details.insert("line".into(), line.into());
        values::put_json(&mut details, "key", &error.key);
        details.insert("current".into(), error.current.to_string().into());
        Failure::no("OUT_OF_BOUNDS", format!("{}: {error}; nothing was written", lines.location_of(line)))
            .with_details(details)
    }
}

impl Context {
    /// Runs `batch --atomic`.
    pub(super) async fn atomic_batch(&self, mut lines: Lines, encodings: Encodings) -> Result<Exit, Failure> {
        let batch = self.read_atomic_batch(&mut lines, encodings).await?;
        let (deleted, sums) = self.apply_atomically(&batch, &lines).await?;
        let mut json =
            json!({"applied": batch.writes.len(), "deleted": deleted, "atomic": true, "warnings": batch.warnings});
        if let Some(fields) = json.as_object_mut().filter(|_| !sums.is_empty()) {
            fields.insert("values".into(), sums.iter().map(i64::to_string).collect());
        }
        self.output.show(json, |_| {
            let counters = batch.counters().zip(&sums).map(|((key, line), sum)| match line {
                Some(line) => format!("{} was {sum} after line {line}", self.show_key(key)),
                None => format!("{} is {sum}", self.show_key(key)),
            });
            let summary = format!("{} applied together", human::count(batch.writes.len(), "write"));
            counters.chain([summary]).collect::<Vec<_>>().join("\n")
        })?;
        Ok(Exit::Ok)
    }

    async fn read_atomic_batch(&self, lines: &mut Lines, encodings: Encodings) -> Result<AtomicBatch, Failure> {
        let mut batch = AtomicBatch::default();
        let mut ignored = IgnoredNames::default();
        let mut rules = WriteRules::default();
        let unsent = |failure: Failure| failure.advise(NOTHING_APPLIED);
        while let Some(line) = lines.next().await.map_err(unsent)? {
            let plain =
                batch.push(lines.number, &line, encodings, &mut ignored).map_err(|why| unsent(lines.error(&why)))?;
            batch.warnings.extend(self.report_ignored_fields(&mut ignored, lines));
            if let Some((key, value)) = plain.as_ref().map(Operation::row) {
                let checked = rules.check_value(self, value).await.and(self.check_row_write(key, value).await);
                checked.map_err(|why| unsent(lines.error(&why)))?;
            }
            batch.check_size()?;
        }
        Ok(batch)
    }

    /// Returns the number of deletes that found a key, and the sum of each add.
    async fn apply_atomically(&self, batch: &AtomicBatch, lines: &Lines) -> Result<(u32, Vec<i64>), Failure> {
        if batch.conditions.is_empty() && batch.writes.is_empty() {
            return Ok((0, Vec::new()));
        }
        match self.writing("atomic batch", batch.append_to(self.here().batch()).with_values()).await {
            Ok(Added { result: BatchResult::Applied { deleted, .. }, values }) => Ok((deleted, values)),
            Ok(Added { result: BatchResult::Refused { condition, current }, .. }) => {
                let unmet = batch.conditions.get(condition).and_then(|(line, step)| {
                    UnmetCondition::of(*line, step, current.as_ref(), self.global.value_encoding)
                });
                Err(match unmet {
                    Some(unmet) => self.refuse(lines, &unmet),
                    None => Failure::no("CONDITION_NOT_MET", "a condition failed; nothing was written"),
                })
            }
            Err(AddError::OutOfBounds(error)) => Err(batch.out_of_bounds(lines, &error)),
            Err(AddError::Failed(error)) => Err(error.write("atomic batch")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_add_after_a_put_of_its_key_names_that_line() {
        let mut batch = AtomicBatch::default();
        let mut push = |number, line| batch.push(number, line, Encodings::default(), &mut IgnoredNames::default());
        assert!(push(1, "put q 1").is_ok() && push(2, "add r 1").is_ok());
        assert!(push(3, "add q 1").is_err_and(|why| why.ends_with("in line 1")));
    }

    #[test]
    fn an_atomic_batch_over_the_limit_is_refused_before_it_is_sent() {
        for line in ["del k", "absent k"] {
            let mut batch = AtomicBatch::default();
            for number in 0..=BATCH_OPERATIONS_MAX as u64 {
                assert!(batch.check_size().is_ok());
                batch.push(number, line, Encodings::default(), &mut IgnoredNames::default()).unwrap();
            }
            assert_eq!(batch.check_size().unwrap_err().exit, Exit::Usage);
        }
    }
}
