//! Finds the root cause of a failed request from the last error of each node that it tried.
//!
//! The final attempt is often uninformative, such as an open circuit breaker or a follower without a leader. The
//! reported cause is the most specific error from any node, or the list of unreachable nodes.
//!
//! Not here: the retry policy (`retry`) and the public error type (`error`).

use std::sync::Arc;

use kv_proto::errors::{Explained, Outcome, ServiceError};
use kv_proto::ids::ShardId;
use kv_proto::words::list;

use crate::connection::{CallFailure, ConnectionError};
use crate::core::Core;

/// The failed attempts of one request.
#[derive(Debug, Default)]
pub(crate) struct FailureHistory {
    /// The last failure at each address.
    last: Vec<(Arc<str>, CallFailure)>,
    /// The request's shard, if it has exactly one.
    pub(crate) shard: Option<ShardId>,
}

impl FailureHistory {
    /// Records a failed attempt. `last_error` is the node's last connection error.
    pub(crate) fn note(&mut self, address: &Arc<str>, error: &CallFailure, last_error: Option<String>) {
        let error = match (error, last_error) {
            // An open circuit breaker is only a symptom.
            (CallFailure::Connection(ConnectionError::CircuitOpen { address, .. }), Some(why)) => {
                ConnectionError::Unreachable { address: address.clone(), why }.into()
            }
            (error, _) => error.clone(),
        };
        match self.last.iter_mut().find(|(known, _)| known == address) {
            // A later timeout does not replace a node's explanation.
            Some((_, CallFailure::Service(received))) if !received.cause.is_empty() && is_late(&error) => {}
            Some((_, last)) => *last = error,
            None => self.last.push((address.clone(), error)),
        }
    }

    /// Returns the root cause, or `last` if no failure was recorded.
    pub(crate) fn root_cause(&self, last: CallFailure) -> CallFailure {
        let answers = self
            .last
            .iter()
            .filter_map(|(_, error)| if let CallFailure::Service(received) = error { Some(received) } else { None });
        let silences: Vec<&ConnectionError> = self
            .last
            .iter()
            .filter_map(|(_, error)| if let CallFailure::Connection(error) = error { Some(error) } else { None })
            .collect();
        match (answers.max_by_key(|received| weight(received)), silences.as_slice()) {
            (None, []) => last,
            (None, [only]) => (*only).clone().into(),
            (None, several) => silent(several).into(),
            (Some(received), silences) => match self.shard {
                Some(shard) if is_overdue(received) => unserved(shard, received, silences).into(),
                _ if silences.is_empty() => received.clone().into(),
                _ => with_silences(received, silences).into(),
            },
        }
    }
}

fn is_late(error: &CallFailure) -> bool {
    matches!(error, CallFailure::Connection(ConnectionError::TimedOut { .. }))
}

/// Ranks an error by how well it explains the cause.
fn weight(received: &Explained) -> u8 {
    let error = &received.error;
    if !received.cause.is_empty() {
        4
    } else if matches!(error, ServiceError::NoLeader { .. }) {
        2
    } else if is_overdue(received) {
        1
    } else {
        let is_route = error.route_hint().is_some() || matches!(error, ServiceError::ShardNotFound { .. });
        if is_route { 0 } else { 3 }
    }
}

/// Returns whether the node gave up waiting for a result.
fn is_overdue(received: &Explained) -> bool {
    matches!(received.error, ServiceError::DeadlineExceeded { .. } | ServiceError::OutcomeUnknown { .. })
}

/// Explains a timeout at a shard by its unreachable nodes, unless the node reported a cause.
fn unserved(shard: ShardId, received: &Explained, silences: &[&ConnectionError]) -> Explained {
    let cause = match (received.cause.as_str(), silences) {
        ("", []) => return received.clone(),
        ("", silences) => format!("shard {shard} did not respond in time; {}", silent(silences)),
        (known, _) => known.to_owned(),
    };
    let retry_after = received.error.retry_after().unwrap_or_default();
    // The error's variant alone must show that the write may have been applied.
    let error = match received.error.outcome() {
        Outcome::NotApplied => ServiceError::NoLeader { shard, retry_after },
        Outcome::Unknown => ServiceError::OutcomeUnknown { shard, retry_after },
    };
    error.because(cause)
}

/// Names the unreachable nodes as the cause of an otherwise unexplained missing leader.
fn with_silences(received: &Explained, silences: &[&ConnectionError]) -> Explained {
    let hinted = received.error.route_hint().and_then(|hint| hint.shard.as_ref());
    let (shard, leader) = match (&received.error, hinted) {
        (ServiceError::NoLeader { shard, .. }, _) => (*shard, 0),
        (_, Some(route)) => (ShardId(route.shard_id), route.leader_node_id),
        (_, None) => return received.clone(),
    };
    let state = if leader == 0 { "has no leader".to_owned() } else { format!("is led by node {leader}") };
    let retry_after = received.error.retry_after().unwrap_or_default();
    let cause = match received.cause.as_str() {
        "" => format!("shard {shard} {state}; {}", silent(silences)),
        known => known.to_owned(),
    };
    ServiceError::NoLeader { shard, retry_after }.because(cause)
}

/// Returns the error for a request to which no endpoint responded in time.
pub(crate) fn all_unreachable(core: &Core) -> CallFailure {
    let silence = |address: &Arc<str>| match core.pool.get(address).last_error() {
        Some(why) => ConnectionError::Unreachable { address: address.clone(), why },
        None => ConnectionError::TimedOut { address: address.clone(), sent: false },
    };
    let silences: Vec<_> = core.endpoints().iter().map(silence).collect();
    silent(&silences.iter().collect::<Vec<_>>()).into()
}

/// Combines the connection errors of several nodes into one.
fn silent(silences: &[&ConnectionError]) -> ConnectionError {
    let late = silences.iter().map(|error| match error {
        ConnectionError::TimedOut { address, sent } => Some((address, *sent)),
        ConnectionError::CircuitOpen { .. }
        | ConnectionError::Unreachable { .. }
        | ConnectionError::Lost { .. }
        | ConnectionError::Closed => None,
    });
    if let Some(late) = late.collect::<Option<Vec<_>>>()
        && !late.is_empty()
    {
        let (addresses, sent): (Vec<_>, Vec<_>) = late.into_iter().unzip();
        return ConnectionError::TimedOut { address: Arc::from(list(&addresses)), sent: sent.contains(&true) };
    }
    let parts: Vec<(&str, String)> = silences.iter().filter_map(|error| parts(error)).collect();
    let Some(((first, first_why), rest)) = parts.split_first() else { return ConnectionError::Closed };
    if rest.iter().all(|(_, why)| why == first_why) {
        let addresses: Vec<&str> = parts.iter().map(|(address, _)| *address).collect();
        return ConnectionError::Unreachable { address: Arc::from(list(&addresses)), why: first_why.clone() };
    }
    let others: String = rest.iter().map(|(address, why)| format!("; nor to {address}: {why}")).collect();
    ConnectionError::Unreachable { address: Arc::from(*first), why: format!("{first_why}{others}") }
}

fn parts(error: &ConnectionError) -> Option<(&str, String)> {
    match error {
        ConnectionError::Unreachable { address, why } | ConnectionError::Lost { address, why, .. } => {
            Some((address, why.clone()))
        }
        ConnectionError::TimedOut { address, .. } => Some((address, "no response in time".to_owned())),
        ConnectionError::CircuitOpen { address, .. } => Some((address, "it failed recently".to_owned())),
        ConnectionError::Closed => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const SOON: Duration = Duration::from_millis(50);

    fn received(failures: &[(&str, CallFailure)]) -> String {
        let mut history = FailureHistory::default();
        for (address, error) in failures {
            history.note(&Arc::from(*address), error, Some("connection refused".to_owned()));
        }
        history.root_cause(ConnectionError::Closed.into()).to_string()
    }

    fn spared(address: &str) -> CallFailure {
        ConnectionError::CircuitOpen { address: Arc::from(address), retry_after: SOON }.into()
    }

    fn late(address: &str) -> CallFailure {
        ConnectionError::TimedOut { address: Arc::from(address), sent: true }.into()
    }

    fn no_leader() -> ServiceError {
        ServiceError::NoLeader { shard: ShardId(2), retry_after: SOON }
    }

    #[test]
    fn silent_nodes_are_named_with_their_network_errors() {
        assert_eq!(received(&[("a:1", spared("a:1"))]), "cannot connect to a:1: connection refused");
        let both = [("a:1", spared("a:1")), ("b:1", spared("b:1"))];
        assert_eq!(received(&both), "cannot connect to a:1 and b:1: connection refused");
        let each = [("a:1", spared("a:1")), ("b:1", late("b:1"))];
        assert_eq!(received(&each), "cannot connect to a:1: connection refused; nor to b:1: no response in time");
        assert_eq!(received(&[("a:1", late("a:1")), ("b:1", late("b:1"))]), "a:1 and b:1 did not respond in time");
    }

    #[test]
    fn a_cause_reported_by_one_node_wins_over_later_errors_of_others() {
        let known = no_leader().because("shard 2 has no quorum: nodes 1 and 2 do not answer").into();
        let failures = [("c:1", known), ("b:1", no_leader().into()), ("a:1", spared("a:1"))];
        assert_eq!(received(&failures), "shard 2 has no quorum: nodes 1 and 2 do not answer");
    }

    #[test]
    fn a_later_timeout_of_a_node_does_not_replace_the_cause_that_it_reported() {
        let known = no_leader().because("shard 2 has no quorum: nodes 1 and 2 do not answer").into();
        assert!(received(&[("c:1", known), ("c:1", late("c:1"))]).starts_with("shard 2 has no quorum"));
        assert_eq!(received(&[("c:1", no_leader().into()), ("c:1", late("c:1"))]), "c:1 did not respond in time");
    }

    #[test]
    fn nodes_that_do_not_answer_explain_why_a_shard_has_no_leader() {
        let failures = [("c:1", no_leader().into()), ("a:1", spared("a:1"))];
        assert_eq!(received(&failures), "shard 2 has no leader; cannot connect to a:1: connection refused");
    }

    #[test]
    fn a_redirect_with_a_cause_is_reported_as_a_missing_leader() {
        let shard = Some(kv_proto::pb::v1::ShardRoute { shard_id: 2, ..Default::default() });
        let hint = Box::new(kv_proto::pb::v1::RouteHint { shard, current: Vec::new() });
        let redirect = ServiceError::NotLeader { hint }.because("shard 2 has no quorum").into();
        assert_eq!(received(&[("c:1", redirect), ("a:1", spared("a:1"))]), "shard 2 has no quorum");
    }

    #[test]
    fn a_redirect_does_not_hide_the_timeout_at_the_leader() {
        let overdue = ServiceError::DeadlineExceeded { stage: "propose".to_owned(), outcome: Outcome::Unknown };
        let redirect = ServiceError::NotLeader { hint: Box::default() };
        assert_eq!(received(&[("a:1", overdue.clone().into()), ("b:1", redirect.into())]), overdue.to_string());
    }

    #[test]
    fn unreachable_nodes_explain_why_another_node_timed_out() {
        let overdue = || ServiceError::DeadlineExceeded { stage: "propose".to_owned(), outcome: Outcome::Unknown };
        let received = |failures: &[(&str, CallFailure)]| {
            let mut history = FailureHistory { shard: Some(ShardId(2)), ..FailureHistory::default() };
            for (address, error) in failures {
                history.note(&Arc::from(*address), error, Some("connection refused".to_owned()));
            }
            history.root_cause(ConnectionError::Closed.into()).to_string()
        };
        let alone = ("c:1", overdue().into());
        assert_eq!(received(std::slice::from_ref(&alone)), overdue().to_string());
        let silent = "shard 2 did not respond in time; cannot connect to a:1: connection refused";
        assert_eq!(received(&[alone, ("a:1", spared("a:1"))]), silent);
        let known = ("c:1", overdue().because("shard 2 has no quorum").into());
        assert_eq!(received(&[known, ("a:1", spared("a:1"))]), "shard 2 has no quorum");
    }

    #[test]
    fn only_the_last_error_of_a_node_counts() {
        let full = ServiceError::ReadOnly { why: "its disk is full".to_owned(), retry_after: SOON };
        assert_eq!(received(&[("a:1", full.clone().into())]), full.to_string());
        assert_eq!(received(&[("a:1", full.into()), ("a:1", no_leader().into())]), no_leader().to_string());
    }
}
