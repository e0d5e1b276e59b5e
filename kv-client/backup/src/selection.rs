//! Decides which keyspaces a point-in-time restore contains, from which backup each starts, and how far it goes. Pure.
//!
//! Invariants:
//! - the latest state of a keyspace depends on its own backups and archive, never on those of another keyspace;
//! - a requested time is restored exactly for every keyspace, or refused with the last time that can be restored;
//! - every keyspace that is left out, or that ends earlier than others, gets a warning.
//!
//! Not here: reading the target (inventory), what one keyspace's archive covers (timeline), writing keys (restore).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use kv_client::Timestamp;

use crate::error::{BackupError, Result};
use crate::listing::Backup;
use crate::manifest::Manifest;
use crate::plan::{format_time, last_complete_millisecond};
use crate::record::Record;
use crate::timeline::{Files, Reach, Timeline};

/// The restore that the user requested.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request<'a> {
    /// The backup that was named or found.
    pub(crate) start: &'a Manifest,
    /// Empty means all keyspaces.
    pub(crate) only: &'a [String],
    /// New names by old name. A keyspace that is named here or in `only` is restored even if it was deleted.
    pub(crate) renamed: &'a BTreeMap<String, String>,
    /// None means the latest state.
    pub(crate) until: Option<Timestamp>,
}

impl Request<'_> {
    pub(crate) fn limit(&self) -> Timestamp {
        self.until.unwrap_or(Timestamp::MAX)
    }

    fn is_named(&self, name: &str) -> bool {
        self.only.iter().any(|named| named == name) || self.renamed.contains_key(name)
    }

    fn wants_new_keyspaces(&self) -> bool {
        self.only.is_empty() && self.start.has_all
    }

    /// Whether a later backup would have been the start, had the user not named another.
    fn passed_over(&self, later: &Backup) -> bool {
        let has_wanted = match self.only {
            [] => later.manifest.has_all || !self.start.has_all,
            names => names.iter().all(|name| later.keyspace_id(name).is_some()),
        };
        !later.is_baseline && has_wanted
    }

    fn is_in_window(&self, backup: &Backup) -> bool {
        (self.start.timestamp()..=self.limit()).contains(&backup.manifest.timestamp())
    }
}

/// The backups and archives that a target holds for one cluster.
#[derive(Debug, Default)]
pub(crate) struct Inventory {
    /// Backups and baselines, the oldest first.
    pub(crate) backups: Vec<Backup>,
    pub(crate) records: BTreeMap<u32, Record>,
    /// The archives of [`Inventory::archives_needed`], by keyspace ID.
    pub(crate) timelines: BTreeMap<u32, Timeline>,
    /// For every other archive, the timestamps after which its first and last segments begin.
    pub(crate) others: BTreeMap<u32, RangeInclusive<Timestamp>>,
}

/// How one keyspace is restored.
#[derive(Debug)]
pub(crate) struct Selected<'a> {
    pub(crate) backup: &'a Backup,
    /// The timestamp of the restored state.
    pub(crate) at: Timestamp,
    /// The time to show for that state, which a request for this keyspace accepts.
    pub(crate) restorable: Timestamp,
    /// The files of the archive's segments after the backup.
    pub(crate) segments: Vec<Vec<String>>,
}

/// The result of [`Inventory::select`].
#[derive(Debug)]
pub(crate) struct Selection<'a> {
    pub(crate) keyspaces: BTreeMap<String, Selected<'a>>,
    /// One sentence for each keyspace that is left out or ends early.
    pub(crate) warnings: Vec<String>,
}

/// The backup and archive segments that restore a keyspace furthest.
struct Candidate<'a> {
    name: &'a str,
    backup: &'a Backup,
    timeline: Option<&'a Timeline>,
    reach: Reach,
    is_archived: bool,
    is_deleted: bool,
}

impl Candidate<'_> {
    /// Times are given in whole milliseconds, so the millisecond of a backup stands for that backup.
    fn covers(&self, until: Timestamp) -> bool {
        self.reach.reached >= until || until.millis() == self.backup.manifest.timestamp().millis()
    }

    /// The end of the last millisecond that it covers.
    fn last_restorable(&self) -> Timestamp {
        let backup = Timestamp(self.backup.manifest.at | (Timestamp::from_millis(1).0 - 1));
        last_complete_millisecond(self.reach.reached).max(backup)
    }

    fn describe_end(&self) -> String {
        let name = self.name;
        let manifest = &self.backup.manifest;
        if self.reach.reached > manifest.timestamp() {
            format!("the archive of keyspace {name} is complete only up to {}", format_time(self.last_restorable()))
        } else {
            format!("nothing was archived of keyspace {name} directly after backup {}", manifest.id)
        }
    }
}

impl Inventory {
    /// The inventory for restoring a backup itself, without the archive.
    pub(crate) fn of_backup(manifest: Manifest) -> Self {
        Self { backups: vec![Backup { manifest, is_baseline: false, is_intact: true }], ..Self::default() }
    }

    /// Returns the keyspace IDs whose archives a request may need, each with the timestamp of its oldest usable backup.
    pub(crate) fn archives_needed(&self, request: &Request<'_>) -> BTreeMap<u32, Timestamp> {
        let mut needed = BTreeMap::new();
        for name in self.names(request) {
            let newest = self.newest(name, request.start.timestamp());
            let intact = self.newest_intact(name, request.start.timestamp());
            let earlier = intact.into_iter().chain(newest);
            let earlier = earlier.filter(|_| request.is_named(name) || request.start.keyspaces.contains_key(name));
            for backup in earlier.chain(self.backups.iter().filter(|backup| request.is_in_window(backup))) {
                if let Some(id) = backup.keyspace_id(name) {
                    needed.entry(id).or_insert(backup.manifest.timestamp());
                }
            }
        }
        needed
    }

    /// Selects what to restore.
    ///
    /// # Errors
    /// If the requested time cannot be restored, or archive files are damaged without which the latest state is
    /// unknown.
    pub(crate) fn select<'a>(&'a self, request: &Request<'a>) -> Result<Selection<'a>> {
        let (candidates, mut warnings) = self.candidates(request);
        match request.until {
            Some(until) if candidates.iter().any(|candidate| !candidate.covers(until)) => {
                return Err(self.refusal(request, until, &candidates));
            }
            Some(_) => {}
            None => {
                let damages: Vec<String> = candidates.iter().flat_map(|one| one.reach.damages.clone()).collect();
                if !damages.is_empty() {
                    return Err(BackupError::Damaged { damages });
                }
                let newest = candidates.iter().max_by_key(|candidate| candidate.reach.reached);
                warnings.extend(candidates.iter().filter_map(|candidate| ends_early(candidate, newest?)));
            }
        }
        warnings.extend(self.without_backup(request));
        let selected = candidates.into_iter().map(|candidate| {
            let restorable = request.until.unwrap_or_else(|| candidate.last_restorable());
            let Candidate { name, backup, timeline, reach, .. } = candidate;
            let at = reach.reached.min(request.limit());
            let Files { segments, doubtful_until } =
                timeline.map(|timeline| timeline.files(backup.manifest.timestamp(), at)).unwrap_or_default();
            warnings.extend(doubtful_until.map(|until| doubt(name, until.min(at))));
            (name.to_owned(), Selected { backup, at, restorable, segments })
        });
        Ok(Selection { keyspaces: selected.collect(), warnings })
    }

    /// Adds the last earlier time of each keyspace to the `error` about a selected backup whose base is missing.
    pub(crate) fn suggest_earlier_times(
        &self,
        selected: &BTreeMap<String, Selected<'_>>,
        error: BackupError,
    ) -> BackupError {
        let BackupError::Damaged { mut damages } = error else { return error };
        for (name, Selected { backup: broken, .. }) in selected.iter().filter(|(_, one)| !one.backup.is_intact) {
            let id = broken.keyspace_id(name);
            let earlier = self.newest_intact(name, broken.manifest.timestamp());
            let Some(backup) = earlier.filter(|earlier| earlier.keyspace_id(name) == id) else { continue };
            let timeline = id.and_then(|id| self.timelines.get(&id));
            let reach = timeline.unwrap_or(&Timeline::default()).reach(backup.manifest.timestamp());
            let candidate = Candidate { name, backup, timeline, reach, is_archived: true, is_deleted: false };
            let last = format_time(candidate.last_restorable());
            damages.push(format!("keyspace {name} can be restored with --only {name} --at {last}"));
        }
        BackupError::Damaged { damages }
    }

    fn names<'a>(&'a self, request: &Request<'a>) -> BTreeSet<&'a str> {
        if !request.only.is_empty() {
            return request.only.iter().map(String::as_str).collect();
        }
        let later = self.backups.iter().filter(|backup| request.wants_new_keyspaces() && request.is_in_window(backup));
        let manifests = later.map(|backup| &backup.manifest).chain([request.start]);
        manifests.flat_map(|manifest| manifest.keyspaces.keys()).map(String::as_str).collect()
    }

    fn newest(&self, name: &str, limit: Timestamp) -> Option<&Backup> {
        self.backups.iter().rfind(|backup| backup.manifest.timestamp() <= limit && backup.keyspace_id(name).is_some())
    }

    fn newest_intact(&self, name: &str, limit: Timestamp) -> Option<&Backup> {
        let mut intact = self.backups.iter().filter(|backup| backup.is_intact);
        intact.rfind(|backup| backup.manifest.timestamp() <= limit && backup.keyspace_id(name).is_some())
    }

    /// Returns the keyspaces to restore, and a warning for each one that is left out.
    fn candidates<'a>(&'a self, request: &Request<'a>) -> (Vec<Candidate<'a>>, Vec<String>) {
        let mut candidates = Vec::new();
        let mut warnings = Vec::new();
        for candidate in self.names(request).into_iter().filter_map(|name| self.candidate(request, name)) {
            let name = candidate.name;
            let is_new_and_unarchived = !candidate.is_archived && !request.start.keyspaces.contains_key(name);
            if request.is_named(name) {
                candidates.push(candidate);
            } else if candidate.is_deleted {
                warnings.push(format!(
                    "keyspace {name} was deleted and is not restored: --only {name} --at latest restores its last archived state"
                ));
            } else if is_new_and_unarchived && request.until.is_some_and(|until| !candidate.covers(until)) {
                let id = &candidate.backup.manifest.id;
                warnings.push(format!("keyspace {name} has no archive and is not restored: backup {id} contains it"));
            } else {
                candidates.push(candidate);
            }
        }
        (candidates, warnings)
    }

    /// A name means the last keyspace that had it. A later backup is used only if it leads further than the requested
    /// one.
    fn candidate<'a>(&'a self, request: &Request<'_>, name: &'a str) -> Option<Candidate<'a>> {
        let limit = request.limit();
        let newest = self.newest(name, limit)?;
        let id = newest.keyspace_id(name)?;
        let timeline = self.timelines.get(&id);
        let is_archived = self.is_archived(id);
        let follow = |backup: &'a Backup| {
            let since = backup.manifest.timestamp();
            (backup, timeline.unwrap_or(&Timeline::default()).reach(since))
        };
        let is_usable = |backup: &&Backup| backup.is_intact && backup.keyspace_id(name) == Some(id);
        let is_start = |backup: &&Backup| !backup.is_baseline && backup.manifest.id == request.start.id;
        let start = self.backups.iter().find(is_start).filter(is_usable).map(follow);
        let best = follow(newest);
        let is_as_good = |(_, reach): &(&Backup, Reach)| {
            // If the archive ends within the millisecond of the newest backup, only that backup stands for it.
            let passes_newest = reach.reached.millis() > newest.manifest.timestamp().millis();
            reach.reached >= limit || passes_newest && reach.reached >= best.1.reached
        };
        // Without an archive, the user's choice of an older backup stands.
        let start = start.filter(|start| is_as_good(start) || !is_archived && request.passed_over(newest));
        // The newest backup may have lost its base.
        let intact = || self.newest_intact(name, limit).filter(is_usable).map(follow).filter(is_as_good);
        let (backup, reach) = start.or_else(intact).unwrap_or(best);
        // Archives of earlier builds have no records, but a later backup of all keyspaces also shows a deletion.
        let shows_deletion = |later: &Backup| {
            let at = later.manifest.timestamp();
            later.manifest.has_all && later.keyspace_id(name).is_none() && reach.reached < at && at <= limit
        };
        let is_deleted = self.is_deleted(id, limit) || is_archived && self.backups.iter().any(shows_deletion);
        Some(Candidate { name, backup, timeline, reach, is_archived, is_deleted })
    }

    /// Whether a keyspace of [`Inventory::archives_needed`] has any archive files.
    pub(crate) fn is_archived(&self, id: u32) -> bool {
        self.timelines.get(&id).is_some_and(|timeline| !timeline.is_empty())
    }

    fn is_deleted(&self, id: u32, limit: Timestamp) -> bool {
        self.records.get(&id).is_some_and(|record| record.is_deleted_by(limit))
    }

    /// Warns of keyspaces whose changes were archived after the backup, but which no backup contains.
    fn without_backup(&self, request: &Request<'_>) -> Vec<String> {
        let names = self.names(request);
        let warning = |(id, begins): (&u32, &RangeInclusive<Timestamp>)| {
            let name = self.records.get(id).map(|record| record.name.as_str());
            let is_wanted = request.wants_new_keyspaces() || name.is_some_and(|name| names.contains(name));
            let existed = *begins.end() > request.start.timestamp() && *begins.start() <= request.limit();
            (is_wanted && existed && !self.is_deleted(*id, request.limit())).then(|| {
                let keyspace =
                    name.map_or_else(|| format!("the keyspace with ID {id}"), |name| format!("keyspace {name}"));
                let since = format_time(*begins.start());
                format!("the changes of {keyspace} since {since} are not restored: it had no backup yet")
            })
        };
        self.others.iter().filter_map(warning).collect()
    }

    fn refusal(&self, request: &Request<'_>, until: Timestamp, candidates: &[Candidate<'_>]) -> BackupError {
        let short: Vec<_> = candidates.iter().filter(|candidate| !candidate.covers(until)).collect();
        let reasons: Vec<String> = short.iter().map(|candidate| candidate.describe_end()).collect();
        let last = format_time(self.last_restorable(request, until));
        let why = format!("the last restorable time before the requested one is {last}: {}", reasons.join("; "));
        let damages: Vec<String> = short.iter().flat_map(|candidate| candidate.reach.damages.clone()).collect();
        if !damages.is_empty() {
            return BackupError::Damaged { damages: damages.into_iter().chain([why]).collect() };
        }
        let advice = "pass that time to --at, choose other keyspaces with --only, or restore all that is archived with \
                      --at latest; kvctl backup list shows the restorable times of each keyspace";
        BackupError::refused(why, advice)
    }

    /// Steps back until all keyspaces are covered: the last time of one keyspace may lie in a gap of another.
    fn last_restorable(&self, request: &Request<'_>, mut until: Timestamp) -> Timestamp {
        while until >= request.start.timestamp() {
            let (candidates, _) = self.candidates(&Request { until: Some(until), ..*request });
            let short = candidates.iter().filter(|candidate| !candidate.covers(until));
            let Some(earlier) = short.map(Candidate::last_restorable).min() else { break };
            until = earlier;
        }
        until
    }
}

fn doubt(name: &str, until: Timestamp) -> String {
    format!(
        "keyspace {name} may lack changes up to {} if release 0.1.1 or earlier has pruned the target: the archive does not \
         show whether one of its segments had a predecessor",
        format_time(until)
    )
}

/// Warns if the latest state of an archived keyspace is older than its archive, or than the `newest` keyspace.
fn ends_early(candidate: &Candidate<'_>, newest: &Candidate<'_>) -> Option<String> {
    let Candidate { name, reach, is_archived, is_deleted, .. } = candidate;
    let why = if let Some(resumes) = reach.resumes {
        format!("its archive has a gap, and the changes since {} have no backup to start from", format_time(resumes))
    } else if *is_deleted {
        "it was deleted afterwards".to_owned()
    } else if *is_archived && reach.reached < newest.reach.reached {
        let others = format_time(newest.last_restorable());
        format!("its archive ends there, while other keyspaces are restored up to {others}")
    } else {
        return None;
    };
    Some(format!("keyspace {name} is restored only up to {}: {why}", format_time(candidate.last_restorable())))
}

#[cfg(test)]
mod tests;
