//! `kvctl keyspace`: lists, creates, updates and deletes keyspaces, which are named sets of keys with their own
//! policies.
//!
//! Not here: the shards of a keyspace (`shard`).

pub(crate) mod effects;
mod etcd_store;
pub(crate) mod failover;
pub(crate) mod identity;
pub(crate) mod replicas;
pub(crate) mod tenant;

use std::io::IsTerminal as _;
use std::time::Duration;

use bytesize::ByteSize;
use clap::Subcommand;
use kv_client::latest::access::AuditLevel;
use kv_proto::errors::ServiceError;
use kv_proto::levels::ETCD;
use kv_proto::pb::admin::v1::{
    CreateKeyspaceRequest, Keyspace, KeyspaceKind, KeyspaceListing, KeyspaceState, LeaderZones, SplitMode,
    UpdateKeyspaceRequest,
};
use kv_view::doctor::redis_keyspaces::blocks_redis;
use kv_view::etcd_store::StoreView;
use kv_view::human;
use kv_view::keyspaces::{KeyspaceView, shown_fast_failover, shown_kind, shown_state};
use serde_json::{Map, json};

use self::failover::FastFailoverArg;
use crate::commands::cluster::action::WaitArgs;
use crate::context::Context;
use crate::io::duration;
use crate::io::exit::{Exit, Failure, upgrade_needed};
use crate::io::output::{Grid, Text, toned};
use crate::io::style::Tone;
use crate::io::values;

/// Subcommands of `keyspace`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum KeyspaceCommand {
    /// List keyspaces
    #[command(visible_alias = "ls")]
    List,
    /// Show one keyspace, and the revisions, quota and watchers of an etcd keyspace
    Describe {
        /// Keyspace name
        name: String,
    },
    /// Create a keyspace
    Create(CreateArgs),
    /// Change a keyspace's settings online
    Update {
        /// Keyspace name
        name: String,
        #[command(flatten)]
        changes: KeyspaceChanges,
        /// Do not prompt for confirmation of a change that discards data
        #[arg(long, short)]
        yes: bool,
        /// With --replicas: return before all shards have them
        #[arg(long)]
        no_wait: bool,
    },
    /// Delete a keyspace with all its data
    #[command(visible_alias = "rm")]
    Delete {
        /// Keyspace name
        name: String,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

/// The settings that `keyspace update` can change.
#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = true)]
pub(crate) struct KeyspaceChanges {
    /// Voters per shard: 1, 3, 5 or 7; the keyspace keeps serving while they are added or removed
    #[arg(long, value_name = "N")]
    replicas: Option<u32>,
    /// Which key accesses go to the audit log: writes, all or off
    #[arg(long, value_name = "LEVEL", hide_possible_values = true)]
    audit: Option<AuditLevelArg>,
    /// Maximum TTL of keys written from now on; 0s for no limit
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    max_age: Option<Duration>,
    /// Automatic shard splitting: auto or off
    #[arg(long, value_name = "MODE", hide_possible_values = true)]
    split: Option<SplitModeArg>,
    /// Size at which shards split, such as 2GiB; 0 for the cluster's default
    #[arg(long, value_name = "SIZE")]
    split_size: Option<ByteSize>,
    /// How long to keep overwritten versions for snapshot reads and resumed watches; 0s keeps none
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    retention: Option<Duration>,
    /// Preferred zones for shard leaders; '' for any zone
    #[arg(long, value_name = "ZONE,...", value_delimiter = ',')]
    leader_zones: Option<Vec<String>>,
    /// Replace a crashed leader at once, at the cost of slower lease reads: on or off
    #[arg(long, value_name = "MODE", hide_possible_values = true)]
    fast_failover: Option<FastFailoverArg>,
    /// Add a keyspace that has no tenant to this one, which must not be encrypted
    #[arg(long, value_name = "TENANT", conflicts_with = "detach_tenant")]
    tenant: Option<String>,
    /// Remove the keyspace from a tenant that was deleted, as `kvctl doctor` advises
    #[arg(long)]
    detach_tenant: bool,
}

/// Parses a duration that is sent in whole seconds, where 0 turns the setting off.
fn seconds(text: &str) -> Result<Duration, String> {
    let parsed = duration::parse(text)?;
    if parsed.as_secs() == 0 && !parsed.is_zero() {
        return Err("must be at least 1s, or 0s to turn it off".to_owned());
    }
    Ok(parsed)
}

impl KeyspaceChanges {
    fn request(&self, name: &str) -> UpdateKeyspaceRequest {
        let zones = |zones: &Vec<String>| LeaderZones {
            zones: zones.iter().map(|zone| zone.trim().to_owned()).filter(|zone| !zone.is_empty()).collect(),
        };
        UpdateKeyspaceRequest {
            name: name.to_owned(),
            audit: self.audit.map_or(0, |level| AuditLevel::from(level).into()),
            max_age_seconds: self.max_age.map(|age| age.as_secs()),
            split: self.split.map_or(0, |mode| SplitMode::from(mode).into()),
            split_bytes: self.split_size.map(|size| size.as_u64()),
            leader_zones: self.leader_zones.as_ref().map(zones),
            retention_seconds: self.retention.map(|retention| retention.as_secs()),
            fast_failover: self.fast_failover.map(FastFailoverArg::is_on),
            replicas: self.replicas,
            tenant: self.tenant.clone(),
            detach_tenant: self.detach_tenant.then_some(true),
            ..UpdateKeyspaceRequest::default()
        }
    }
}

/// The values of `--split`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum SplitModeArg {
    /// Split shards by size and load
    Auto,
    /// Split shards only with `shard split`
    Off,
}

impl From<SplitModeArg> for SplitMode {
    fn from(mode: SplitModeArg) -> Self {
        match mode {
            SplitModeArg::Auto => Self::Auto,
            SplitModeArg::Off => Self::Off,
        }
    }
}

/// Arguments of `keyspace create`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Keyspace name
    name: String,
    /// Distribute keys evenly by hash; scans return hash order (default)
    #[arg(long, conflicts_with = "range")]
    hash: bool,
    /// Keep keys sorted; scans return key order
    #[arg(long)]
    range: bool,
    /// Serve the etcd API: sorted keys, one shard, and a retention of 1h in place of 0s
    #[arg(long, conflicts_with = "hash")]
    etcd: bool,
    /// Voters per shard: 1, 3, 5 or 7; 0 for the cluster's default
    #[arg(long, default_value_t = 0, value_name = "N")]
    replicas: u32,
    /// Initial number of shards; 0 for the cluster's default, or 1 for a Redis database
    #[arg(long, default_value_t = 0, value_name = "N", conflicts_with = "range")]
    shards: u32,
    /// With --range: a split point between initial shards, in --key-encoding; repeatable
    #[arg(long, value_name = "KEY", requires = "range")]
    split: Vec<String>,
    /// How long to keep overwritten versions for snapshot reads and resumed watches
    #[arg(long, default_value = "0s", value_name = "DURATION", value_parser = seconds)]
    retention: Duration,
    /// The owning tenant, whose quotas and encryption apply; an encrypted one cannot be added later
    #[arg(long, value_name = "TENANT")]
    tenant: Option<String>,
    /// Which key accesses go to the audit log: writes, all or off
    #[arg(long, value_name = "LEVEL", hide_possible_values = true)]
    audit: Option<AuditLevelArg>,
    /// Maximum TTL of every key, counted from its write; 0s for no limit
    #[arg(long, default_value = "0s", value_name = "DURATION", value_parser = seconds)]
    max_age: Duration,
    /// Replace a crashed leader at once, at the cost of slower lease reads: on (default) or off
    #[arg(long, value_name = "MODE", hide_possible_values = true)]
    fast_failover: Option<FastFailoverArg>,
    /// Return before the keyspace is ready
    #[arg(long)]
    no_wait: bool,
}

/// The values of `--audit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum AuditLevelArg {
    /// Audit no key accesses
    Off,
    /// Audit writes
    Writes,
    /// Audit reads and writes
    All,
}

impl From<AuditLevelArg> for AuditLevel {
    fn from(level: AuditLevelArg) -> Self {
        match level {
            AuditLevelArg::Off => Self::Off,
            AuditLevelArg::Writes => Self::Writes,
            AuditLevelArg::All => Self::All,
        }
    }
}

impl Context {
    /// Runs `keyspace`.
    pub(crate) async fn keyspace(&self, command: &KeyspaceCommand) -> Result<Exit, Failure> {
        match command {
            KeyspaceCommand::List => {
                let keyspaces = self.keyspaces().await?;
                let json = json!({ "keyspaces": keyspaces.iter().map(KeyspaceView::of).collect::<Vec<_>>() });
                self.output.show(json, |style| table(&keyspaces).render(style))?;
                Ok(Exit::Ok)
            }
            KeyspaceCommand::Describe { name } => self.describe_keyspace(name).await,
            KeyspaceCommand::Create(args) => self.create_keyspace(args).await,
            KeyspaceCommand::Update { name, changes, yes, no_wait } => {
                self.update_keyspace(changes.request(name), *yes, WaitArgs { no_wait: *no_wait }).await
            }
            KeyspaceCommand::Delete { name, yes } => self.delete_keyspace(name, *yes).await,
        }
    }

    async fn describe_keyspace(&self, name: &str) -> Result<Exit, Failure> {
        let is_named = |listing: &KeyspaceListing| listing.keyspace.as_ref().is_some_and(|found| found.name == name);
        let listing = self.keyspaces().await?.into_iter().find(is_named);
        let listing = listing.ok_or_else(|| Failure::service(&ServiceError::KeyspaceNotFound { name: name.into() }))?;
        let is_etcd = listing.keyspace.as_ref().is_some_and(|keyspace| keyspace.etcd.is_some());
        let store = if is_etcd { self.etcd_store(name).await? } else { StoreView::of(name, None, &[]) };
        let mut json = Map::from_iter([("keyspace".to_owned(), json!(KeyspaceView::of(&listing)))]);
        json.extend(json!(store).as_object().cloned().unwrap_or_default());
        self.output.show(json.into(), |style| {
            let table = table(std::slice::from_ref(&listing)).render(style);
            let line = |(label, text): (&str, String)| format!("{}: {text}", label.to_lowercase());
            let lines: Vec<_> = store.facts().into_iter().map(line).collect();
            if lines.is_empty() { table } else { format!("{table}\n\n{}", lines.join("\n")) }
        })?;
        Ok(Exit::Ok)
    }

    async fn update_keyspace(
        &self,
        request: UpdateKeyspaceRequest,
        yes: bool,
        waiting: WaitArgs,
    ) -> Result<Exit, Failure> {
        let name = values::show(request.name.as_bytes());
        let fast_failover = request.fast_failover;
        self.check_failover_level(fast_failover).await?;
        let adds_tenant = request.tenant.is_some();
        self.check_tenant_level(adds_tenant).await?;
        let seen = self.keyspace_identity(&request.name).await?;
        let request = request.bound_to(seen);
        let losses = self.update_losses(&request).await?;
        let warnings: Vec<_> = losses.iter().map(|loss| format!("keyspace {name}: discards {loss}")).collect();
        self.confirm_losses(&warnings, yes).await?;
        let zones = request.leader_zones.clone().unwrap_or_default().zones;
        let detaches_tenant = request.detach_tenant();
        let voters = request.replicas;
        let changed = self.write(&format!("change keyspace {name}"), self.admin().update_keyspace(request)).await?;
        if detaches_tenant && changed.keyspace.as_ref().is_some_and(|keyspace| keyspace.tenant_id != 0) {
            let why = format!("keyspace {name} keeps its tenant, because a node's build lacks --detach-tenant");
            return Err(Failure::no("REFUSED", why).advise("upgrade all nodes, and repeat the command"));
        }
        tenant::check_applied(adds_tenant, changed.keyspace.as_ref())?;
        failover::check_applied(fast_failover, changed.keyspace.as_ref())?;
        self.note_blocked_database(changed.keyspace.as_ref());
        self.note_empty_zones(&zones).await;
        self.follow_replicas(voters, changed.keyspace.as_ref(), waiting).await?;
        let listing = KeyspaceListing { keyspace: changed.keyspace, shards: 0 };
        let json = json!({ "keyspace": KeyspaceView::of(&listing), "discards": losses });
        self.output.show(json, |_| format!("keyspace {name} is changed"))?;
        Ok(Exit::Ok)
    }

    /// Returns the data that an update discards. Returns nothing for an update that the cluster is going to refuse.
    async fn update_losses(&self, request: &UpdateKeyspaceRequest) -> Result<Vec<String>, Failure> {
        if request.retention_seconds.is_none() && request.max_age_seconds.is_none() && request.replicas.is_none() {
            return Ok(Vec::new());
        }
        let listings = match self.keyspaces().await {
            Ok(listings) => listings,
            // An update needs only the permission `manage`, and the list needs `observe`.
            Err(failure) if failure.exit == Exit::No => {
                self.output.alert(&format!("warning: this change may discard data: {}", failure.message()));
                return Ok(Vec::new());
            }
            Err(failure) => return Err(failure),
        };
        let mut keyspaces = listings.into_iter().filter_map(|listing| listing.keyspace);
        let Some(current) = keyspaces.find(|keyspace| keyspace.name == request.name) else { return Ok(Vec::new()) };
        let updated = Keyspace { max_age_seconds: request.max_age_seconds.unwrap_or(0), ..current.clone() };
        let breaks_etcd =
            current.etcd.is_some() && (request.retention_seconds == Some(0) || updated.max_age_seconds > 0);
        if breaks_etcd || (blocks_redis(&updated) && !blocks_redis(&current)) {
            return Ok(Vec::new());
        }
        Ok(effects::update_losses(&current, request))
    }

    /// Warns about changes of settings that discard data, and prompts in a terminal. A script is not stopped, because
    /// earlier releases made these changes without `--yes`.
    pub(crate) async fn confirm_losses(&self, warnings: &[String], yes: bool) -> Result<(), Failure> {
        for warning in warnings {
            self.output.alert(&format!("warning: {warning}"));
        }
        if yes || warnings.is_empty() || !std::io::stdin().is_terminal() {
            return Ok(());
        }
        self.confirm_that("Discard this data? Type yes:", "this discards data", "nothing was changed").await
    }

    /// The change stands even if the catalog cannot be read.
    async fn note_empty_zones(&self, zones: &[String]) {
        if !zones.is_empty()
            && let Ok(catalog) = self.catalog().await
            && let Some(note) = effects::empty_zones(zones, &catalog.nodes)
        {
            self.output.alert(&format!("warning: {note}"));
        }
    }

    /// Nodes of earlier releases accept settings that block a Redis database, and a restore keeps them.
    fn note_blocked_database(&self, keyspace: Option<&Keyspace>) {
        if let Some(Keyspace { name, .. }) = keyspace.filter(|keyspace| blocks_redis(keyspace)) {
            self.output
                .note(&format!("Redis commands on {name} are refused: it is a range keyspace or has a maximum age"));
        }
    }

    async fn create_keyspace(&self, args: &CreateArgs) -> Result<Exit, Failure> {
        let mut split_keys = args.split.iter().map(|key| self.key(key)).collect::<Result<Vec<_>, _>>()?;
        split_keys.sort();
        if let [only] = &args.split[..]
            && only.contains(',')
        {
            self.output.note(&format!("{only:?} is one split point: repeat --split for each further one"));
        }
        let shards = if split_keys.is_empty() { args.shards } else { u32::try_from(split_keys.len() + 1).unwrap_or(0) };
        let fast_failover = args.fast_failover.map(FastFailoverArg::is_on);
        self.check_failover_level(fast_failover).await?;
        let request = CreateKeyspaceRequest {
            name: args.name.clone(),
            kind: if args.range || args.etcd { KeyspaceKind::Range } else { KeyspaceKind::Hash }.into(),
            replicas: args.replicas,
            retention_seconds: args.retention.as_secs(),
            shards,
            split_keys,
            tenant: args.tenant.clone().unwrap_or_default(),
            audit: args.audit.map_or(0, |level| AuditLevel::from(level).into()),
            max_age_seconds: args.max_age.as_secs(),
            etcd: args.etcd,
            fast_failover,
            is_restoring: false,
            replaces_keyspace_id: 0,
            is_first_use: false,
            is_redis_copy: false,
        };
        let name = values::show(args.name.as_bytes());
        let doing = format!("create keyspace {name}");
        // A node of an earlier release ignores the flag. The level is hidden from a user who may not observe.
        let too_old = || Failure::no("REFUSED", upgrade_needed("etcd keyspaces", ETCD));
        if args.etcd && self.feature_levels().await.is_ok_and(|(level, _)| level < ETCD) {
            return Err(too_old());
        }
        let response = self.write(&doing, self.admin().create_keyspace(request)).await?;
        if args.etcd && response.keyspace.as_ref().is_some_and(|keyspace| keyspace.etcd.is_none()) {
            return Err(too_old().advise(format!("an ordinary keyspace was created: kvctl keyspace delete {name}")));
        }
        failover::check_applied(fast_failover, response.keyspace.as_ref())?;
        self.note_blocked_database(response.keyspace.as_ref());
        let mut listing = KeyspaceListing { keyspace: response.keyspace, shards };
        if !args.no_wait {
            self.if_stopped(
                Failure::interrupted(
                    "no longer waiting; the keyspace was created, and its shards will be ready shortly",
                )
                .advise("kvctl keyspace list shows its state"),
            );
            listing = self.await_ready(listing).await?;
        }
        let state = state_name(listing.keyspace.as_ref().map_or(KeyspaceState::Unspecified, Keyspace::state));
        self.output
            .show(json!({ "keyspace": KeyspaceView::of(&listing) }), |_| format!("keyspace {name} is {state}"))?;
        Ok(Exit::Ok)
    }

    async fn delete_keyspace(&self, name: &str, yes: bool) -> Result<Exit, Failure> {
        let shown = values::show(name.as_bytes());
        let request = identity::deletion(name, self.keyspace_identity(name).await?);
        if !yes {
            self.confirm(&format!("Delete keyspace {shown} with all its data? Type yes:")).await?;
        }
        let doing = format!("delete keyspace {shown}");
        let response = self.write(&doing, self.admin().delete_keyspace(request)).await?;
        let mut state = "deleted";
        if let Some(keyspace) = &response.keyspace {
            self.if_stopped(Failure::interrupted("no longer waiting; the keyspace is being deleted"));
            // The deletion stands even if the wait times out.
            if tokio::time::timeout(self.global.timeout, self.await_erased(keyspace)).await.is_err() {
                state = state_name(KeyspaceState::Deleting);
                self.output.warn(
                    "the name stays reserved until the deletion has finished: kvctl doctor shows what it waits for",
                );
            }
        }
        let listing = KeyspaceListing { keyspace: response.keyspace, shards: 0 };
        self.output
            .show(json!({ "keyspace": KeyspaceView::of(&listing) }), |_| format!("keyspace {shown} is {state}"))?;
        Ok(Exit::Ok)
    }
}

fn state_name(state: KeyspaceState) -> &'static str {
    match state {
        KeyspaceState::Creating => "being created",
        KeyspaceState::Ready => "ready",
        KeyspaceState::Deleting => "being deleted",
        KeyspaceState::Unspecified => "unknown",
    }
}

/// Formats the automatic split policy: `auto`, `at 2.0 GiB` or `off`.
fn splitting(keyspace: &Keyspace) -> String {
    match (keyspace.split(), keyspace.split_bytes) {
        (SplitMode::Off, _) => "off".to_owned(),
        (SplitMode::Auto | SplitMode::Unspecified, 0) => "auto".to_owned(),
        (SplitMode::Auto | SplitMode::Unspecified, bytes) => format!("at {}", human::size(bytes)),
    }
}

fn table(keyspaces: &[KeyspaceListing]) -> Grid {
    let mut grid = Grid::new(&[
        "NAME",
        "KIND",
        ">SHARDS",
        ">REPLICAS",
        ">RETENTION",
        "STATE",
        "SPLIT=auto",
        "LEADERS IN=-",
        ">ID?",
        "FAST FAILOVER?",
    ]);
    for listing in keyspaces {
        let keyspace = listing.keyspace.clone().unwrap_or_default();
        let retention = match keyspace.retention_seconds {
            0 => "none".to_owned(),
            seconds => human::duration(Duration::from_secs(seconds)),
        };
        let (state, is_ready) = shown_state(&keyspace);
        let tone = if is_ready { Tone::Good } else { Tone::Warn };
        let zones: Vec<String> = keyspace.leader_zones.iter().map(|zone| values::show(zone.as_bytes())).collect();
        grid.row(vec![
            Text::from(values::show(keyspace.name.as_bytes())),
            shown_kind(&keyspace).into(),
            listing.shards.into(),
            keyspace.replicas.into(),
            retention.into(),
            toned(state, tone),
            splitting(&keyspace).into(),
            if zones.is_empty() { human::NOTHING.into() } else { zones.join(", ").into() },
            keyspace.keyspace_id.into(),
            shown_fast_failover(&keyspace).into(),
        ]);
    }
    grid
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::style::Style;

    #[test]
    fn the_table_shows_kind_shards_and_state() {
        let keyspace = |name: &str, kind: KeyspaceKind, retention_seconds| Keyspace {
            keyspace_id: 2,
            name: name.into(),
            kind: kind.into(),
            replicas: 3,
            retention_seconds,
            state: KeyspaceState::Ready.into(),
            epoch: 1,
            fast_failover: name == "default",
            ..Keyspace::default()
        };
        let list = [
            KeyspaceListing { keyspace: Some(keyspace("default", KeyspaceKind::Hash, 0)), shards: 6 },
            KeyspaceListing { keyspace: Some(keyspace("orders", KeyspaceKind::Range, 86_400)), shards: 1 },
        ];
        let expected = "\
NAME     KIND   SHARDS  REPLICAS  RETENTION  STATE  ID  FAST FAILOVER
default  hash        6         3       none  ready   2  on
orders   range       1         3      1d 0h  ready   2  off";
        assert_eq!(table(&list).render(Style::default()), expected);

        let mut list = list;
        list[0].keyspace.as_mut().unwrap().split_bytes = 2 << 30;
        list[1].keyspace.as_mut().unwrap().leader_zones = vec!["eu-1".into(), "eu-2".into()];
        let expected = "\
NAME     KIND   SHARDS  REPLICAS  RETENTION  STATE  SPLIT       LEADERS IN  ID  FAST FAILOVER
default  hash        6         3       none  ready  at 2.0 GiB  -            2  on
orders   range       1         3      1d 0h  ready  auto        eu-1, eu-2   2  off";
        assert_eq!(table(&list).render(Style::default()), expected);
    }
}
