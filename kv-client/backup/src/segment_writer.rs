//! Writes the changes that one watch delivers as a series of segments, and finds the point at which to resume a watch.
//!
//! Invariants:
//! - every change up to the end of a segment is in that segment or an earlier one;
//! - a segment ends after all changes in its predecessor, so a restore looks back by one segment at most;
//! - a writer has one watch and one set of keys.
//!
//! Not here: the watch and its barriers (`archive`); file names (`segment`).

use kv_client::{Timestamp, WatchPosition};

use crate::cipher::DataKey;
use crate::encryption::WriteKeys;
use crate::error::Result;
use crate::part::{Entry, Footer, PartWriter};
use crate::segment::{Link, SegmentName};
use crate::segment_ends::holds_until;
use crate::target::Target;
use crate::timeline::Timeline;

/// The point from which archiving resumes.
#[derive(Clone, Debug)]
pub(crate) struct ResumePoint {
    pub(crate) reached: Timestamp,
    /// No change before the position is later.
    pub(crate) holds_until: Timestamp,
    pub(crate) position: WatchPosition,
}

impl ResumePoint {
    /// The point for a position that was taken before the timestamp.
    pub(crate) fn before(reached: Timestamp, position: WatchPosition) -> Self {
        Self { reached, holds_until: reached, position }
    }

    /// Returns the end of the segment that reaches furthest.
    pub(crate) async fn last(
        target: &Target,
        directory: &str,
        timeline: &Timeline,
        keys: &WriteKeys,
    ) -> Result<Option<Self>> {
        for segment in timeline.furthest_first() {
            let Some(path) = segment.paths(directory).pop() else { continue };
            let Some(footer) = target.read_footer(&path).await?.filter(|footer| footer.reached > 0) else { continue };
            let Some(position) = WatchPosition::from_bytes(keys.key_names.decrypt(&footer.next)?) else { continue };
            let reached = Timestamp(footer.reached);
            let holds_until = segment.end.and_then(|_| holds_until(&footer, &keys.key_names)).unwrap_or(reached);
            return Ok(Some(Self { reached, holds_until, position }));
        }
        Ok(None)
    }
}

/// Writes the segments of one watch.
pub(crate) struct SegmentWriter<'a> {
    target: &'a Target,
    directory: &'a str,
    keys: &'a WriteKeys,
    name: SegmentName,
    /// The open file and its number.
    part: PartWriter,
    number: usize,
    /// The newest change so far, and how far the archive is complete. Changes beyond that are not yet restorable.
    newest: Timestamp,
    reached: Timestamp,
    /// The next segment must end after this timestamp.
    floor: Timestamp,
}

impl<'a> SegmentWriter<'a> {
    /// `writer` is a new random ID, and `now` a barrier that was taken after `from` was known.
    pub(crate) fn new(
        (target, directory): (&'a Target, &'a str),
        keys: &'a WriteKeys,
        writer: u32,
        from: &ResumePoint,
        now: Timestamp,
    ) -> Self {
        let key_id = keys.data_key.as_ref().and_then(DataKey::key_id);
        let link = Link { sequence: 0, complete_after: from.holds_until, key_id };
        let name = SegmentName { after: from.reached, writer, link: Some(link) };
        let part = PartWriter::named(&name.path(directory, 1), keys.data_key.as_ref());
        let floor = now.max(from.holds_until);
        Self { target, directory, keys, name, part, number: 1, newest: from.holds_until, reached: from.reached, floor }
    }

    /// Makes a new writer write what release 0.1.1 wrote.
    #[cfg(test)]
    pub(crate) fn unlinked(mut self) -> Self {
        self.name.link = None;
        Self { part: self.open(1), ..self }
    }

    pub(crate) fn push(&mut self, entry: &Entry) {
        self.newest = self.newest.max(Timestamp(entry.version));
        self.part.push(entry);
    }

    /// Whether the open file should be stored with [`Self::spill`].
    pub(crate) fn is_full(&self) -> bool {
        self.part.is_full()
    }

    /// Whether some changes cannot be restored until the segment ends.
    pub(crate) fn has_pending_changes(&self) -> bool {
        !self.is_idle() || self.newest > self.reached
    }

    fn is_idle(&self) -> bool {
        self.part.is_empty() && self.number == 1
    }

    fn path(&self, number: usize) -> String {
        self.name.path(self.directory, number)
    }

    fn open(&self, number: usize) -> PartWriter {
        PartWriter::named(&self.path(number), self.keys.data_key.as_ref())
    }

    /// Stores the open file, and continues the segment in another.
    pub(crate) async fn spill(&mut self) -> Result<()> {
        let path = self.path(self.number);
        self.number += 1;
        let next = self.open(self.number);
        let (bytes, _) = std::mem::replace(&mut self.part, next).finish_with(Footer::default());
        self.target.write(&path, bytes).await
    }

    /// Ends the segment at `common` if possible, or else at the keyspace's own resolved barrier, and returns that end.
    /// `position` follows the last change that was pushed.
    ///
    /// Returns `None` if earlier files of the segment were pruned while this writer was paused. The caller must then
    /// resume with a new writer.
    pub(crate) async fn close(
        &mut self,
        common: Timestamp,
        own: Timestamp,
        position: &WatchPosition,
    ) -> Result<Option<Timestamp>> {
        let at = if common > self.floor { common } else { own };
        let footer = Footer {
            next: self.keys.key_names.encrypt(&position.to_bytes()),
            reached: at.0,
            newest: self.name.link.map_or(0, |_| self.newest.0),
            ..Footer::default()
        };
        if self.is_idle() {
            self.target.write(&self.path(0), self.open(0).finish_with(footer).0).await?;
        } else {
            for number in 1..self.number {
                if self.target.read_footer(&self.path(number)).await?.is_none() {
                    for number in 1..self.number {
                        self.target.delete(&self.path(number)).await?;
                    }
                    return Ok(None);
                }
            }
            let path = self.path(self.number);
            self.number = 1;
            let complete_after = self.newest.max(at);
            self.name.after = at;
            self.name.link = self.name.link.map(|link| Link { sequence: link.sequence + 1, complete_after, ..link });
            let next = self.open(1);
            let (bytes, _) = std::mem::replace(&mut self.part, next).finish_with(footer);
            self.target.write(&path, bytes).await?;
        }
        self.reached = at;
        self.floor = self.newest.max(at);
        Ok(Some(at))
    }
}
