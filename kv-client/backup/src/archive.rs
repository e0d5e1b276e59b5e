//! Continuously archives the changes of one keyspace, for point-in-time recovery between backups.
//!
//! It follows a change feed, and ends a segment at each resolved barrier. Several archivers may run at once, because
//! each writes segments of its own.
//!
//! Not here: the files of a segment (`segment`, `segment_writer`); restoring archived changes (`timeline`, `forward`).

use std::cell::{Cell, RefCell};
use std::time::Duration;

use kv_client::latest::changefeed::{ChangeFeed, Resolved, barrier_timestamp};
use kv_client::{Admin, Keyspace, Timestamp};
use kv_proto::timestamp::now_ms;
use tokio::time::Instant;

use crate::copy::stored_entry;
use crate::encryption::{WriteKeys, find_encrypting_tenant};
use crate::error::{BackupError, ErrorContext as _, Result, keyspace_not_found};
use crate::newest::NewestBackups;
use crate::part::Entry;
use crate::plan::position;
use crate::record::{ArchiveId, Record};
use crate::rounds::Rounds;
use crate::segment::directory;
use crate::segment_ends::{self, Window};
use crate::segment_writer::{ResumePoint, SegmentWriter};
use crate::target::Target;
use crate::timeline::{Start, Timeline};

/// How often the archiver checks whether its segment can end.
const FEED_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Copies the changes of one keyspace.
#[derive(Debug)]
pub(crate) struct Archive {
    target: Target,
    keyspace: Keyspace,
    cluster_id: String,
    keyspace_id: u32,
    /// The record to write if the archive has none for the keyspace yet.
    record: Record,
    directory: String,
    checked: Checked,
}

/// A progress report from the archive of one keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentEvent {
    /// Every point in time up to this one can be restored, back to the first backup after the last gap.
    Reached(Timestamp),
    /// No backup leads up to the changes after this timestamp: restoring them takes a new backup.
    Gap(Timestamp),
    /// The change feed was read, and has returned keys and values of this size.
    Read(usize),
}

/// The state in which an archiver finds an archive.
pub(crate) struct Found {
    /// The end of the segment that reaches furthest.
    pub(crate) last: Option<ResumePoint>,
    /// Whether a backup leads up to that end.
    pub(crate) is_restorable: bool,
}

impl Found {
    /// `newest` is the keyspace's last backup, and `continuous_since` is from its record.
    pub(crate) async fn read(
        (target, directory): (&Target, &str),
        keys: &WriteKeys,
        newest: Option<Start>,
        continuous_since: Timestamp,
    ) -> Result<Self> {
        let mut listing = segment_ends::list(target, directory).await?;
        let last_begin = listing.segments.last().map(|segment| segment.name.after).unwrap_or_default();
        let window = Window::since(newest.map_or(last_begin, |newest| newest.at));
        segment_ends::read(target, directory, &mut listing, window).await?;
        let timeline = Timeline::of(directory.to_owned(), listing, Vec::from_iter(newest), continuous_since);
        let is_restorable = newest.is_some_and(|newest| timeline.reach(newest.at).resumes.is_none());
        Ok(Self { last: ResumePoint::last(target, directory, &timeline, keys).await?, is_restorable })
    }
}

/// A backup, and the timestamp up to which an archiver has found it continued. An archiver retries every second while a
/// shard is down, and each segment of a release up to 0.1.1 takes a request.
#[derive(Debug, Default)]
pub(crate) struct Checked(Cell<Option<(Start, Timestamp)>>);

impl Checked {
    /// Like [`Found::read`], but skips the segments that an earlier call has followed from the same backup.
    pub(crate) async fn find(
        &self,
        location: (&Target, &str),
        keys: &WriteKeys,
        newest: Option<Start>,
        continuous_since: Timestamp,
    ) -> Result<Found> {
        let checked = self.0.get().filter(|(backup, _)| Some(*backup) == newest);
        let start = checked.map(|(_, at)| Start { at, backup_key_id: None, is_intact: true }).or(newest);
        let found = Found::read(location, keys, start, continuous_since).await?;
        let reached = found.last.as_ref().filter(|_| found.is_restorable).map(|last| last.reached);
        self.0.set(newest.zip(reached).filter(|(backup, reached)| backup.at < *reached));
        Ok(found)
    }
}

impl Archive {
    /// Creates the archive of a keyspace, which must have a retention period.
    #[must_use]
    pub(crate) fn new(target: &Target, keyspace: Keyspace, id: ArchiveId<'_>, record: Record) -> Self {
        Self {
            target: target.clone(),
            keyspace,
            cluster_id: id.cluster_id.to_owned(),
            keyspace_id: id.keyspace_id,
            record,
            directory: directory(id),
            checked: Checked::default(),
        }
    }

    fn id(&self) -> ArchiveId<'_> {
        ArchiveId { cluster_id: &self.cluster_id, keyspace_id: self.keyspace_id }
    }

    /// Writes segments and reports its progress. Returns `Ok` if it must be called again, usually with new keys: the
    /// segment in progress is then abandoned, so that no change after `encrypt_at_rest` was turned on is stored in plaintext.
    ///
    /// # Errors
    /// If the cluster or the target fails. Another call resumes at the same position, unless the cluster has compacted
    /// it.
    pub(crate) async fn follow(
        &self,
        rounds: &RefCell<Rounds>,
        backups: &NewestBackups,
        report: impl Fn(SegmentEvent),
    ) -> Result<()> {
        let admin = Admin::of(&self.keyspace).latest();
        let tenant = find_encrypting_tenant(&admin, self.keyspace.name(), self.keyspace_id).await?;
        let keys = WriteKeys::create(&admin, tenant.as_deref()).await?;
        let newest = backups.read(&self.target, self.id()).await?;
        let continuous_since = Timestamp(self.continuous_since().await?);
        let Found { last, is_restorable } =
            self.checked.find(self.location(), &keys, newest.start, continuous_since).await?;
        // The previous archiver may have stopped before the backup that it asked for was made, or files were deleted.
        if let Some(last) = last.as_ref().filter(|_| !is_restorable) {
            report(SegmentEvent::Gap(last.reached));
        }
        let backed_up = match newest.position {
            Some((reached, text)) => {
                position(Some(&text), &keys.key_names)?.map(|position| ResumePoint::before(reached, position))
            }
            None => None,
        };
        let mut known = [last, backed_up].into_iter().flatten();
        loop {
            let from = match known.next() {
                Some(last) => last,
                None => self.begin(&keys, &report).await?,
            };
            match self.copy(from, &keys, rounds, &report).await {
                // The position is compacted, so the next segment will not connect to the previous one.
                Err(BackupError::Cluster { error, .. }) if error.is_position_collected() => {}
                ended => return ended,
            }
        }
    }

    async fn copy(
        &self,
        from: ResumePoint,
        keys: &WriteKeys,
        rounds: &RefCell<Rounds>,
        report: &impl Fn(SegmentEvent),
    ) -> Result<()> {
        let admin = Admin::of(&self.keyspace).latest();
        let mut feed = ChangeFeed::open(self.keyspace.clone(), from.position.clone()).await.doing(|| self.doing())?;
        let mut writer = SegmentWriter::new(self.location(), keys, rand::random(), &from, self.now().await?);
        let mut open_round = None;
        loop {
            let mut read_bytes = 0;
            let polled = feed.poll(FEED_POLL_INTERVAL, |changes| {
                let now_ms = now_ms();
                for change in changes {
                    let entry = change.entry.unwrap_or_default();
                    read_bytes += entry.key.len() + entry.value.len();
                    let entry = stored_entry(entry, now_ms);
                    writer.push(&Entry { deleted: change.deleted, ..entry });
                }
            });
            polled.await.doing(|| self.doing())?;
            report(SegmentEvent::Read(read_bytes));
            if writer.is_full() {
                if !keys.are_current(&admin).await? {
                    return Ok(());
                }
                writer.spill().await?;
            }
            if open_round.is_none() {
                open_round =
                    rounds.borrow_mut().poll_open(self.keyspace_id, writer.has_pending_changes(), Instant::now());
            }
            let Some(round) = open_round else { continue };
            if !feed.has_barrier() {
                feed.set_barrier().await.doing(|| self.doing())?;
            }
            let Some(Resolved { timestamp: own, .. }) = feed.resolved() else { continue };
            let Some(common) = rounds.borrow_mut().poll_end(self.keyspace_id, round, own, Instant::now()) else {
                continue;
            };
            if !keys.are_current(&admin).await? {
                return Ok(());
            }
            // The segment stores every delivered change, so the next one resumes at the feed's current position.
            let Some(at) = writer.close(common, own, &feed.position()).await? else { return Ok(()) };
            feed.clear_barrier();
            open_round = None;
            report(SegmentEvent::Reached(at));
        }
    }

    fn location(&self) -> (&Target, &str) {
        (&self.target, &self.directory)
    }

    /// Returns where the last gap ends, and records the keyspace if the archive does not know it yet.
    async fn continuous_since(&self) -> Result<u64> {
        match Record::read(&self.target, self.id()).await? {
            Some(record) => Ok(record.continuous_since),
            None => self.record.write(&self.target, self.id()).await.map(|()| 0),
        }
    }

    fn doing(&self) -> String {
        format!("read the changes of keyspace {}", self.keyspace.name())
    }

    async fn now(&self) -> Result<Timestamp> {
        barrier_timestamp(&self.keyspace).await.doing(|| self.doing())
    }

    /// Starts archiving at the current time, and records and reports the gap before it.
    async fn begin(&self, keys: &WriteKeys, report: &impl Fn(SegmentEvent)) -> Result<ResumePoint> {
        let position = self.keyspace.watch().keys_only().await.doing(|| self.doing())?.position();
        self.check_not_recreated().await.doing(|| self.doing())?;
        let reached = self.now().await?;
        let record = Record { continuous_since: reached.0, ..self.record.clone() };
        record.write(&self.target, self.id()).await?;
        let from = ResumePoint::before(reached, position);
        let mut writer = SegmentWriter::new(self.location(), keys, rand::random(), &from, reached);
        writer.close(reached, reached, &from.position).await?;
        report(SegmentEvent::Gap(reached));
        Ok(from)
    }

    /// A new keyspace of the same name also refuses the archive's position, but its changes belong in another
    /// directory.
    async fn check_not_recreated(&self) -> kv_client::Result<()> {
        if self.keyspace.routes().await?.keyspace().0 == self.keyspace_id {
            return Ok(());
        }
        Err(keyspace_not_found(self.keyspace.name()))
    }
}
