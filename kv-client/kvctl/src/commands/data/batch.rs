//! `kvctl batch`: applies the puts and deletes in a file or on standard input, in bulk.
//!
//! Invariants:
//! - writes to the same key are applied in line order;
//! - a failure names the first line that is not known to be applied, from which the file can be resumed.
//!
//! Not here: the line format (`batch_format`), decoding the file (`lines`), sending groups of writes (kv-client's
//! `bulk`), `--atomic` (`atomic_batch`).

use std::path::PathBuf;

use kv_client::Batch;
use kv_client::latest::bulk::{GroupFailure, Limiter, WriteGroup};
use kv_view::human;
use serde_json::json;

use crate::commands::data::atomic_batch::NOTHING_APPLIED;
use crate::commands::write_rules::WriteRules;
use crate::context::Context;
use crate::io::batch_format::{Encodings, Operation, parse};
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::ignored::IgnoredNames;
use crate::io::lines::Lines;
use crate::io::progress::Progress;

/// Arguments of `batch`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = FORMAT)]
pub(crate) struct BatchArgs {
    /// A file of writes; `-` for standard input
    file: PathBuf,
    /// Apply all writes atomically, with conditions and adds; the keys may span shards
    #[arg(long)]
    atomic: bool,
    /// Skip to this line, to resume after a failure
    #[arg(long, value_name = "LINE", default_value_t = 1, conflicts_with = "atomic")]
    from_line: u64,
}

const FORMAT: &str = "\
Each line is one write, as words or as JSON:
  put KEY VALUE [--ttl 10s]
  del KEY
  {\"key\": \"a\", \"value\": \"b\"}        key_base64 and value_base64 for binary data
  {\"key\": \"a\", \"value\": \"b\", \"ttl\": \"10s\"}    or ttl_ms, expires_at, expires_ms
  {\"op\": \"del\", \"key\": \"a\"}
Quote words that contain spaces: '...' is literal, and \"...\" supports \\n, \\t and \\xNN for any
byte. A VALUE that is a JSON object or array needs no quotes. Empty lines and lines that begin
with # are skipped. Each entry of scan -o json is a valid line.

With --atomic, conditions may precede the writes, and a write may add to a counter:
  is KEY VALUE, exists KEY, absent KEY
  add KEY N [--min N] [--max N] [--ttl 10s]
  {\"op\": \"add\", \"key\": \"a\", \"delta\": -5, \"min\": 0}
If a condition fails or a sum is out of bounds, nothing is written.";

/// Consecutive writes, each with its line number.
type Group = WriteGroup<(u64, Operation)>;

fn add_write(batch: Batch, (_, operation): &(u64, Operation)) -> Batch {
    operation.append_to(batch)
}

/// Counts of the writes applied so far.
#[derive(Clone, Copy, Debug, Default)]
struct BatchCounts {
    applied: u64,
    deletes_that_found_a_key: u64,
}

impl Context {
    /// Runs `batch`.
    pub(crate) async fn batch(&self, args: &BatchArgs) -> Result<Exit, Failure> {
        let mut lines = Lines::open(&args.file).await?;
        let encodings = Encodings { key: self.global.key_encoding, value: self.global.value_encoding };
        if args.atomic {
            return self.atomic_batch(lines, encodings).await;
        }
        let progress = match lines.length() {
            Some(whole) => Progress::bytes(&self.output, whole),
            None => Progress::endless(&self.output),
        };
        let mut group = Group::default();
        let mut counts = BatchCounts::default();
        let limiter = Limiter::new(self.global.timeout);
        let mut ignored = IgnoredNames::default();
        let mut warnings = Vec::new();
        let mut rules = WriteRules::default();
        lines.skip_to(args.from_line).await?;
        loop {
            let next = lines.next().await;
            // Buffered writes that precede an invalid line have not been sent yet.
            let not_applied = group.writes().first().map_or(lines.number, |(line, _)| *line);
            let Some(line) = next.map_err(|failure| invalid_line(failure, &counts, not_applied))? else { break };
            let operation = parse(&line, encodings, &mut ignored)
                .map_err(|why| invalid_line(lines.error(&why), &counts, not_applied))?;
            warnings.extend(self.report_ignored_fields(&mut ignored, &lines));
            let Some(operation) = operation else { continue };
            let (key, value) = operation.row();
            let checked = rules.check_value(self, value).await.and(self.check_row_write(key, value).await);
            checked.map_err(|why| invalid_line(lines.error(&why), &counts, not_applied))?;
            let bytes = operation.len();
            group.push((lines.number, operation), bytes);
            if group.is_full() {
                self.apply_group(&limiter, &std::mem::take(&mut group), &mut counts).await?;
                progress.set(lines.read, format!("{} writes", human::grouped(counts.applied)));
            }
        }
        self.apply_group(&limiter, &group, &mut counts).await?;
        drop(progress);
        let json = json!({
            "applied": counts.applied,
            "deleted": counts.deletes_that_found_a_key,
            "atomic": false,
            "warnings": warnings,
        });
        self.output.show(json, |_| format!("{} applied", human::count(count(counts.applied), "write")))?;
        Ok(Exit::Ok)
    }

    /// Prints and returns a warning if the last line has ignored fields that no earlier line had.
    pub(super) fn report_ignored_fields(&self, ignored: &mut IgnoredNames, lines: &Lines) -> Option<String> {
        let warning = ignored.take_warning("field").map(|names| format!("{}: {names}", lines.location()));
        warning.inspect(|warning| self.output.note(warning))
    }

    async fn apply_group(&self, limiter: &Limiter, group: &Group, counts: &mut BatchCounts) -> Result<(), Failure> {
        if group.writes().is_empty() {
            return Ok(());
        }
        let first = group.writes().first().map_or(0, |(line, _)| *line);
        self.if_stopped(with_resume_hint(Failure::interrupted_write("batch"), counts, first));
        let report = limiter.write_all(&self.here(), group.writes(), |(_, operation)| operation.len(), add_write).await;
        counts.applied += report.applied;
        counts.deletes_that_found_a_key += report.deleted;
        if let Some(GroupFailure { index, error }) = report.failure {
            let line = group.writes().get(index).map_or(first, |(line, _)| *line);
            return Err(with_resume_hint(error.write("batch"), counts, line));
        }
        let next = group.writes().last().map_or(0, |(line, _)| *line + 1);
        self.if_stopped(with_resume_hint(Failure::interrupted("interrupted"), counts, next));
        Ok(())
    }
}

fn count(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

/// Adds a hint to the error for an invalid line, so that the user does not skip the unsent lines before it when
/// resuming.
fn invalid_line(failure: Failure, counts: &BatchCounts, line: u64) -> Failure {
    if counts.applied == 0 {
        return failure.advise(NOTHING_APPLIED);
    }
    with_resume_hint(failure, counts, line)
}

/// Adds a hint with the number of applied writes and the line to resume from.
fn with_resume_hint(failure: Failure, counts: &BatchCounts, line: u64) -> Failure {
    if failure.exit == Exit::Usage && counts.applied == 0 {
        return failure;
    }
    let applied = human::count(count(counts.applied), "write");
    failure.advise(format!("at least {applied} applied; writes are idempotent: resume with --from-line {line}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_reports_the_applied_lines_and_where_to_resume() {
        let counts = BatchCounts { applied: 1000, deletes_that_found_a_key: 0 };
        let failure = with_resume_hint(Failure::unavailable("no leader"), &counts, 1001);
        assert!(failure.json().to_string().contains("at least 1,000 writes applied"));
        assert!(failure.json().to_string().contains("--from-line 1001"));
    }
}
