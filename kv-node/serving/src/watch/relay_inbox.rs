//! The messages of a relayed part that have arrived, and wait until its client has room.
//!
//! Invariants: credit bounds the messages with changes, and a progress notification replaces the one before it.
//! Without credit, below feature level 32, the messages are charged, and one that does not fit ends the relay.
//!
//! Not here: granting credit, and passing the messages on (`relay`).

use std::collections::VecDeque;

use bytes::Bytes;
use futures::future::BoxFuture;
use kv_memory::Charge;
use kv_proto::limits::MESSAGE_BYTES_MAX;
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_proto::pb::v1::watch_request::Request;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{StopWatch, WatchChanges, WatchPosition, WatchRequest, WatchResponse};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::credit::message_bytes;
use crate::peer_streams::{Arrival, Inbox, Requests};

/// Without credit, an inbox that holds this much takes only the rest of a command.
const UNCREDITED_BYTES_MAX: usize = 1 << 20;

/// The inbox of one relayed part.
pub(super) struct RelayInbox {
    /// Each message with its share of `charge`.
    messages: VecDeque<(Response, usize)>,
    /// `None` if the watch has credit.
    charge: Option<Charge>,
    /// Whether changes have arrived. The first ones are always taken, because the part may hold their reservation.
    has_had_changes: bool,
}

impl RelayInbox {
    /// Creates the inbox of a watch with credit.
    pub(super) fn with_credit() -> Self {
        Self { messages: VecDeque::new(), charge: None, has_had_changes: false }
    }

    /// Creates the inbox of a watch that the other node sends as fast as it can. `charge` is empty.
    pub(super) fn without_credit(charge: Charge) -> Self {
        Self { messages: VecDeque::new(), charge: Some(charge), has_had_changes: false }
    }

    /// Moves the position of a waiting progress notification that no changes follow. Returns false if there is none.
    fn replace_progress(&mut self, message: &WatchChanges) -> bool {
        let Some(new) = message.position.as_ref().filter(|_| message.changes.is_empty()) else { return false };
        for (waiting, _) in self.messages.iter_mut().rev() {
            let Response::Changes(WatchChanges { changes, position: Some(old), timestamp, .. }) = waiting else {
                break;
            };
            if !changes.is_empty() {
                break;
            }
            if (&old.start, &old.end) == (&new.start, &new.end) {
                old.place = new.place;
                *timestamp = message.timestamp;
                return true;
            }
        }
        false
    }

    /// Returns the bytes that a message has added to the charge, or `None` if it does not fit.
    fn try_charge(&mut self, message: &WatchChanges, is_awaited: bool) -> Option<usize> {
        let is_first = !self.has_had_changes;
        self.has_had_changes |= !message.changes.is_empty();
        let Some(charge) = self.charge.as_mut().filter(|_| !is_awaited && !is_first) else { return Some(0) };
        let bytes = message_bytes(message);
        let continues = matches!(self.messages.back(), Some((Response::Changes(last), _)) if last.goes_on);
        let has_room = continues || charge.bytes() < UNCREDITED_BYTES_MAX;
        (has_room && charge.try_resize(charge.bytes() + bytes)).then_some(bytes)
    }
}

impl Inbox for RelayInbox {
    type Request = WatchRequest;
    type Response = WatchResponse;
    type Item = Response;

    fn call(
        channel: Channel,
        requests: Requests<WatchRequest>,
    ) -> BoxFuture<'static, Result<Streaming<WatchResponse>, Status>> {
        let mut client = KvServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Box::pin(async move { Ok(client.watch(requests).await?.into_inner()) })
    }

    fn id(response: &WatchResponse) -> u64 {
        response.watch_id
    }

    fn cancellation(watch_id: u64) -> WatchRequest {
        WatchRequest { watch_id, request: Some(Request::Stop(StopWatch {})) }
    }

    fn push(&mut self, response: WatchResponse, is_awaited: bool) -> Arrival {
        let Some(mut response) = response.response else { return Arrival::Overflow };
        let mut charged_bytes = 0;
        if let Response::Changes(message) = &mut response {
            if self.replace_progress(message) {
                return Arrival::Continues;
            }
            let Some(bytes) = self.try_charge(message, is_awaited) else { return Arrival::Overflow };
            charged_bytes = bytes;
            detach(message);
        }
        let arrival = if matches!(response, Response::Ended(_)) { Arrival::Last } else { Arrival::Continues };
        self.messages.push_back((response, charged_bytes));
        arrival
    }

    fn pop(&mut self) -> Option<Response> {
        let (response, charged_bytes) = self.messages.pop_front()?;
        if let Some(charge) = &mut self.charge {
            charge.set(charge.bytes() - charged_bytes);
        }
        if self.messages.is_empty() {
            self.messages = VecDeque::new();
        }
        Some(response)
    }
}

/// Copies the keys and values of a message. A slice would keep the stream's buffer, with the messages of other watches.
fn detach(WatchChanges { changes, position, .. }: &mut WatchChanges) {
    let entries = changes.iter_mut().flat_map(|change| change.entry.iter_mut().chain(&mut change.previous));
    let of_entries = entries.flat_map(|entry| [&mut entry.key, &mut entry.value]);
    let of_position = position.iter_mut().flat_map(|WatchPosition { start, end, .. }| [start, end]);
    for bytes in of_entries.chain(of_position) {
        *bytes = Bytes::copy_from_slice(bytes);
    }
}

#[cfg(test)]
mod tests {
    use kv_memory::{Account, Class, Owner};
    use kv_proto::pb::v1::{KeyChange, KeyValue};

    use super::*;

    fn message(start: &'static str, place: u64, value: Option<Bytes>, goes_on: bool) -> WatchResponse {
        let change =
            |value| KeyChange { entry: Some(KeyValue { value, ..KeyValue::default() }), ..KeyChange::default() };
        let position = Some(WatchPosition { start: start.into(), end: Bytes::new(), place });
        let changes =
            WatchChanges { changes: value.map(change).into_iter().collect(), position, goes_on, timestamp: 0 };
        WatchResponse { watch_id: 1, response: Some(Response::Changes(changes)) }
    }

    fn places(inbox: &mut RelayInbox) -> Vec<u64> {
        let place =
            |response| if let Response::Changes(changes) = response { changes.position.unwrap().place } else { 0 };
        std::iter::from_fn(|| inbox.pop()).map(place).collect()
    }

    #[test]
    fn progress_replaces_earlier_progress_of_its_range_but_never_passes_changes() {
        let mut inbox = RelayInbox::with_credit();
        let arrivals =
            [("a", 1, false), ("a", 2, true), ("a", 3, false), ("b", 4, false), ("a", 5, false), ("b", 6, false)];
        for (start, place, has_changes) in arrivals {
            let arrival = inbox.push(message(start, place, has_changes.then(Bytes::new), false), false);
            assert_eq!(arrival, Arrival::Continues);
        }
        assert_eq!(places(&mut inbox), [1, 2, 5, 6]);
    }

    #[test]
    fn without_credit_a_paused_watch_takes_only_the_rest_of_its_command() {
        let account = Account::new(96 << 20);
        let mut inbox = RelayInbox::without_credit(account.charge(Class::Responses, Owner::default()));
        let buffer = Bytes::from(vec![0; UNCREDITED_BYTES_MAX]);
        let arrivals = [(1, false), (2, true), (3, false), (4, false)]
            .map(|(place, goes_on)| inbox.push(message("a", place, Some(buffer.clone()), goes_on), false));
        assert_eq!(arrivals, [Arrival::Continues, Arrival::Continues, Arrival::Continues, Arrival::Overflow]);
        assert!(buffer.is_unique() && account.used(Class::Responses) > 2 * UNCREDITED_BYTES_MAX);
        assert_eq!((places(&mut inbox), account.used(Class::Responses)), (vec![1, 2, 3], 0));
    }
}
