//! Archiver processes that follow the model's journals in small steps, and pause or die between any two.

use std::collections::BTreeMap;

use kv_client::{Timestamp, WatchPosition};
use rand::RngExt as _;

use super::model::{NAMES, Places, World, archive, decode, encode};
use crate::archive::Found;
use crate::listing::done;
use crate::newest::NewestBackups;
use crate::plan::position;
use crate::record::Record;
use crate::segment::SegmentName;
use crate::segment_writer::{ResumePoint, SegmentWriter};

/// One watch of one keyspace.
struct Watch<'f> {
    writer: SegmentWriter<'f>,
    secret: usize,
    places: Places,
    /// The timestamp that the keyspaces have in common, and this keyspace's own barrier.
    barrier: Option<(Timestamp, Timestamp)>,
    /// Whether the barrier is resolved and the keys were found current.
    is_closing: bool,
    origin: Timestamp,
    /// For a watch of release 0.1.1 that has stored no changes yet, the keyspace's disturbances at its start.
    disturbances: Option<usize>,
    has_changes: bool,
}

#[derive(Default)]
pub(super) struct Archiver<'f> {
    /// By keyspace ID.
    watches: BTreeMap<u32, Watch<'f>>,
    paused_steps: u32,
    /// A process of release 0.1.1 uses one ID for all its watches.
    old_writer: Option<u32>,
    is_started: bool,
}

impl<'f> Archiver<'f> {
    pub(super) async fn step(&mut self, world: &mut World<'f>) {
        if self.paused_steps > 0 {
            self.paused_steps -= 1;
            return;
        }
        if !std::mem::replace(&mut self.is_started, true) {
            self.old_writer = (world.has_old_writers && world.rng.random_ratio(2, 3)).then(|| world.rng.random());
        }
        for index in 0..NAMES.len() {
            let id = world.ids[index];
            let watch = match self.watches.remove(&id) {
                Some(watch) => watch.advance(world, id).await,
                None => Some(self.open(world, index).await),
            };
            self.watches.extend(watch.map(|watch| (id, watch)));
        }
        match world.rng.random_range(0..60) {
            0 => *self = Self { paused_steps: world.rng.random_range(0..50), ..Self::default() },
            1..3 => self.paused_steps = world.rng.random_range(1..50),
            3 => self.watches.clear(),
            _ => {}
        }
    }

    /// Resumes from the last segment, or else from the last backup, or else begins at the current time.
    async fn open(&self, world: &mut World<'f>, index: usize) -> Watch<'f> {
        let id = world.ids[index];
        let target = &world.fixture.target;
        let location = (target, world.fixture.directories[id as usize].as_str());
        let secret = world.secret();
        let keys = world.fixture.keys(secret);
        let record = Record::read(target, archive(id)).await.unwrap().unwrap_or_else(|| Record::new(NAMES[index], 1));
        record.write(target, archive(id)).await.unwrap();
        let newest = NewestBackups::default().read(target, archive(id)).await.unwrap();
        let mut found = Found::read(location, keys, newest.start, Timestamp(record.continuous_since)).await.unwrap();
        if self.old_writer.is_some() {
            found.last = last_by_name(world, id).await;
        }
        let mut needs_baseline = found.last.is_some() && !found.is_restorable;
        let keyspace = &world.keyspaces[&id];
        let last = found.last.map(|last| (keyspace.origins[&last.reached], last));
        let backed_up = newest
            .position
            .map(|(at, text)| (at, ResumePoint::before(at, position(Some(&text), &keys.key_names).unwrap().unwrap())));
        let is_kept =
            |from: &ResumePoint| decode(&from.position.to_bytes()).iter().all(|place| *place >= keyspace.compacted);
        let known = last.into_iter().chain(backed_up).find(|(_, from)| is_kept(from));
        let writer = |world: &mut World<'f>, from: &ResumePoint| {
            let id = self.old_writer.unwrap_or_else(|| world.rng.random());
            let writer = SegmentWriter::new(location, keys, id, from, world.tick());
            if self.old_writer.is_some() { writer.unlinked() } else { writer }
        };
        let (origin, from) = if let Some(known) = known {
            known
        } else {
            let position = encode([world.tick(); 2]);
            let at = world.tick();
            let from = ResumePoint::before(at, position);
            Record { continuous_since: at.0, ..record }.write(target, archive(id)).await.unwrap();
            writer(world, &from).close(at, at, &from.position).await.unwrap();
            world.keyspaces.get_mut(&id).unwrap().origins.insert(at, at);
            needs_baseline = true;
            (at, from)
        };
        let places = decode(&from.position.to_bytes());
        let watch = Watch {
            writer: writer(world, &from),
            secret,
            places,
            barrier: None,
            is_closing: false,
            origin,
            disturbances: self.old_writer.map(|_| world.keyspaces[&id].disturbances),
            has_changes: false,
        };
        if needs_baseline && world.rng.random() {
            world.begin(Some(index), true).await;
        }
        watch
    }
}

impl Watch<'_> {
    /// Returns `None` if the watch has ended.
    async fn advance(mut self, world: &mut World<'_>, id: u32) -> Option<Self> {
        if let Some((common, own)) = self.barrier.filter(|_| self.is_closing) {
            let at = self.writer.close(common, own, &encode(self.places)).await.unwrap()?;
            let keyspace = world.keyspaces.get_mut(&id).unwrap();
            // Such a segment looks like one that has lost its predecessor, so it may count only from its end.
            if self.disturbances.is_some_and(|earlier| earlier < keyspace.disturbances) {
                keyspace.complete_since = keyspace.complete_since.max(at);
            }
            keyspace.origins.insert(at, self.origin);
            keyspace.disturbances += usize::from(self.has_changes);
            let disturbances = self.disturbances.filter(|_| !self.has_changes);
            return Some(Self { barrier: None, is_closing: false, disturbances, has_changes: false, ..self });
        }
        if self.places.iter().any(|place| *place < world.keyspaces[&id].compacted) {
            return None;
        }
        let mut has_changes = false;
        for shard in 0..2 {
            if world.rng.random_ratio(5, 6) {
                let after = std::mem::replace(&mut self.places[shard], world.tick());
                for change in world.keyspaces[&id].journal.iter().filter(|one| one.shard == shard && one.place > after)
                {
                    self.writer.push(&change.entry);
                    has_changes = true;
                }
            }
        }
        self.has_changes |= has_changes;
        let is_current = self.secret == world.secret();
        if has_changes && world.rng.random_ratio(1, 8) {
            is_current.then_some(())?;
            self.writer.spill().await.unwrap();
        }
        match self.barrier {
            None => {
                // Another keyspace may have taken its barrier a while ago.
                let common = Timestamp::from_millis(world.now_ms - world.rng.random_range(0..4));
                self.barrier = Some((Timestamp(common.0 + world.rng.random_range(3..60_000)), world.tick()));
            }
            Some((_, own)) if self.places.iter().all(|place| *place >= own) => {
                is_current.then_some(())?;
                self.is_closing = true;
            }
            Some(_) => {}
        }
        Some(self)
    }
}

/// Release 0.1.1 resumes from the last finished file in the order of names.
async fn last_by_name(world: &World<'_>, id: u32) -> Option<ResumePoint> {
    let target = &world.fixture.target;
    for file in target.files(&world.fixture.directories[id as usize]).await.unwrap().iter().rev() {
        if let Some(footer) = target.read_footer(&file.name).await.unwrap().filter(|footer| footer.reached > 0) {
            let position = world.fixture.keys(world.secret()).key_names.decrypt(&footer.next).unwrap();
            return Some(ResumePoint::before(Timestamp(footer.reached), WatchPosition::from_bytes(position).unwrap()));
        }
    }
    None
}

/// Release 0.1.1 keeps the last five segments that begin before the oldest backup that it keeps.
pub(super) async fn prune_as_0_1_1(world: &mut World<'_>) {
    let target = &world.fixture.target;
    let Some(last) = done(target).await.unwrap().pop() else { return };
    world.has_old_pruning = true;
    for (id, keyspace) in &mut world.keyspaces {
        let mut files = target.files(&world.fixture.directories[*id as usize]).await.unwrap();
        files.retain(|file| !file.name.contains("note"));
        let after = |name: &str| SegmentName::parse(name).unwrap().0.after;
        let mut begins: Vec<_> =
            files.iter().rev().map(|file| after(&file.name)).filter(|at| at.0 <= last.at).collect();
        begins.dedup();
        files.retain(|file| begins.get(4).is_some_and(|kept| after(&file.name) < *kept));
        target.delete_all(files).await.unwrap();
        keyspace.complete_since = Timestamp::MAX;
    }
}
