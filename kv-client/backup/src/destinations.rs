//! Inspects the keyspaces that a restore writes to, and decides for each whether to fill, continue or refuse it.
//!
//! Invariants: without `overwrite`, a restore writes only to empty keyspaces and to its own unfinished work.
//!
//! Not here: the markers of unfinished restores (`resume`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::TryStreamExt as _;
use kv_client::latest::admin::{Keyspace, KeyspaceState, ListKeyspacesRequest};
use kv_client::latest::changefeed::barrier_timestamp;
use kv_client::{Client, Timestamp};
use kv_proto::bookmark::is_marker;
use kv_proto::ids::SYSTEM_KEYSPACE;
use kv_proto::pb::v1::KeyspaceIdentity;
use kv_proto::redis_rows::BlockingSetting;
use kv_proto::schedules::ARCHIVE_RETENTION_SECONDS;

use crate::encryption::tenants::DestinationTenants;
use crate::error::{BackupError, ErrorContext as _, Result};
use crate::etcd;
use crate::etcd::SeenKeyspace;
use crate::manifest::{Manifest, Settings};
use crate::redis_values::user_keys;
use crate::resume::{Marker, Markers, Origin, SourceState};

/// The state of a destination keyspace's settings before the restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Destination {
    Absent,
    /// It exists with default settings, or as a restore creates it. The backup's settings replace them.
    Unconfigured,
    /// It exists with default settings, and the backup differs only in that fast failover is off.
    OtherFailover,
    /// It exists with its own settings, or with those of the backup. They are kept.
    Configured,
}

/// What a restore does with a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Work {
    /// Marks it as unfinished and writes all keys.
    Fill,
    /// Marks it as unfinished and writes the keys that an interrupted attempt did not.
    Resume,
    /// Writes all keys among its existing ones. It needs no marker, because repeating that is always allowed.
    Overwrite,
    /// Writes nothing, because an interrupted attempt completed it.
    Skip,
}

/// What an interrupted restore did to a keyspace.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Interrupted<'a> {
    pub(crate) origin: &'a Origin,
    pub(crate) state: &'a SourceState,
    pub(crate) is_complete: bool,
}

#[derive(Debug)]
struct Existing {
    keyspace_id: u32,
    settings: Settings,
    is_empty: bool,
    marker: Option<Marker>,
}

/// The keyspaces that exist before the restore.
#[derive(Debug)]
pub(crate) struct Destinations {
    listed: Vec<Keyspace>,
    /// Those that the restore writes to, by name.
    existing: BTreeMap<String, Existing>,
    /// Those that the restore has created since, by name.
    created: BTreeMap<String, KeyspaceIdentity>,
}

impl Destinations {
    /// Inspects the keyspaces with these names.
    pub(crate) async fn read(client: &Client, names: &BTreeSet<&str>, markers: &mut Markers<'_>) -> Result<Self> {
        let listed = client.admin().latest().list_keyspaces(ListKeyspacesRequest {}).await;
        let listed = listed.doing(|| "list keyspaces".to_owned())?.keyspaces;
        let listed: Vec<_> = listed.into_iter().filter_map(|listing| listing.keyspace).collect();
        let mut existing = BTreeMap::new();
        for keyspace in listed.iter().filter(|keyspace| names.contains(keyspace.name.as_str())) {
            let name = &keyspace.name;
            // Nodes of earlier releases list the marker.
            let first = user_keys(&client.keyspace(name)).keys_only().limit(2).stream().try_collect::<Vec<_>>().await;
            let first = first.doing(|| format!("check whether keyspace {name} is empty"))?;
            let found = Existing {
                keyspace_id: keyspace.keyspace_id,
                settings: Settings::of(keyspace),
                is_empty: first.iter().all(|entry| is_marker(&entry.key)),
                marker: markers.read(name).await?,
            };
            existing.insert(name.clone(), found);
        }
        Ok(Self { listed, existing, created: BTreeMap::new() })
    }

    pub(crate) fn note_created(&mut self, name: &str, identity: KeyspaceIdentity) {
        self.created.insert(name.to_owned(), identity);
    }

    /// Returns the keyspace that the restore has inspected or created under a name. Its updates must reach no other.
    pub(crate) fn identity(&self, name: &str) -> Option<KeyspaceIdentity> {
        let listed = || self.listed.iter().find(|keyspace| keyspace.name == name).map(Keyspace::identity);
        self.created.get(name).copied().or_else(listed)
    }

    /// Returns a ready keyspace, from which the cluster's time can be read. It prefers a destination, because the user
    /// may have no access to the others.
    pub(crate) fn any(&self) -> Option<&str> {
        let is_usable = |one: &&Keyspace| one.keyspace_id != SYSTEM_KEYSPACE.0 && one.state() == KeyspaceState::Ready;
        let names = self.listed.iter().filter(is_usable).map(|keyspace| keyspace.name.as_str());
        names.min_by_key(|name| !self.existing.contains_key(*name))
    }

    pub(crate) fn keyspace_id(&self, name: &str) -> Option<u32> {
        self.existing.get(name).map(|existing| existing.keyspace_id)
    }

    /// Returns the state of an etcd keyspace on which its closing and opening depend.
    pub(crate) fn seen(&self, name: &str) -> SeenKeyspace {
        let identity = self.identity(name);
        let listed = self.listed.iter().find(|keyspace| keyspace.name == name && Some(keyspace.identity()) == identity);
        listed.map_or(SeenKeyspace { identity, etcd_generation: None }, SeenKeyspace::of)
    }

    pub(crate) fn destination(&self, name: &str, backed_up: &Settings) -> Destination {
        let Some(Existing { settings, .. }) = self.existing.get(name) else { return Destination::Absent };
        // A backup schedule sets this retention, so it does not show that the operator has configured the keyspace.
        let is_of_schedule = !settings.is_etcd && settings.retention_seconds == ARCHIVE_RETENTION_SECONDS;
        let without_schedule = |settings: &Settings| match settings.retention_seconds {
            ARCHIVE_RETENTION_SECONDS if is_of_schedule => Settings { retention_seconds: 0, ..settings.clone() },
            _ => settings.clone(),
        };
        let (settings, backed_up) = (&without_schedule(settings), &without_schedule(backed_up));
        // An update that changes nothing would still need the permission to manage.
        if settings.are_default() && backed_up.are_default() {
            let turns_off = backed_up.without_fast_failover && !settings.without_fast_failover;
            return if turns_off { Destination::OtherFailover } else { Destination::Configured };
        }
        // A restore sets the audit level when it creates a keyspace, and the other settings at its end.
        let audit = if settings.audit == backed_up.audit { 0 } else { settings.audit };
        if (Settings { audit, ..settings.clone() }).are_default() {
            Destination::Unconfigured
        } else {
            Destination::Configured
        }
    }

    pub(crate) fn interrupted(&self, name: &str) -> Option<Interrupted<'_>> {
        let existing = self.existing.get(name)?;
        if let Some(Marker { origin, state, .. }) = &existing.marker {
            return Some(Interrupted { origin, state, is_complete: false });
        }
        self.existing.values().filter_map(|other| other.marker.as_ref()).find_map(
            |Marker { origin, finished, .. }| {
                Some(Interrupted { origin, state: finished.get(&existing.keyspace_id)?, is_complete: true })
            },
        )
    }

    /// Returns how the same command began earlier, if it was interrupted after it had written keys. By then it had
    /// marked all its keyspaces.
    pub(crate) fn repeated(&self, command: &str) -> Option<&Origin> {
        let written = self.existing.iter().filter(|(_, existing)| !existing.is_empty);
        let mut origins = written.filter_map(|(name, _)| Some(self.interrupted(name)?.origin));
        origins.find(|origin| origin.is_repeated_by(command))
    }

    /// Decides what to do with the keyspace `to`, which is to receive `wanted`, the state of the keyspace `from`.
    pub(crate) fn work(&self, from: &str, to: &str, wanted: &SourceState, overwrite: bool) -> Result<Work> {
        if self.existing.get(to).is_none_or(|existing| existing.is_empty) {
            return Ok(Work::Fill);
        }
        match self.interrupted(to) {
            Some(Interrupted { state, is_complete: false, .. }) if state == wanted => {
                Ok(if overwrite { Work::Fill } else { Work::Resume })
            }
            Some(Interrupted { origin, is_complete: false, .. }) if !overwrite => Err(unfinished(to, origin)),
            Some(Interrupted { state, .. }) if state == wanted && !overwrite => Ok(Work::Skip),
            Some(_) | None if overwrite => Ok(Work::Overwrite),
            Some(_) | None => Err(self.not_empty(from, to)),
        }
    }

    fn not_empty(&self, from: &str, to: &str) -> BackupError {
        let advice = format!("{}, --overwrite replaces existing keys", elsewhere(from));
        let advice = match self.listed.iter().find(|keyspace| keyspace.name == to) {
            Some(found) if found.is_staging() => format!("run `kvctl keyspace delete {to}`, and repeat the restore"),
            Some(found) if found.etcd.is_some() => format!("--replace replaces the whole store, {advice}"),
            Some(_) | None => advice,
        };
        BackupError::refused(format!("keyspace {to} is not empty"), advice)
    }

    /// Checks that the existing keyspaces have the tenant and the kind that the backup needs. Returns the tenants.
    pub(crate) async fn check(
        &self,
        client: &Client,
        manifest: &Manifest,
        chosen: &BTreeMap<String, String>,
    ) -> Result<DestinationTenants> {
        let tenants = check_tenants(client, manifest, chosen, &self.listed).await?;
        for (from, to) in chosen {
            if from != to && manifest.keyspaces.get(from).is_some_and(|backup| blocks_redis(to, &backup.settings)) {
                let why =
                    format!("{to} stores a Redis database, which cannot be a range keyspace or have a maximum age");
                return Err(BackupError::refused(why, elsewhere(from)));
            }
            let both = manifest.keyspaces.get(from).zip(self.existing.get(to));
            if let Some((backup, existing)) = both
                && backup.settings.is_etcd != existing.settings.is_etcd
            {
                let place = if backup.settings.is_etcd { "the backup" } else { "the cluster" };
                let why = format!("keyspace {to} is an etcd keyspace only in {place}");
                return Err(BackupError::refused(why, elsewhere(from)));
            }
            if manifest.keyspaces.get(from).is_some_and(|backup| backup.settings.is_etcd) {
                etcd::check_level(client, to).await?;
            }
            if both.is_some_and(|(backup, existing)| backup.settings.is_range != existing.settings.is_range) {
                let why = format!("keyspace {to} is of a different kind (hash or range) than in the backup");
                return Err(BackupError::refused(why, elsewhere(from)));
            }
        }
        Ok(tenants)
    }
}

fn blocks_redis(name: &str, settings: &Settings) -> bool {
    let kind = settings.create(name).kind;
    let keyspace =
        Keyspace { name: name.to_owned(), kind, max_age_seconds: settings.max_age_seconds, ..Keyspace::default() };
    BlockingSetting::of(&keyspace).is_some()
}

fn elsewhere(from: &str) -> String {
    format!("--rename {from}=NEW restores it under another name")
}

fn unfinished(name: &str, Origin { command, backup_id, .. }: &Origin) -> BackupError {
    let why =
        format!("keyspace {name} holds an unfinished restore of another backup or point in time (backup {backup_id})");
    let finish = if command.is_empty() {
        "repeat that restore".to_owned()
    } else {
        format!("run `{command}`, with --users if it had that option,")
    };
    let mix = if command.ends_with("--replace") { "" } else { "; --overwrite keeps the keys of both restores" };
    let advice = format!("{finish} to finish it, or delete the keyspace{mix}");
    BackupError::refused(why, advice)
}

/// Checks that each encrypted keyspace is restored into its own tenant.
async fn check_tenants(
    client: &Client,
    manifest: &Manifest,
    chosen: &BTreeMap<String, String>,
    listed: &[Keyspace],
) -> Result<DestinationTenants> {
    let encrypted = chosen.iter().filter_map(|(from, to)| {
        let tenant = manifest.keyspaces.get(from)?.sealed_for.as_deref()?;
        Some((from, tenant, listed.iter().find(|keyspace| keyspace.name == *to)))
    });
    let encrypted: Vec<_> = encrypted.collect();
    let needed: Vec<&str> = encrypted.iter().map(|(_, tenant, _)| *tenant).collect();
    let tenants = DestinationTenants::read(client, &needed).await?;
    encrypted.into_iter().try_for_each(|(from, tenant, existing)| tenants.check(from, tenant, existing))?;
    Ok(tenants)
}

/// Checks that the cluster's time is after `at`. Otherwise versions would go backwards, and clients would take new
/// values for older ones.
pub(crate) async fn check_clock(keyspace: &kv_client::Keyspace, at: Timestamp) -> Result<()> {
    let doing = || format!("read the current timestamp of keyspace {}", keyspace.name());
    let now = barrier_timestamp(keyspace).await.doing(doing)?;
    if now > at {
        return Ok(());
    }
    let behind = Duration::from_millis(at.millis().saturating_sub(now.millis()));
    let why = format!("this cluster's clocks are {behind:?} behind the backup");
    Err(BackupError::refused(why, "correct the clocks, or wait that long"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(at: u64) -> SourceState {
        SourceState { at, ..SourceState::default() }
    }

    /// A restore of timestamp 7 has completed "done", has written a part of "half", and has not begun "later".
    fn destinations() -> Destinations {
        let marker = |finished| Some(Marker { state: state(7), finished, ..Marker::default() });
        let keyspace =
            |keyspace_id, is_empty, marker| Existing { keyspace_id, settings: Settings::default(), is_empty, marker };
        let existing = [
            ("done", keyspace(2, false, None)),
            ("half", keyspace(3, false, marker(BTreeMap::new()))),
            ("later", keyspace(4, true, marker(BTreeMap::from([(2, state(7))])))),
            ("live", keyspace(5, false, None)),
        ];
        let existing = existing.map(|(name, one)| (name.to_owned(), one)).into();
        Destinations { listed: Vec::new(), existing, created: BTreeMap::new() }
    }

    #[test]
    fn a_restore_continues_only_its_own_unfinished_work() {
        use Work::{Fill, Overwrite, Resume, Skip};
        let works = |at, overwrite| {
            ["done", "half", "later", "live", "absent"]
                .map(|name| destinations().work(name, name, &state(at), overwrite).ok())
        };
        assert_eq!(works(7, false), [Some(Skip), Some(Resume), Some(Fill), None, Some(Fill)]);
        assert_eq!(works(7, true), [Overwrite, Fill, Fill, Overwrite, Fill].map(Some));
        assert_eq!(works(8, false), [None, None, Some(Fill), None, Some(Fill)]);
        assert_eq!(works(8, true), [Overwrite, Overwrite, Fill, Overwrite, Fill].map(Some));
    }

    #[test]
    fn fast_failover_is_turned_off_as_in_the_backup_and_does_not_make_a_keyspace_configured() {
        let off = Settings { without_fast_failover: true, ..Settings::default() };
        let mut destinations = destinations();
        assert_eq!(destinations.destination("half", &off), Destination::OtherFailover);
        destinations.existing.get_mut("half").unwrap().settings = off.clone();
        assert_eq!(destinations.destination("half", &off), Destination::Configured);
        let retained = Settings { retention_seconds: 60, ..Settings::default() };
        assert_eq!(destinations.destination("half", &retained), Destination::Unconfigured);
    }

    #[test]
    fn a_keyspace_that_a_restore_created_with_an_audit_level_still_gets_its_settings() {
        let audited = Settings { audit: 2, ..Settings::default() };
        let mut destinations = destinations();
        destinations.existing.get_mut("half").unwrap().settings = audited.clone();
        assert_eq!(destinations.destination("half", &audited), Destination::Unconfigured);
        assert_eq!(destinations.destination("half", &Settings::default()), Destination::Configured);
    }
}
