//! Passes the changes of a part that another node serves on to the watch's client, and grants that node credit at the
//! client's pace (docs/adr/0133).
//!
//! Invariants: a client that stops reading holds only its parts' windows and a few reserved messages; a command is
//! passed on whole if possible, because the next node repeats a partial one after a failover.
//!
//! Not here: choosing the node (`watcher`); that node's side (`credit`).

use std::time::Duration;

use kv_node_base::refusals::not_ready;
use kv_proto::errors::ServiceError;
use kv_proto::key_range::KeyRange;
use kv_proto::limits::BATCH_BYTES_MAX;
use kv_proto::pb::v1::watch_request::Request;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{WatchChanges, WatchCredit, WatchRequest};
use kv_proto::positions::Positions;
use kv_proto::timestamp::Timestamp;
use tokio::time::timeout;

use super::credit::message_bytes;
use super::outbox::Turn;
use super::relay_inbox::RelayInbox;
use super::relay_memory::RelayMemory;
use super::watcher::Watcher;
use crate::peer_streams::Exchange;

/// The changes that a part may receive without a reservation. Each relayed part is charged this much while it is open.
pub(super) const WINDOW_BYTES: usize = 2 << 10;

/// A command is collected up to this size before it is relayed. Only its previous values or rewritten values can make
/// it larger.
const COLLECTED_BYTES_MAX: usize = 2 * BATCH_BYTES_MAX;

/// How long a partly relayed command may keep the watch's other parts waiting for its next message.
const NEXT_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// A watch that this node has opened at another node.
pub(super) struct Relay {
    exchange: Exchange<RelayInbox>,
    pub(super) memory: RelayMemory,
    /// `None` if the watch has no credit.
    window: Option<Window>,
}

/// The relay's count of a watch's credit.
#[derive(Default)]
struct Window {
    /// The credit that received messages have used, and that the other node has not got back.
    used_bytes: usize,
    /// Whether the next message with changes uses a reservation instead.
    is_reserved: bool,
}

impl Relay {
    pub(super) fn new(exchange: Exchange<RelayInbox>, memory: RelayMemory, has_credit: bool) -> Self {
        Self { exchange, memory, window: has_credit.then(Window::default) }
    }

    /// Relays changes, and advances `positions`, until the part must be reopened. Returns the memory that is reserved for
    /// changes which did not fit, or else none.
    pub(super) async fn run(
        mut self: Box<Self>,
        positions: &mut Positions,
        watcher: &Watcher,
    ) -> Result<RelayMemory, ServiceError> {
        let mut collected = Vec::new();
        // If the connection breaks for any reason, the part resumes at another node.
        while let Ok(response) = self.memory.hold_during(self.exchange.next()).await {
            // All work happens in boxed futures, because every idle part pays for the size of this one.
            match response {
                Response::Started(_) => {}
                Response::Blocked(blocked) => {
                    let bytes = usize::try_from(blocked.bytes).unwrap_or(usize::MAX);
                    Box::pin(self.memory.reserve(&watcher.out, bytes)).await;
                    self.grant(blocked.bytes);
                }
                Response::Changes(message) => {
                    if let Err(bytes) = self.charge(&message) {
                        // Wait without holding anything, and then fetch these changes again.
                        drop((self, message, collected));
                        let mut memory = RelayMemory::new(watcher.response_charge());
                        Box::pin(memory.reserve(&watcher.out, bytes)).await;
                        return Ok(memory);
                    }
                    let is_complete = !message.goes_on || self.memory.collected_bytes() > COLLECTED_BYTES_MAX;
                    collected.push(message);
                    if is_complete {
                        Box::pin(self.pass_on(std::mem::take(&mut collected), positions, watcher)).await?;
                    }
                }
                Response::Ended(failure) => {
                    let error = ServiceError::from_failure(failure);
                    if !error.retry().helps() {
                        return Err(error);
                    }
                    break;
                }
            }
        }
        if self.window.is_none() {
            // The inbox may have overflowed, and would do so again until the client reads.
            drop((self, collected));
            Box::pin(watcher.out.room()).await;
        }
        Ok(RelayMemory::new(watcher.response_charge()))
    }

    /// Charges a message. If it does not fit, returns the size to reserve.
    fn charge(&mut self, message: &WatchChanges) -> Result<(), usize> {
        // The state of the part covers the window and progress notifications, which must not use up a reservation.
        if self.count(message) { Ok(()) } else { self.memory.try_add(message_bytes(message)) }
    }

    /// Counts the credit of a message. Returns whether the window covers it.
    fn count(&mut self, message: &WatchChanges) -> bool {
        match &mut self.window {
            _ if message.changes.is_empty() => true,
            None => false,
            Some(Window { is_reserved: is_reserved @ true, .. }) => {
                *is_reserved = message.goes_on;
                false
            }
            Some(Window { used_bytes, .. }) => {
                *used_bytes += message_bytes(message);
                true
            }
        }
    }

    /// Returns the used window to the other node, with a reservation unless `reserved_bytes` is 0.
    fn grant(&mut self, reserved_bytes: u64) {
        let Some(window) = &mut self.window else { return };
        window.is_reserved |= reserved_bytes > 0;
        let returned_bytes = u32::try_from(std::mem::take(&mut window.used_bytes)).unwrap_or(u32::MAX);
        let request = Some(Request::Credit(WatchCredit { returned_bytes, reserved_bytes }));
        self.exchange.send(|watch_id| WatchRequest { watch_id, request });
    }

    /// Queues the collected messages for the client, and then the rest of their command, if any.
    async fn pass_on(
        &mut self,
        messages: Vec<WatchChanges>,
        positions: &mut Positions,
        watcher: &Watcher,
    ) -> Result<(), ServiceError> {
        messages.iter().for_each(|message| note_position(positions, message));
        let turn = self.memory.take();
        let _alone = watcher.begin_sending().await;
        if messages.last().is_some_and(|last| last.goes_on) {
            watcher.relay(messages, None).await?;
            self.pass_rest_on(positions, watcher, turn).await?;
        } else {
            watcher.relay(messages, turn).await?;
        }
        if self.window.as_ref().is_some_and(|window| window.used_bytes >= WINDOW_BYTES / 2) {
            self.grant(0);
        }
        Ok(())
    }

    /// Relays the remaining messages of a command as they arrive. If they do not, the watch fails with a retryable error,
    /// upon which the client discards the partial command and resumes. `turn` has covered the collected messages, and so
    /// suffices for the few that are unsent at a time.
    async fn pass_rest_on(
        &mut self,
        positions: &mut Positions,
        watcher: &Watcher,
        turn: Option<Turn>,
    ) -> Result<(), ServiceError> {
        loop {
            match timeout(NEXT_MESSAGE_TIMEOUT, self.exchange.next()).await {
                Ok(Ok(Response::Blocked(blocked))) => self.grant(blocked.bytes),
                Ok(Ok(Response::Changes(message))) => {
                    self.count(&message);
                    note_position(positions, &message);
                    if !message.goes_on {
                        return watcher.relay(vec![message], turn).await;
                    }
                    watcher.relay(vec![message], None).await?;
                }
                Ok(Ok(Response::Started(_) | Response::Ended(_)) | Err(_)) | Err(_) => {
                    let why = "the node that served this watch stopped in the middle of a large commit";
                    return Err(not_ready(why, Duration::ZERO));
                }
            }
        }
    }
}

fn note_position(positions: &mut Positions, message: &WatchChanges) {
    if let Some(reported) = &message.position
        && let Some(range) = KeyRange::new(reported.start.clone(), reported.end.clone())
    {
        positions.reach(&range, Timestamp(reported.place));
    }
}
