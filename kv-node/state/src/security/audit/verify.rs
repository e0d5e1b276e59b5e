//! Verifies all trails of one node's audit log: each hash chain by itself, and against the checkpoints that this node
//! and its peers recorded.

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::pb::access::v1::{AuditMark, NodeAudit, NodeMark};

use super::chain::{ChainVerifier, Line};
use super::files::Reader;
use super::trail::Trail;

/// Verifies the log of `node_id` against its peers' `marks`. A partial copy may end before a checkpoint. The result has
/// the checkpoints that the log holds of other nodes. Blocks on disk I/O.
#[must_use]
pub fn verify(reader: &Reader, node_id: u64, marks: &[AuditMark], is_partial: bool) -> NodeAudit {
    let mut verdict = NodeAudit { node_id, ..NodeAudit::default() };
    let mut recorded: BTreeMap<(u64, String), AuditMark> = BTreeMap::new();
    let mut listing = reader.list();
    let mut trails: BTreeSet<Trail> = listing.trails();
    trails.extend(marks.iter().filter_map(|mark| Trail::named(&mark.trail)));
    while let Some(trail) = trails.pop_first() {
        let name = trail.name();
        let own = recorded.remove(&(node_id, name.clone()));
        let recorder = if own.is_some() { "a checkpoint" } else { "other nodes" };
        let known: Vec<&AuditMark> = marks.iter().filter(|mark| mark.trail == name).chain(&own).collect();
        let mut chain = ChainVerifier::default();
        let mut last = 0;
        for text in listing.lines(trail) {
            verdict.lines += 1;
            let Some(line) = chain.line(&text) else { continue };
            last = line.number;
            verdict.dropped_events = verdict.dropped_events.saturating_add(line.lost);
            let differs = |mark: &AuditMark| Line::read(&text).is_none_or(|(_, hash)| hash != mark.hash);
            if known.iter().any(|mark| mark.number == last && differs(mark)) {
                chain.note(format!("line {last} differs from the hash that {recorder} recorded"));
            }
            let Some((node, mark)) = line.event.mark() else { continue };
            // The files of a trail that a checkpoint names may all be gone.
            trails.extend(Trail::named(&mark.trail).filter(|named| node == node_id && *named > trail));
            let highest = recorded.entry((node, mark.trail.clone())).or_default();
            if mark.number > highest.number {
                *highest = mark;
            }
        }
        if trail == Trail::Checkpoints {
            // A checkpoint may name a line in a file that is newer than the first listing.
            listing = reader.list();
        }
        let newest = known.iter().map(|mark| mark.number).max().unwrap_or_default();
        if newest > last && !is_partial {
            chain.note(format!("the log ends at line {last}, but {recorder} recorded line {newest}"));
        }
        if let Some(wrong) = chain.wrong.filter(|_| verdict.wrong.is_empty()) {
            verdict.wrong = if name.is_empty() { wrong } else { format!("trail {name}: {wrong}") };
        }
    }
    verdict.marks = recorded.into_iter().map(|((node_id, _), mark)| NodeMark { node_id, mark: Some(mark) }).collect();
    verdict
}
