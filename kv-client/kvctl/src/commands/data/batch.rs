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
use crate::commands::resume::{Destination, ResumeToken, Resumption, SourceProof};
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
    /// A file with one write per line, such as `put KEY VALUE` (syntax below); `-` for standard input
    file: PathBuf,
    /// Apply all writes atomically, with conditions and adds; the keys may span shards
    #[arg(long)]
    atomic: bool,
    /// Skip to this line, to resume after a failure
    #[arg(long, value_name = "LINE", default_value_t = 1, conflicts_with = "atomic")]
    from_line: u64,
    /// From the hint of a failed batch: refuse to resume it if its file or its keyspace has changed
    #[arg(long, value_name = "TOKEN", conflicts_with = "atomic")]
    resume_token: Option<ResumeToken>,
}

const RESTART_HINT: &str = "apply the whole file again, without --from-line and --resume-token";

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

/// The progress of a batch, from which its hints are made.
struct BatchRun<'a> {
    destination: &'a Destination<'a>,
    proof: SourceProof,
    applied: u64,
    deletes_that_found_a_key: u64,
}

impl BatchRun<'_> {
    /// Adds a hint to the error for an invalid line, so that the user does not skip the unsent lines before it when
    /// resuming.
    fn invalid_line(&self, failure: Failure, line: u64) -> Failure {
        if self.applied == 0 {
            return failure.advise(NOTHING_APPLIED);
        }
        self.stopped(failure, line)
    }

    fn stopped(&self, failure: Failure, line: u64) -> Failure {
        with_resume_hint(failure, self.applied, &self.proof.options_for_line(line, self.destination.identity()))
    }
}

impl Context {
    /// Runs `batch`.
    pub(crate) async fn batch(&self, args: &BatchArgs) -> Result<Exit, Failure> {
        let lines = Lines::open(&args.file).await?;
        let encodings = Encodings { key: self.global.key_encoding, value: self.global.value_encoding };
        if args.atomic {
            return self.atomic_batch(lines, encodings).await;
        }
        let destination = Destination::new(self, &self.global.keyspace, RESTART_HINT);
        match Box::pin(self.apply_lines(lines, encodings, args, &destination)).await {
            Err(failure) => Err(destination.correct_hint(failure).await),
            result => result,
        }
    }

    async fn apply_lines(
        &self,
        mut lines: Lines,
        encodings: Encodings,
        args: &BatchArgs,
        destination: &Destination<'_>,
    ) -> Result<Exit, Failure> {
        let given = Resumption { from_line: args.from_line, from_key: None, token: args.resume_token };
        let proof = SourceProof::new(given, &[], RESTART_HINT)?;
        if let Some(token) = args.resume_token {
            destination.bind_to(token.keyspace).await?;
        }
        let progress = match lines.length() {
            Some(whole) => Progress::bytes(&self.output, whole),
            None => Progress::endless(&self.output),
        };
        let mut group = Group::default();
        let mut run = BatchRun { destination, proof, applied: 0, deletes_that_found_a_key: 0 };
        let limiter = Limiter::new(self.global.timeout);
        let mut ignored = IgnoredNames::default();
        let mut warnings = Vec::new();
        let mut rules = WriteRules::default();
        lines.skip_to(run.proof.first_line()).await?;
        loop {
            let next = lines.next().await;
            // Buffered writes that precede an invalid line have not been sent yet.
            let not_applied = group.writes().first().map_or(lines.number, |(line, _)| *line);
            let Some(line) = next.map_err(|failure| run.invalid_line(failure, not_applied))? else { break };
            if !run.proof.read(lines.number, &[line.as_bytes()])? {
                continue;
            }
            let operation = parse(&line, encodings, &mut ignored)
                .map_err(|why| run.invalid_line(lines.error(&why), not_applied))?;
            warnings.extend(self.report_ignored_fields(&mut ignored, &lines));
            let Some(operation) = operation else { continue };
            let (key, value) = operation.row();
            let checked = rules.check_value(self, value).await.and(self.check_row_write(key, value).await);
            checked.map_err(|why| run.invalid_line(lines.error(&why), not_applied))?;
            let bytes = operation.len();
            group.push((lines.number, operation), bytes);
            if group.is_full() {
                self.apply_group(&limiter, &std::mem::take(&mut group), &mut run).await?;
                progress.set(lines.read, format!("{} writes", human::grouped(run.applied)));
            }
        }
        run.proof.verify()?;
        self.apply_group(&limiter, &group, &mut run).await?;
        destination.confirm().await?;
        drop(progress);
        let json = json!({
            "applied": run.applied,
            "deleted": run.deletes_that_found_a_key,
            "atomic": false,
            "warnings": warnings,
        });
        self.output.show(json, |_| format!("{} applied", human::count(count(run.applied), "write")))?;
        Ok(Exit::Ok)
    }

    /// Prints and returns a warning if the last line has ignored fields that no earlier line had.
    pub(super) fn report_ignored_fields(&self, ignored: &mut IgnoredNames, lines: &Lines) -> Option<String> {
        let warning = ignored.take_warning("field").map(|names| format!("{}: {names}", lines.location()));
        warning.inspect(|warning| self.output.note(warning))
    }

    async fn apply_group(&self, limiter: &Limiter, group: &Group, run: &mut BatchRun<'_>) -> Result<(), Failure> {
        if group.writes().is_empty() {
            return Ok(());
        }
        let first = group.writes().first().map_or(0, |(line, _)| *line);
        run.destination.bind().await.map_err(|error| error.write("batch"))?;
        self.if_stopped(run.stopped(Failure::interrupted_write("batch"), first));
        let report = limiter.write_all(&self.here(), group.writes(), |(_, operation)| operation.len(), add_write).await;
        run.applied += report.applied;
        run.deletes_that_found_a_key += report.deleted;
        if let Some(GroupFailure { index, error }) = report.failure {
            let line = group.writes().get(index).map_or(first, |(line, _)| *line);
            return Err(run.stopped(error.write("batch"), line));
        }
        let next = group.writes().last().map_or(0, |(line, _)| *line + 1);
        run.proof.forget_before(next);
        self.if_stopped(run.stopped(Failure::interrupted("interrupted"), next));
        Ok(())
    }
}

fn count(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

/// Adds a hint with the number of applied writes and the options that resume the batch.
fn with_resume_hint(failure: Failure, applied: u64, options: &str) -> Failure {
    if failure.exit == Exit::Usage && applied == 0 {
        return failure;
    }
    let applied = human::count(count(applied), "write");
    failure.advise(format!("at least {applied} applied; writes are idempotent: resume with {options}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_reports_the_applied_lines_and_where_to_resume() {
        let failure = with_resume_hint(Failure::unavailable("no leader"), 1000, "--from-line 1001");
        assert!(failure.json().to_string().contains("at least 1,000 writes applied"));
        assert!(failure.json().to_string().contains("--from-line 1001"));
    }
}
