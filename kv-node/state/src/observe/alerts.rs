//! What a node knows about the alerts of the cluster's webhook, and which node sends them. No I/O.
//!
//! The sender is chosen without Raft, because a lost quorum and full disks are the alerts that matter most
//! ([ADR 0081](../../../docs/adr/0081-alerts-are-sent-without-consensus.md)). It sends heartbeats to all nodes. A node
//! that has heard none for a while takes over, and of two senders the one with the higher id stops.
//!
//! Not here: diagnosing the cluster and delivering notifications (`webhook`).

pub mod hold;
pub mod ledger;

use std::time::{Duration, Instant};

use kv_proto::pb::admin::v1::ExchangeAlertsRequest;

use self::ledger::Ledger;

/// A node's state of the webhook.
#[derive(Debug, Default)]
pub struct AlertState {
    /// This node's copy of the alerts.
    pub ledger: Ledger,
    /// The node that sends the notifications, as far as this node knows; 0 for none.
    pub sender: u64,
    /// Why the sender's last delivery failed; empty if it succeeded.
    pub failure: String,
    /// When this node last heard another sender, or began to listen for one.
    heard: Option<Instant>,
}

impl AlertState {
    /// Starts over unless the state belongs to this webhook already.
    pub fn select_webhook(&mut self, webhook_id: u64) {
        if self.ledger.webhook_id() != webhook_id {
            *self = Self { ledger: Ledger::new(webhook_id), ..Self::default() };
        }
    }

    /// Processes the heartbeat of a sender on node `own`.
    pub fn hear(&mut self, own: u64, heartbeat: ExchangeAlertsRequest, now: Instant, now_ms: u64) {
        let list = heartbeat.alerts.unwrap_or_default();
        if list.webhook_id != self.ledger.webhook_id() {
            return;
        }
        self.ledger.merge(list, now_ms);
        if self.sender != own || heartbeat.sender_node_id < own {
            self.sender = heartbeat.sender_node_id;
            self.failure = heartbeat.failure;
            self.heard = Some(now);
        }
    }

    /// Makes node `own` the sender if it has heard no other for `silence`. Returns whether it is the sender.
    pub fn take_over(&mut self, own: u64, silence: Duration, now: Instant) -> bool {
        if now.saturating_duration_since(*self.heard.get_or_insert(now)) >= silence {
            self.sender = own;
        }
        self.sender == own
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_takes_over_after_a_silence_and_yields_only_to_a_lower_id() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let silence = Duration::from_secs(10);
        let heartbeat = |sender_node_id| ExchangeAlertsRequest {
            sender_node_id,
            alerts: Some(Ledger::new(5).list()),
            ..Default::default()
        };
        let mut state = AlertState::default();
        state.select_webhook(5);
        assert!(!state.take_over(2, silence, at(0)));
        state.hear(2, heartbeat(3), at(9), 0);
        assert!(!state.take_over(2, silence, at(18)), "a node that returns does not displace the sender");
        assert!(state.take_over(2, silence, at(19)));
        state.hear(2, heartbeat(3), at(20), 0);
        assert_eq!(state.sender, 2);
        state.hear(2, heartbeat(1), at(21), 0);
        assert!(!state.take_over(2, silence, at(22)));
    }
}
