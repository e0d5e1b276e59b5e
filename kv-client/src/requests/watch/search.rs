//! Decides when a disconnected watch stops looking for a node, and the timeout of each attempt. No I/O.
//!
//! A watch outlasts any outage. It ends only on evidence that its cluster or keyspace is gone: a node answers for
//! another cluster, or does not know the keyspace. A single such answer proves nothing, since another cluster may have
//! taken one address and a node may lag. A certificate from an unknown CA is weaker evidence, because its server is not
//! authenticated: it counts only while no node answers, and never ends a search at once.
//!
//! Not here: asking the nodes (watch). The other clients end a search by the same rule.

use std::time::Duration;

use kv_proto::errors::{Explained, ServiceError};
use tokio::time::Instant;
use tonic::Code;

use crate::connection::timeouts::doubled;
use crate::connection::{CallFailure, ConnectionError};

/// How long unreachable nodes may take to contradict the evidence: longer than a restart or an election.
const GIVE_UP_AFTER: Duration = Duration::from_secs(10);

/// The evidence of one search.
#[derive(Debug, Default)]
pub(super) struct Search {
    /// The latest evidence, and since when no node has contradicted it.
    gone: Option<(CallFailure, Instant)>,
}

impl Search {
    /// Takes the answers of one round over all addresses, None for an unreachable node, and the error of an unreachable
    /// node whose certificate is from an unknown CA. Returns the error that ends the watch, if any.
    pub(super) fn after_round(
        &mut self,
        answers: &[Option<Explained>],
        untrusted: Option<ConnectionError>,
        now: Instant,
    ) -> Option<CallFailure> {
        let Some(last) = answers.iter().flatten().last() else {
            if let Some(untrusted) = untrusted {
                return self.record(untrusted.into(), now);
            }
            // A certificate counts only while its verification keeps failing.
            self.gone.take_if(|(evidence, _)| evidence.service().is_none());
            return None;
        };
        let refuses = |answer: &Explained| is_gone(&answer.error) || is_behind(&answer.error);
        if answers.iter().all(|answer| answer.as_ref().is_some_and(refuses)) {
            return Some(last.clone().into());
        }
        if !answers.iter().flatten().all(|answer| is_gone(&answer.error)) {
            self.gone = None;
            return None;
        }
        self.record(last.clone().into(), now)
    }

    /// Returns the evidence once it has lasted long enough. Answers and certificates do not add up their times.
    fn record(&mut self, evidence: CallFailure, now: Instant) -> Option<CallFailure> {
        let earlier =
            self.gone.take().filter(|(earlier, _)| earlier.service().is_some() == evidence.service().is_some());
        let since = earlier.map_or(now, |(_, since)| since);
        self.gone = Some((evidence.clone(), since));
        (now >= since + GIVE_UP_AFTER).then_some(evidence)
    }

    /// The uncontradicted evidence, which a caller receives in place of a timeout.
    pub(super) fn into_evidence(self) -> Option<CallFailure> {
        self.gone.map(|(evidence, _)| evidence)
    }
}

/// Whether other nodes may know better: while nodes are upgraded some know no watches yet, and one that has just
/// started may not know the keyspace.
pub(super) fn is_behind(error: &ServiceError) -> bool {
    error.code() == Code::Unimplemented || matches!(error, ServiceError::KeyspaceNotFound { .. })
}

/// The timeout of each attempt in the round after one with these failures. A node opens every shard before it answers,
/// and each attempt starts over, so the timeout doubles while all reachable nodes run out of time.
pub(super) fn next_attempt_timeout(current: Duration, failures: &[CallFailure]) -> Duration {
    let has_answer = failures.iter().any(|failure| failure.service().is_some() && !failure.is_timeout());
    if has_answer || !failures.iter().any(CallFailure::is_timeout) {
        return current;
    }
    doubled(current)
}

fn is_gone(error: &ServiceError) -> bool {
    matches!(error, ServiceError::ClusterMismatch { .. } | ServiceError::KeyspaceNotFound { .. })
}

#[cfg(test)]
mod tests {
    use kv_net::tls::connector::UNKNOWN_CA;
    use kv_proto::errors::Outcome;

    use super::*;
    use crate::error::Error;

    /// The reason that ends the search, and after which second. Each round is a second, and has a letter for each node:
    /// `c` for a certificate from an unknown CA.
    fn end_of(rounds: impl IntoIterator<Item = &'static str>) -> Option<(&'static str, u64)> {
        let answer = |letter| match letter {
            'm' => Some(ServiceError::ClusterMismatch { ours: "new".into(), theirs: "old".into() }),
            'k' => Some(ServiceError::KeyspaceNotFound { name: "a".into() }),
            'r' => Some(ServiceError::NotReady { why: "it starts".into(), retry_after: Duration::ZERO }),
            'u' => Some(ServiceError::Foreign { code: Code::Unimplemented, message: String::new() }),
            _ => None,
        };
        let (mut search, start) = (Search::default(), Instant::now());
        rounds.into_iter().zip(0..).find_map(|(round, second)| {
            let answers: Vec<_> = round.chars().map(|letter| answer(letter).map(Explained::from)).collect();
            let untrusted = round.contains('c').then(|| ConnectionError::untrusted("a:1".into(), UNKNOWN_CA).unwrap());
            let end = search.after_round(&answers, untrusted, start + Duration::from_secs(second))?;
            Some((end.service().map_or("untrusted", ServiceError::reason), second))
        })
    }

    #[test]
    fn the_attempt_timeout_grows_only_while_all_reachable_nodes_run_out_of_time() {
        let failure = |letter| -> CallFailure {
            match letter {
                'd' => {
                    ServiceError::DeadlineExceeded { stage: "transport".into(), outcome: Outcome::NotApplied }.into()
                }
                't' => ConnectionError::TimedOut { address: "a:1".into(), sent: false }.into(),
                'r' => ServiceError::NotReady { why: "it starts".into(), retry_after: Duration::ZERO }.into(),
                _ => ConnectionError::Unreachable { address: "a:1".into(), why: "connection refused".into() }.into(),
            }
        };
        for (current, round, next) in
            [(2, "ddd", 4), (2, "-dt", 4), (2, "t", 4), (2, "drd", 2), (2, "---", 2), (16, "d", 30), (60, "d", 60)]
        {
            let failures: Vec<_> = round.chars().map(failure).collect();
            assert_eq!(next_attempt_timeout(Duration::from_secs(current), &failures).as_secs(), next, "{round}");
        }
    }

    #[test]
    fn a_search_ends_at_once_if_every_node_refuses() {
        assert_eq!(end_of(["---", "mmm"]), Some(("CLUSTER_MISMATCH", 1)));
        assert_eq!(end_of(["mk"]), Some(("KEYSPACE_NOT_FOUND", 0)));
        assert_eq!(end_of(["uu"]), Some(("", 0)));
    }

    #[test]
    fn silent_nodes_get_time_to_contradict_the_evidence() {
        assert_eq!(end_of(["-m-"; 30]), Some(("CLUSTER_MISMATCH", 10)));
        assert_eq!(end_of(["kk-"; 30]), Some(("KEYSPACE_NOT_FOUND", 10)));
        assert_eq!(end_of(["m--"; 8].into_iter().chain(["mr-"]).chain(["m--"; 30])), Some(("CLUSTER_MISMATCH", 19)));
    }

    #[test]
    fn a_search_outlasts_an_outage_or_upgrade_of_its_own_cluster() {
        for round in ["---", "mr-", "uu-"] {
            assert_eq!(end_of([round; 100]), None, "{round}");
        }
        assert_eq!(end_of(["m--"].into_iter().chain(["---"; 100])), None);
    }

    #[test]
    fn an_unknown_ca_ends_a_search_only_after_ten_seconds_without_an_answer() {
        for round in ["c", "ccc", "-c-"] {
            assert_eq!(end_of([round; 30]), Some(("untrusted", 10)), "{round}");
        }
        assert_eq!(end_of(["cr-"; 100]), None);
        assert_eq!(end_of(["cm-"; 30]), Some(("CLUSTER_MISMATCH", 10)));
    }

    #[test]
    fn an_answer_or_an_outage_restarts_the_time_of_an_unknown_ca() {
        for round in ["---", "cr-", "ck-"] {
            let rounds = ["c--"; 10].into_iter().chain([round]).chain(["c--"; 30]);
            assert_eq!(end_of(rounds), Some(("untrusted", 21)), "{round}");
        }
        assert_eq!(end_of(["m--"].into_iter().chain(["---"; 19]).chain(["c--"; 30])), Some(("untrusted", 30)));
    }

    #[test]
    fn locks_consumers_and_caches_report_an_unknown_ca_but_not_an_outage() {
        let is_retried = |error: ConnectionError| Error::from_call(error.into(), Outcome::NotApplied, 1).is_transient();
        assert!(!is_retried(ConnectionError::untrusted("a:1".into(), UNKNOWN_CA).unwrap()));
        assert!(is_retried(ConnectionError::Unreachable { address: "a:1".into(), why: "connection refused".into() }));
    }
}
