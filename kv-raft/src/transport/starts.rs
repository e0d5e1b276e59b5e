//! Detects a node that was restored from an old copy of its data directory. Such a node has forgotten votes and
//! acknowledged entries, which would break Raft's safety.
//!
//! Each data directory lists its process starts, with an increasing number, a random incarnation and the log position.
//! Each node persists the newest start that it has seen of every peer, and how far that process's log got. A directory
//! is outdated if it does not list that start, or was next opened with a shorter log.
//!
//! Invariants: the record of a peer only moves forward; a directory that continues from that record is never considered
//! outdated, however long the node was down.
//!
//! Not here: rejecting the process (`handshake`); the files (kv-node, `identity`).

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::BoxFuture;
use kv_proto::ids::NodeId;
use kv_proto::pb::raft::v1::{Hello, Refusal, Start};
use parking_lot::Mutex;

/// The record of a node whose data was abandoned in a forced recovery. No directory continues from it.
pub const GIVEN_UP: Start = Start { number: u64::MAX, incarnation: 0, position: u64::MAX };

/// The start history of this node and its peers. The default is empty, like that of builds without such a history.
#[derive(Clone, Debug, Default)]
pub struct KnownStarts {
    /// The latest starts on this data directory, with the current one last.
    pub starts: Vec<Start>,
    /// The durable position of this node's log.
    pub position: Arc<AtomicU64>,
    /// The newest persisted start of each peer.
    pub known: BTreeMap<NodeId, Start>,
    /// The store that persists `known`.
    pub memory: Option<Arc<dyn StartStore>>,
}

/// Persists the peers' newest starts across restarts.
pub trait StartStore: Debug + Send + Sync + 'static {
    /// Stores `known`, and returns true once it is durable. The implementation reports its own errors.
    fn keep(&self, known: BTreeMap<NodeId, Start>) -> BoxFuture<'static, bool>;
}

/// Tracks process starts, and checks peers against them.
#[derive(Debug)]
pub(super) struct Starts {
    own: Vec<Start>,
    position: Arc<AtomicU64>,
    memory: Option<Arc<dyn StartStore>>,
    known: Mutex<PeerStarts>,
    /// Serializes saves, so that the last one has the newest state.
    keeping: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct PeerStarts {
    newest: BTreeMap<NodeId, Start>,
    /// Whether there are unsaved changes.
    is_news: bool,
}

impl Starts {
    pub(super) fn new(past: KnownStarts) -> Self {
        let KnownStarts { starts: own, position, known, memory } = past;
        let known = Mutex::new(PeerStarts { newest: known, is_news: false });
        Self { own, position, memory, known, keeping: tokio::sync::Mutex::default() }
    }

    /// Returns this node's starts.
    pub(super) fn own(&self) -> &[Start] {
        &self.own
    }

    /// Returns the durable position of this node's log.
    pub(super) fn position(&self) -> u64 {
        self.position.load(Ordering::Relaxed)
    }

    /// Returns the nodes whose data was abandoned.
    pub(super) fn given_up(&self) -> Vec<NodeId> {
        let known = self.known.lock();
        known.newest.iter().filter(|(_, newest)| **newest == GIVEN_UP).map(|(node, _)| *node).collect()
    }

    /// Checks a handshake against the node's newest known start.
    pub(super) fn check_starts(&self, node: NodeId, hello: &Hello) -> Result<(), Refusal> {
        let newest = self.known.lock().newest.get(&node).copied();
        let Some(newest) = newest else { return Ok(()) };
        // A build without feature levels cannot open a directory that a newer build has used, so this is an old copy.
        if newest != GIVEN_UP && hello.starts.is_empty() && hello.known_feature_level == 0 {
            return Err(outdated(node));
        }
        check_starts(node, newest, &hello.starts)
    }

    /// Checks and records a peer's current process, and persists it before returning.
    pub(super) async fn meet(&self, node: NodeId, claimed: &[Start], position: u64) -> Result<(), Refusal> {
        let Some(last) = claimed.last() else { return Ok(()) };
        let met = Start { position: position.max(last.position), ..*last };
        {
            let mut known = self.known.lock();
            let newest = known.newest.get(&node).copied();
            newest.map_or(Ok(()), |newest| check_starts(node, newest, claimed))?;
            if newest.is_none_or(|newest| newest.incarnation != met.incarnation) {
                known.newest.insert(node, met);
                known.is_news = true;
            }
        }
        // This also waits for a save that another stream of the same process started.
        self.keep().await;
        Ok(())
    }

    /// Records the log position of a peer's current process.
    pub(super) fn advance(&self, node: NodeId, incarnation: u64, position: u64) {
        let mut known = self.known.lock();
        if let Some(newest) = known.newest.get_mut(&node)
            && newest.incarnation == incarnation
            && newest.position < position
        {
            newest.position = position;
            known.is_news = true;
        }
    }

    /// Persists unsaved changes.
    pub(super) async fn keep(&self) {
        let Some(memory) = &self.memory else { return };
        let _alone = self.keeping.lock().await;
        let newest = {
            let mut known = self.known.lock();
            if !std::mem::replace(&mut known.is_news, false) {
                return;
            }
            known.newest.clone()
        };
        if !memory.keep(newest).await {
            self.known.lock().is_news = true;
        }
    }
}

/// Checks that a directory with the starts `claimed` (the current one last) continues from the node's `newest` known
/// start.
pub(super) fn check_starts(node: NodeId, newest: Start, claimed: &[Start]) -> Result<(), Refusal> {
    if newest == GIVEN_UP {
        let why = format!("node {node} was excluded when a shard was recovered without it");
        return Err(Refusal { why, outdated: true, ..Refusal::default() });
    }
    // The list is empty if the peer could not write its file.
    let Some(first) = claimed.first() else { return Ok(()) };
    // The list starts after the known start. So does that of an often restarted copy, but its log has not grown.
    if newest.number < first.number && newest.position <= first.position {
        return Ok(());
    }
    let mut from = claimed.iter().skip_while(|start| start.incarnation != newest.incarnation);
    let is_listed = from.next().is_some_and(|start| start.number == newest.number);
    let goes_on = from.next().is_none_or(|next| next.position >= newest.position);
    if is_listed && goes_on {
        return Ok(());
    }
    Err(outdated(node))
}

fn outdated(node: NodeId) -> Refusal {
    let why = format!("its data directory is an older copy: node {node} has run with newer data since");
    Refusal { why, outdated: true, ..Refusal::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(3);

    /// `number incarnation position`, separated by commas.
    fn starts(text: &str) -> Vec<Start> {
        let start = |text: &str| {
            let numbers: Vec<u64> = text.split_whitespace().map(|number| number.parse().unwrap()).collect();
            Start { number: numbers[0], incarnation: numbers[1], position: numbers[2] }
        };
        text.split(',').filter(|text| !text.is_empty()).map(start).collect()
    }

    #[test]
    fn only_a_data_directory_that_continues_the_newest_start_is_accepted_as_the_node() {
        let cases = [
            ("the process itself", "2 22 500", "1 11 0, 2 22 300", true),
            ("a restart", "2 22 500", "1 11 0, 2 22 300, 3 33 500", true),
            ("restarts that nobody here saw", "2 22 500", "2 22 300, 3 33 510, 4 44 510", true),
            ("away for longer than lists reach back", "2 22 500", "70 77 900, 71 78 900", true),
            ("a list that could not be written", "2 22 500", "", true),
            ("put back to before the last start", "2 22 500", "1 11 0", false),
            ("put back, and started since", "2 22 500", "1 11 0, 2 99 300", false),
            ("put back, and started more often since", "2 22 500", "1 11 0, 2 99 300, 3 98 300", false),
            ("put back to while that process ran", "2 22 500", "1 11 0, 2 22 300, 3 33 499", false),
            ("the same, noticed a start later", "2 22 500", "1 11 0, 2 22 300, 3 33 499, 4 44 600", false),
            ("put back to before there was a list", "2 22 500", "1 99 300", false),
            ("put back, and started until the list forgot", "10 22 500", "11 77 300, 12 78 300", false),
            ("given up", &format!("{0} 0 {0}", u64::MAX), "1 11 0, 2 22 300", false),
            ("given up, and no list", &format!("{0} 0 {0}", u64::MAX), "", false),
        ];
        for (what, newest, claimed, is_taken) in cases {
            let verdict = check_starts(NODE, starts(newest)[0], &starts(claimed));
            assert_eq!(verdict.is_ok(), is_taken, "{what}");
        }
    }

    fn hello(starts: &[Start]) -> Hello {
        Hello { starts: starts.to_vec(), known_feature_level: 2, ..Hello::default() }
    }

    /// It cannot be the node's own folder, which it would not open: the first release lists no starts and knows no
    /// levels.
    #[tokio::test]
    async fn a_build_without_a_start_list_is_accepted_only_until_a_newer_one_was_seen() {
        let known = Starts::new(KnownStarts::default());
        let first_release = Hello::default();
        known.check_starts(NODE, &first_release).unwrap();
        known.meet(NODE, &starts("1 11 0"), 0).await.unwrap();
        assert!(known.check_starts(NODE, &first_release).unwrap_err().outdated);
        known.check_starts(NODE, &hello(&[])).unwrap();
    }

    #[tokio::test]
    async fn of_two_copies_of_a_data_directory_only_the_first_one_seen_is_accepted() {
        let known = Starts::new(KnownStarts::default());
        let [one, other] = ["1 11 0, 2 22 300", "1 11 0, 2 99 300"].map(starts);
        known.check_starts(NODE, &hello(&other)).unwrap();
        known.meet(NODE, &one, 300).await.unwrap();
        assert!(known.check_starts(NODE, &hello(&other)).is_err() && known.meet(NODE, &other, 900).await.is_err());
        known.meet(NODE, &one, 300).await.unwrap();
        known.advance(NODE, 99, 900);
        let restarted = |position| starts(&format!("2 22 300, 3 33 {position}"));
        known.check_starts(NODE, &hello(&restarted(300))).unwrap();
        known.advance(NODE, 22, 400);
        assert!(known.check_starts(NODE, &hello(&restarted(300))).is_err(), "it had come further");
        known.check_starts(NODE, &hello(&restarted(400))).unwrap();
    }
}
