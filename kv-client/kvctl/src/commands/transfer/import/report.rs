//! Counts what `kvctl import` has read, and prints the result.
//!
//! Not here: the messages about skipped entries (`skipped`).

use kv_view::human;
use serde_json::json;

use super::load::WriteCounts;
use super::record::LeftOut;
use super::skipped::SkippedEntries;
use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::expiry_fields::is_likely_in_seconds;

/// Maximum number of errors that `--dry-run` prints; the rest are only counted.
pub(super) const ERRORS_SHOWN_MAX: usize = 10;

const SECONDS_WARNING: &str = "entries are skipped because they expired in 1970, so their expiry times seem to be in \
    seconds: read them with --expiry-column NAME --expiry-format unix-seconds";

/// Statistics of the input read so far.
#[derive(Debug, Default)]
pub(super) struct InputStats {
    pub(super) entries: u64,
    /// The total size of keys and values.
    pub(super) bytes: u64,
    pub(super) expired: u64,
    /// Whether an expired entry seems to have its expiry time in seconds.
    pub(super) has_expiry_in_seconds: bool,
    /// The entries that have an expiry time in the future.
    pub(super) expiring: u64,
    /// Whether the file has Redis collections although the keyspace is not a Redis database.
    pub(super) has_stray_collections: bool,
    pub(super) faults: u64,
    pub(super) first_faults: Vec<String>,
    pub(super) skipped: SkippedEntries,
    pub(super) warnings: Vec<String>,
    pub(super) left_out: LeftOut,
    /// The revision at which an etcd keyspace serves the imported snapshot.
    pub(super) revision: Option<i64>,
}

impl Context {
    /// Prints the result of a dry run, or of a validation that prevents an import.
    pub(super) fn show_validation(&self, stats: &InputStats, is_dry_run: bool) -> Result<Exit, Failure> {
        let json = json!({
            "dry_run": is_dry_run,
            "entries": stats.entries,
            "bytes": stats.bytes,
            "expired": stats.expired,
            "expiring": stats.expiring,
            "faults": stats.faults,
            "first_faults": stats.first_faults,
            "left_out": stats.left_out.descriptions,
            "warnings": stats.warnings,
        });
        self.output.show(json, |_| {
            let mut lines = stats.first_faults.clone();
            let more = stats.faults.saturating_sub(lines.len() as u64);
            lines.extend((more > 0).then(|| format!("and {} more", human::grouped(more))));
            lines.push(format!(
                "{}{}",
                stats.text(),
                match stats.faults {
                    0 => "; nothing was written".to_owned(),
                    faults => format!("; {} invalid; nothing was written", human::grouped(faults)),
                }
            ));
            lines.join("\n")
        })?;
        Ok(if stats.faults == 0 { Exit::Ok } else { Exit::Usage })
    }

    /// Prints the result of an import.
    pub(super) fn show_import_result(&self, stats: &InputStats, done: WriteCounts) -> Result<Exit, Failure> {
        let WriteCounts { written, existed } = done;
        let mut json = json!({
            "entries": written,
            "bytes": stats.bytes,
            "expired": stats.expired,
            "expiring": stats.expiring,
            "existed": existed,
            "skipped": stats.skipped.count,
            "first_skipped": stats.skipped.first,
            "left_out": stats.left_out.descriptions,
            "warnings": stats.warnings,
        });
        let mut ending = stats.skipped.summary();
        if let Some((fields, revision)) = json.as_object_mut().zip(stats.revision) {
            fields.insert("revision".into(), revision.into());
            ending = format!("; the keyspace serves etcd clients at revision {revision}");
        }
        self.output.show(json, |_| {
            let existed = if existed == 0 { String::new() } else { format!("; {} existed", human::entries(existed)) };
            format!("{} written{existed}{}{ending}", human::entries(written), stats.expired_text())
        })?;
        Ok(stats.skipped.exit())
    }
}

impl InputStats {
    /// Counts an error of a dry run.
    pub(super) fn note(&mut self, fault: &Failure) {
        self.faults += 1;
        if self.first_faults.len() < ERRORS_SHOWN_MAX {
            self.first_faults.push(fault.to_string());
        }
    }

    /// Counts an expired entry. Returns a warning for the first one whose expiry time seems to be in seconds.
    pub(super) fn count_expired(&mut self, expires_ms: Option<u64>) -> Option<&'static str> {
        self.expired += 1;
        if self.has_expiry_in_seconds || !expires_ms.is_some_and(is_likely_in_seconds) {
            return None;
        }
        self.has_expiry_in_seconds = true;
        self.warnings.push(SECONDS_WARNING.to_owned());
        Some(SECONDS_WARNING)
    }

    fn text(&self) -> String {
        format!("{} of {}{}", human::entries(self.entries), human::size(self.bytes), self.expired_text())
    }

    fn expired_text(&self) -> String {
        match self.expired {
            0 => String::new(),
            expired => format!("; {} skipped as expired", human::grouped(expired)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_times_in_seconds_cause_one_warning() {
        let mut stats = InputStats::default();
        let warned = [0, 1_700_000_000_000, 4_102_444_800, 4_102_444_801].map(|ms| stats.count_expired(Some(ms)));
        assert_eq!(warned, [None, None, Some(SECONDS_WARNING), None]);
        assert_eq!((stats.expired, stats.warnings.len()), (4, 1));
    }
}
