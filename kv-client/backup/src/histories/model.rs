//! A model of a cluster: keyspaces of two shards with their journals, its secrets, and the backups that it gets.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use kv_client::{Timestamp, WatchPosition};
use kv_keys::backup_key;
use kv_keys::key::EncryptionKey;
use kv_net::tls::secret::ClusterSecret;
use kv_proto::pb::v1 as pb;
use prost::Message as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::cipher::DataKey;
use crate::encryption::WriteKeys;
use crate::encryption::key_files::KeyFiles;
use crate::key_names::KeyNameCipher;
use crate::listing::{Backup, MANIFEST, PLAN, baselines, done, file, of_cluster};
use crate::manifest::{KeyspaceBackup, Manifest, Settings, to_file};
use crate::part::{Entry, PartWriter};
use crate::pipeline::listed;
use crate::plan::{Plan, PlannedKeyspace, id, to_text};
use crate::record::{ArchiveId, Record};
use crate::segment::directory;
use crate::target::Target;

pub(super) const CLUSTER: &str = "c";
pub(super) const NAMES: [&str; 2] = ["a", "b"];
const KEYSPACE_IDS: u32 = 8;

/// The cluster's secrets in the order of their use, after a time without encryption.
static SECRETS: LazyLock<[(ClusterSecret, WriteKeys); 3]> = LazyLock::new(|| {
    std::array::from_fn(|_| {
        let secret = ClusterSecret::generate().unwrap();
        let key = backup_key::derive(&secret).unwrap();
        let data_key: [u8; 32] = rand::random();
        let wrapping = EncryptionKey::new(key.key_id, key.key.as_ref().try_into().unwrap()).unwrap();
        let mut keys = WriteKeys::default();
        keys.data_key = DataKey::new(&data_key, wrapping.wrap_data_key(&data_key).unwrap());
        keys.backup_key_id = Some(key.key_id);
        keys.key_names = KeyNameCipher::new(&[Bytes::from_static(&[7; 32])], true).unwrap();
        (secret, keys)
    })
});

/// The key files of each subset of the secrets. Deriving a key is slow.
static KEY_FILES: LazyLock<[Arc<KeyFiles>; 8]> = LazyLock::new(|| {
    std::array::from_fn(|subset| {
        let mut files = KeyFiles::default();
        for (_, (secret, _)) in SECRETS.iter().enumerate().filter(|(number, _)| subset & (1 << number) != 0) {
            files.add_secrets(std::slice::from_ref(secret));
        }
        Arc::new(files)
    })
});

/// Returns the secrets that `has` accepts by their number, from 1, and their key's ID.
pub(super) fn key_files(has: impl Fn(usize, u32) -> bool) -> Arc<KeyFiles> {
    let bit = |(index, (_, keys)): (usize, &(ClusterSecret, WriteKeys))| {
        usize::from(has(index + 1, keys.backup_key_id.unwrap())) << index
    };
    Arc::clone(&KEY_FILES[SECRETS.iter().enumerate().map(bit).sum::<usize>()])
}

/// The parts of a history that its segment writers borrow.
pub(super) struct Fixture {
    pub(super) target: Target,
    /// By keyspace ID.
    pub(super) directories: Vec<String>,
    plaintext: WriteKeys,
}

impl Fixture {
    pub(super) fn new() -> Self {
        let directories = (0..KEYSPACE_IDS).map(|id| directory(archive(id))).collect();
        Self { target: Target::in_memory(), directories, plaintext: WriteKeys::default() }
    }

    /// Returns the keys of a secret; 0 is the time without encryption.
    pub(super) fn keys(&self, secret: usize) -> &WriteKeys {
        secret.checked_sub(1).map_or(&self.plaintext, |index| &SECRETS[index].1)
    }
}

pub(super) fn archive(keyspace_id: u32) -> ArchiveId<'static> {
    ArchiveId { cluster_id: CLUSTER, keyspace_id }
}

/// The position of a watch in each shard.
pub(super) type Places = [Timestamp; 2];

pub(super) fn encode(places: Places) -> WatchPosition {
    let shard = |start: &'static str, end: &'static str, Timestamp(place)| pb::WatchPosition {
        start: start.into(),
        end: end.into(),
        place,
    };
    let positions = vec![shard("a", "m", places[0]), shard("m", "z", places[1])];
    WatchPosition::from_bytes(pb::WatchStarted { positions, after_timestamp: 0 }.encode_to_vec()).unwrap()
}

pub(super) fn decode(position: &[u8]) -> Places {
    let position = pb::WatchStarted::decode(position).unwrap();
    [0, 1].map(|shard| Timestamp(position.positions[shard].place))
}

/// An entry of a shard's journal. The place of a cross-shard transaction is later than its version.
pub(super) struct Change {
    pub(super) shard: usize,
    pub(super) place: Timestamp,
    pub(super) entry: Entry,
}

#[derive(Default)]
pub(super) struct Keyspace {
    pub(super) journal: Vec<Change>,
    /// A watch cannot resume before this.
    pub(super) compacted: Timestamp,
    /// By the end of each stored segment, where the unbroken chain of watches began that led to it.
    pub(super) origins: BTreeMap<Timestamp, Timestamp>,
    /// The archive need not continue backups before this timestamp.
    pub(super) complete_since: Timestamp,
    /// Counts the segments with changes and the runs of `prune`.
    pub(super) disturbances: usize,
}

impl Keyspace {
    pub(super) fn state(&self, at: Timestamp) -> BTreeMap<Bytes, Entry> {
        let entries = self.journal.iter().map(|change| &change.entry).filter(|entry| entry.version <= at.0);
        let mut state: BTreeMap<_, _> = entries.map(|entry| (entry.key.clone(), entry.clone())).collect();
        state.retain(|_, entry| !entry.deleted);
        state
    }
}

/// A backup in progress.
pub(super) struct Running {
    pub(super) plan: Plan,
    secret: usize,
    is_baseline: bool,
}

pub(super) struct World<'f> {
    pub(super) fixture: &'f Fixture,
    pub(super) rng: StdRng,
    pub(super) now_ms: u64,
    /// By ID, including deleted ones.
    pub(super) keyspaces: BTreeMap<u32, Keyspace>,
    /// The current ID of each of the [`NAMES`].
    pub(super) ids: [u32; 2],
    /// When each secret became the current one.
    rotations: Vec<Timestamp>,
    pub(super) running: Vec<Running>,
    /// False once all archivers have been dead for longer than any pause.
    pub(super) has_archivers: bool,
    /// Whether archivers may be of release 0.1.1.
    pub(super) has_old_writers: bool,
    /// Whether that release has pruned the target.
    pub(super) has_old_pruning: bool,
}

impl<'f> World<'f> {
    pub(super) fn new(fixture: &'f Fixture, seed: u64) -> Self {
        let keyspaces = [0, 1].map(|id| (id, Keyspace::default())).into();
        let rng = StdRng::seed_from_u64(seed);
        // An unfinished backup with an old ID would count as abandoned.
        let now_ms = 4_000_000_000_000;
        Self {
            fixture,
            rng,
            now_ms,
            keyspaces,
            ids: [0, 1],
            rotations: Vec::new(),
            running: Vec::new(),
            has_archivers: true,
            has_old_writers: false,
            has_old_pruning: false,
        }
    }

    /// Returns a timestamp in a new millisecond.
    pub(super) fn tick(&mut self) -> Timestamp {
        self.now_ms += 1;
        Timestamp(Timestamp::from_millis(self.now_ms).0 + self.rng.random_range(0..3))
    }

    pub(super) fn secret(&self) -> usize {
        self.rotations.len()
    }

    pub(super) fn secret_at(&self, at: Timestamp) -> usize {
        self.rotations.partition_point(|rotation| *rotation <= at)
    }

    pub(super) fn rotate_secret(&mut self) {
        if self.secret() < SECRETS.len() {
            let now = self.tick();
            self.rotations.push(now);
        }
    }

    fn any_keyspace(&mut self) -> &mut Keyspace {
        self.keyspaces.get_mut(&self.ids[self.rng.random_range(0..2)]).unwrap()
    }

    /// Puts or deletes a key.
    pub(super) fn write(&mut self) {
        let version = self.tick();
        let place = if self.rng.random_ratio(1, 4) { self.tick() } else { version };
        let key = self.rng.random_range(0..30_usize);
        let deleted = self.rng.random_ratio(1, 5);
        let value = if deleted { Bytes::new() } else { version.0.to_string().into() };
        let entry = Entry { key: key.to_string().into(), value, version: version.0, deleted, ..Entry::default() };
        self.any_keyspace().journal.push(Change { shard: key % 2, place, entry });
    }

    /// Drops a keyspace's journal up to a recent time.
    pub(super) fn compact(&mut self) {
        let until = Timestamp::from_millis(self.now_ms - self.rng.random_range(0..30));
        let keyspace = self.any_keyspace();
        keyspace.compacted = keyspace.compacted.max(until);
    }

    pub(super) async fn recreate_keyspace(&mut self) {
        let Some(new) = u32::try_from(self.keyspaces.len()).ok().filter(|id| *id < KEYSPACE_IDS) else { return };
        let old = std::mem::replace(&mut self.ids[1], new);
        self.keyspaces.insert(new, Keyspace::default());
        let deleted_by = Some(self.tick().0);
        if let Some(record) = Record::read(&self.fixture.target, archive(old)).await.unwrap() {
            Record { deleted_by, ..record }.write(&self.fixture.target, archive(old)).await.unwrap();
        }
    }

    pub(super) async fn backups(&self) -> Vec<Backup> {
        of_cluster(&self.fixture.target, CLUSTER).await.unwrap()
    }

    /// Begins a backup of all keyspaces, a backup of one, or a baseline.
    pub(super) async fn begin_backup(&mut self) {
        let only = self.rng.random_ratio(1, 2).then(|| self.rng.random_range(0..2));
        let is_baseline = only.is_some() && self.rng.random();
        self.begin(only, is_baseline).await;
    }

    /// `only` is an index of [`NAMES`].
    pub(super) async fn begin(&mut self, only: Option<usize>, is_baseline: bool) {
        let keys = self.fixture.keys(self.secret());
        let position = to_text(&keys.key_names.encrypt(&encode([self.tick(); 2]).to_bytes()));
        let planned = |index: usize| PlannedKeyspace {
            name: NAMES[index].to_owned(),
            keyspace_id: self.ids[index],
            generation: None,
            original_id: None,
            settings: Settings::default(),
            sealed_for: None,
            position: Some(position.clone()),
            since: None,
            has_etcd_versions: false,
            ranges: Vec::new(),
            bytes: 0,
        };
        let keyspaces = only.map_or(0..=1, |index| index..=index).map(planned).collect();
        let at = self.tick();
        let is_incremental = !is_baseline && self.rng.random_ratio(1, 3);
        let base = done(&self.fixture.target).await.unwrap().pop().filter(|_| is_incremental).map(|base| base.id);
        let plan =
            Plan { at: at.0, base, has_all: only.is_none(), keyspaces, ..Plan::empty(&id(at.millis()), u64::MAX) };
        self.location(is_baseline).write(&file(&plan.id, PLAN), to_file(&plan)).await.unwrap();
        self.running.push(Running { plan, secret: self.secret(), is_baseline });
    }

    /// An incremental backup of the model depends on its base, but has all keys.
    pub(super) async fn finish_backup(&mut self) {
        let Some(Running { plan, secret, is_baseline }) = self.running.pop() else { return };
        let target = self.location(is_baseline);
        let keys = self.fixture.keys(secret);
        let mut keyspaces = BTreeMap::new();
        for PlannedKeyspace { name, keyspace_id, position, .. } in plan.keyspaces.clone() {
            let mut writer = PartWriter::named(&file(&plan.id, &name), keys.data_key.as_ref());
            self.keyspaces[&keyspace_id].state(plan.at()).values().for_each(|entry| writer.push(entry));
            let (bytes, footer) = writer.finish(Bytes::new());
            target.write(&file(&plan.id, &name), bytes).await.unwrap();
            let parts = vec![listed(&name, &footer)];
            let backup_key_id = keys.backup_key_id;
            keyspaces.insert(
                name,
                KeyspaceBackup { keyspace_id, backup_key_id, position, parts, ..KeyspaceBackup::default() },
            );
        }
        let Plan { id, base, has_all, at, .. } = plan;
        let manifest = Manifest { id, at, base, has_all, keyspaces, ..Backup::partial(0, &[]).manifest };
        target.write(&file(&manifest.id, MANIFEST), to_file(&manifest)).await.unwrap();
        target.delete(&file(&manifest.id, PLAN)).await.unwrap();
    }

    pub(super) fn location(&self, is_baseline: bool) -> Target {
        if is_baseline { baselines(&self.fixture.target) } else { self.fixture.target.clone() }
    }
}
