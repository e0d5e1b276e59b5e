//! Finds out where the segments of an archive end: from the name of the next segment if possible, or else from footers.
//!
//! Invariant: an archive of this release takes one listing, and footer reads only for each writer's last segment.
//! A segment of a release up to 0.1.1 takes a read for each file.
//!
//! Not here: what the segments restore (`timeline`).

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, stream};
use kv_client::Timestamp;
use kv_proto::pb::v1::WatchStarted;
use prost::Message as _;

use crate::error::Result;
use crate::key_names::KeyNameCipher;
use crate::part::Footer;
use crate::segment::{End, Listing, Segment, beginning_between, next_of_writer};
use crate::target::Target;

const CONCURRENT_READS: usize = 32;

/// A release up to 0.1.1 keeps its writer ID when it resumes from another writer's segment, which may end before its
/// own last one. So many of a writer's segments before a window are therefore read.
const UNLINKED_LOOKBACK: usize = 5;

/// The part of an archive whose footers may be read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    pub(crate) since: Timestamp,
    pub(crate) until: Timestamp,
    /// Also reads the footers that names make unnecessary, and so finds truncated files.
    pub(crate) checks_footers: bool,
}

impl Window {
    /// All times from `since` on, with as few reads as possible.
    pub(crate) fn since(since: Timestamp) -> Self {
        Self { since, until: Timestamp::MAX, checks_footers: false }
    }
}

/// Lists the segments of an archive, without their ends.
pub(crate) async fn list(target: &Target, directory: &str) -> Result<Listing> {
    Ok(Listing::of(target.files(directory).await?.iter().map(|file| file.name.as_str())))
}

/// Fills in the ends of all segments that may hold changes within the window, and of their predecessors.
pub(crate) async fn read(target: &Target, directory: &str, listing: &mut Listing, window: Window) -> Result<()> {
    let sources = sources(&listing.segments, window);
    let mut unread = Vec::new();
    for (segment, source) in listing.segments.iter_mut().zip(sources) {
        match source {
            Source::Name(end) => segment.end = Some(end),
            Source::Footers => unread.push(segment),
            Source::Nothing => {}
        }
    }
    let reads = unread.into_iter().map(|segment| read_footers(target, directory, segment));
    let mut reads = stream::iter(reads).buffer_unordered(CONCURRENT_READS);
    while reads.next().await.transpose()?.is_some() {}
    Ok(())
}

/// Where the end of a segment is taken from.
enum Source {
    Name(End),
    Footers,
    Nothing,
}

fn sources(segments: &[Segment], window: Window) -> Vec<Source> {
    let pairs = || segments.iter().zip(next_of_writer(segments));
    let next_after = |next: Option<&Segment>| next.map_or(Timestamp::MAX, |next| next.name.after);
    // Each writer has one segment that may span `since`. The predecessor of that segment may be any writer's.
    let spanning = pairs().filter(|(one, next)| one.name.after <= window.since && window.since < next_after(*next));
    let starts: BTreeSet<Timestamp> = spanning.map(|(one, _)| one.name.after).collect();
    let mut recent = BTreeMap::<u32, usize>::new();
    let mut is_recent = |segment: &Segment| {
        let count = recent.entry(segment.name.writer).or_default();
        *count += usize::from(segment.name.after <= window.since);
        segment.name.link.is_none() && *count <= UNLINKED_LOOKBACK
    };
    let are_recent: Vec<bool> = segments.iter().rev().map(&mut is_recent).collect();
    let source = |((segment, next), is_recent): ((&Segment, Option<&Segment>), bool)| {
        let after = segment.name.after;
        let is_wanted = after > window.since || is_recent || starts.range(after..=next_after(next)).next().is_some();
        let is_wanted = is_wanted && after <= window.until;
        let is_whole = segment.files > 0 && segment.files == segment.last_number;
        let named = next.filter(|next| is_whole && next.continues(segment)).map(|next| End {
            reached: next.name.after,
            holds_until: next.complete_after,
            files: segment.files,
        });
        // An archiver of an earlier release may have resumed from the idle file.
        let has_follower = |end: End| {
            segment.has_idle_file
                && beginning_between(segments, after, end.reached).iter().any(|other| other.name.link.is_none())
        };
        match named {
            Some(end) if !is_wanted || !(window.checks_footers || has_follower(end)) => Source::Name(end),
            Some(_) | None if is_wanted => Source::Footers,
            Some(_) | None => Source::Nothing,
        }
    };
    pairs().zip(are_recent.into_iter().rev()).map(source).collect()
}

async fn read_footers(target: &Target, directory: &str, segment: &mut Segment) -> Result<()> {
    let name = segment.name;
    for number in usize::from(!segment.has_idle_file)..=segment.last_number {
        let path = name.path(directory, number);
        let Some((footer, tail)) = target.read_end(&path).await? else {
            let damage = format!("{path} is missing, truncated or corrupt");
            if number == 0 {
                segment.damage = Some(damage);
                continue;
            }
            // No restore reads an unfinished segment, and its first files may have been pruned.
            let last = target.read_footer(&name.path(directory, segment.last_number)).await?;
            if last.is_none_or(|last| last.reached > 0) {
                segment.damage = Some(damage);
            }
            break;
        };
        if footer.reached == 0 {
            continue;
        }
        if name.link.is_none() {
            segment.key_id = if footer.proof.is_empty() { None } else { target.read_key_id(&path, &tail).await? };
        }
        let reached = Timestamp(footer.reached);
        if number == 0 {
            segment.idle_until = Some(reached);
        } else {
            segment.end =
                Some(End { reached, holds_until: holds_until(&footer, &KeyNameCipher::default()), files: number });
            // Files with higher numbers are left from an abandoned attempt of an earlier release.
            break;
        }
    }
    Ok(())
}

/// Returns [`End::holds_until`] from the last footer of a segment. A release up to 0.1.1 records only the watch
/// position, which is no earlier than any delivered change, and may be encrypted.
pub(crate) fn holds_until(footer: &Footer, key_names: &KeyNameCipher) -> Option<Timestamp> {
    let position = || {
        let position = WatchStarted::decode(key_names.decrypt(&footer.next).ok()?).ok()?;
        position.positions.iter().map(|shard| shard.place).max()
    };
    let newest = Some(footer.newest).filter(|newest| *newest > 0).or_else(position)?;
    Some(Timestamp(newest.max(footer.reached)))
}
