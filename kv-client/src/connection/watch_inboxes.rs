//! The buffers of the watches on one gRPC stream, and the requests that start and stop them. No I/O.
//!
//! A stream has one flow-control window, so an unread watch would block all others. A watch whose buffer is full is
//! therefore stopped at the node. Its reader first takes the buffered changes, and then resumes at their position.
//!
//! Invariants:
//! - a buffer holds only complete commits, and has no gap;
//! - an empty buffer accepts a commit of any size, so a watch that is read always advances;
//! - a watch has at most one unsent request.
//!
//! Not here: reading and writing the stream (`watch_streams`).

use std::collections::{BTreeMap, VecDeque};
use std::task::{Poll, Waker};

use bytes::Bytes;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::watch_request::Request;
use kv_proto::pb::v1::watch_response::Response;
use prost::Message as _;
use tonic::Code;

use super::error::CallFailure;

/// The encoded size at which the buffer of a watch is full. Without retention, a reader that is further behind may lose
/// its position, so this must not be less than the flow-control window of a stream.
const BUFFER_BYTES_MAX: usize = 4 << 20;

/// Once all buffers of a stream take this much memory, each is full at [`BUFFER_BYTES_MIN`].
const STREAM_BYTES_MAX: usize = 64 << 20;
const BUFFER_BYTES_MIN: usize = 32 << 10;

/// A smaller message may be a slice of a much larger allocation of the transport, which it would keep in memory.
const COPIED_BYTES_MAX: usize = 64 << 10;

/// The next response of a watch. `None` means that the watch was stopped, or that its stream has ended in order.
pub(crate) type Received = Result<Option<Response>, CallFailure>;

/// The watches of one stream, by id.
#[derive(Default)]
pub(super) struct Inboxes {
    inboxes: BTreeMap<u64, Inbox>,
    last_id: u64,
    /// The number of watches that have not ended.
    active: usize,
    /// The memory of all buffers.
    bytes: usize,
    /// The unsent requests. The order of ids sends a stop before the start of any later watch.
    requests: BTreeMap<u64, Request>,
    /// The task that sends the requests.
    sender: Option<Waker>,
    /// The task that waits until a buffer has room.
    receiver: Option<Waker>,
    /// Whether the node has refused the credentials, which belong to the stream.
    is_retired: bool,
    is_closed: bool,
}

#[derive(Default)]
struct Inbox {
    /// Each response with its encoded size.
    responses: VecDeque<(Response, usize)>,
    encoded_bytes: usize,
    /// The memory of the responses, which for small changes is several times their encoded size.
    bytes: usize,
    /// The changes of a partly received commit.
    begun: Vec<pb::KeyChange>,
    /// What the reader gets after the responses, once the watch has ended.
    end: Option<Received>,
    reader: Option<Waker>,
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

impl Inboxes {
    /// Returns whether the stream takes new watches and has fewer than `limit` watches.
    pub(super) fn admits(&self, limit: usize) -> bool {
        !self.is_closed && !self.is_retired && self.active < limit
    }

    /// Adds a watch to an open stream, and returns its id.
    pub(super) fn start(&mut self, start: pb::StartWatch) -> u64 {
        self.last_id += 1;
        self.active += 1;
        self.inboxes.insert(self.last_id, Inbox::default());
        self.requests.insert(self.last_id, Request::Start(start));
        wake(&mut self.sender);
        wake(&mut self.receiver);
        self.last_id
    }

    /// Stops a watch, and discards its buffer.
    pub(super) fn remove(&mut self, id: u64) {
        self.stop(id);
        self.bytes -= self.inboxes.remove(&id).map_or(0, |inbox| inbox.bytes);
        wake(&mut self.receiver);
    }

    fn stop(&mut self, id: u64) {
        if self.end(id, Ok(None)) && self.requests.remove(&id).is_none() {
            self.requests.insert(id, Request::Stop(pb::StopWatch {}));
            wake(&mut self.sender);
        }
    }

    /// Returns whether the watch was active.
    fn end(&mut self, id: u64, end: Received) -> bool {
        let Some(inbox) = self.inboxes.get_mut(&id).filter(|inbox| inbox.end.is_none()) else { return false };
        inbox.end = Some(end);
        inbox.begun = Vec::new();
        wake(&mut inbox.reader);
        self.active -= 1;
        true
    }

    /// Ends all watches, with the stream's error if it has one.
    pub(super) fn close(&mut self, failure: Option<&CallFailure>) {
        self.is_closed = true;
        self.requests.clear();
        wake(&mut self.sender);
        for id in Vec::from_iter(self.inboxes.keys().copied()) {
            self.end(id, failure.cloned().map_or(Ok(None), Err));
        }
    }

    /// Takes the next request for the node, or `None` once the stream is closed.
    pub(super) fn poll_request(&mut self, waker: &Waker) -> Poll<Option<pb::WatchRequest>> {
        match self.requests.pop_first() {
            Some((watch_id, request)) => Poll::Ready(Some(pb::WatchRequest { watch_id, request: Some(request) })),
            None if self.is_closed => Poll::Ready(None),
            None => {
                self.sender = Some(waker.clone());
                Poll::Pending
            }
        }
    }

    /// Takes the next response of a watch.
    pub(super) fn poll_response(&mut self, id: u64, waker: &Waker) -> Poll<Received> {
        let Some(inbox) = self.inboxes.get_mut(&id) else { return Poll::Ready(Ok(None)) };
        let before = inbox.bytes;
        if let Some(response) = inbox.take(0) {
            self.bytes -= before - inbox.bytes;
            wake(&mut self.receiver);
            return Poll::Ready(Ok(Some(response)));
        }
        if let Some(end) = &inbox.end {
            return Poll::Ready(end.clone());
        }
        inbox.reader = Some(waker.clone());
        Poll::Pending
    }

    /// Returns whether the buffer of an active watch is full.
    pub(super) fn is_full(&self, id: u64) -> bool {
        let limit = if self.bytes < STREAM_BYTES_MAX { BUFFER_BYTES_MAX } else { BUFFER_BYTES_MIN };
        self.inboxes.get(&id).is_some_and(|inbox| inbox.end.is_none() && inbox.encoded_bytes >= limit)
    }

    /// Pending while a full watch is alone on the stream. It then delays no other, and flow control costs less than
    /// stopping it.
    pub(super) fn poll_room(&mut self, id: u64, waker: &Waker) -> Poll<()> {
        if self.active > 1 || !self.is_full(id) {
            return Poll::Ready(());
        }
        self.receiver = Some(waker.clone());
        Poll::Pending
    }

    /// Passes a message of the node to its watch, or stops the watch if its buffer is full.
    pub(super) fn deliver(&mut self, message: pb::WatchResponse) {
        let id = message.watch_id;
        let is_full = self.is_full(id);
        // The node may have sent the message before it received a stop.
        let Some(inbox) = self.inboxes.get_mut(&id).filter(|inbox| inbox.end.is_none()) else { return };
        let has_changes = matches!(&message.response, Some(Response::Changes(sent)) if !sent.changes.is_empty());
        let is_short_lived = has_changes && (inbox.reader.is_some() || self.active == 1);
        let message = if is_short_lived { message } else { detached(message) };
        match message.response {
            Some(Response::Ended(failure)) => {
                self.is_retired |= Code::from_i32(failure.code) == Code::Unauthenticated;
                self.end(id, Ok(Some(Response::Ended(failure))));
            }
            Some(Response::Changes(_)) if is_full => self.stop(id),
            Some(response) => {
                self.bytes -= inbox.bytes;
                inbox.push(response);
                self.bytes += inbox.bytes;
            }
            None => {}
        }
    }
}

impl Inbox {
    fn push(&mut self, mut response: Response) {
        if let Response::Changes(message) = &mut response {
            if message.goes_on || !self.begun.is_empty() {
                self.begun.append(&mut message.changes);
                if message.goes_on {
                    return;
                }
                message.changes = std::mem::take(&mut self.begun);
            }
            if message.changes.is_empty() {
                self.forget_progress(message.position.as_ref());
            }
        }
        let encoded_bytes = response.encoded_len();
        self.encoded_bytes += encoded_bytes;
        self.bytes += encoded_bytes + overhead_bytes(&response);
        self.responses.push_back((response, encoded_bytes));
        wake(&mut self.reader);
    }

    fn take(&mut self, index: usize) -> Option<Response> {
        let (response, encoded_bytes) = self.responses.remove(index)?;
        self.encoded_bytes -= encoded_bytes;
        self.bytes -= encoded_bytes + overhead_bytes(&response);
        Some(response)
    }

    /// Removes the progress notification that `position` replaces, so that an idle watch never fills its buffer.
    fn forget_progress(&mut self, position: Option<&pb::WatchPosition>) {
        let Some(position) = position else { return };
        let mut notified = self.responses.iter().enumerate().rev().map_while(|(index, (response, _))| {
            let Response::Changes(message) = response else { return None };
            message.position.as_ref().filter(|_| message.changes.is_empty()).map(|earlier| (index, earlier))
        });
        let replaced = notified.find(|(_, earlier)| earlier.start == position.start && earlier.end == position.end);
        if let Some((index, _)) = replaced {
            self.take(index);
        }
    }
}

/// Returns the memory that a buffered response takes besides its encoded size.
fn overhead_bytes(response: &Response) -> usize {
    let changes = if let Response::Changes(message) = response { message.changes.capacity() } else { 0 };
    size_of::<(Response, usize)>() + changes * size_of::<pb::KeyChange>()
}

/// Moves a small message into an allocation of its own.
fn detached(message: pb::WatchResponse) -> pb::WatchResponse {
    if message.encoded_len() > COPIED_BYTES_MAX {
        return message;
    }
    pb::WatchResponse::decode(Bytes::from(message.encode_to_vec())).unwrap_or(message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::error::ConnectionError;

    /// A stream whose watches, numbered from 1, have been sent to the node.
    fn stream(watches: usize) -> Inboxes {
        let mut stream = Inboxes::default();
        (0..watches).for_each(|_| _ = stream.start(pb::StartWatch::default()));
        assert_eq!(sent(&mut stream).len(), watches);
        stream
    }

    fn sent(stream: &mut Inboxes) -> Vec<(u64, &'static str)> {
        let mut sent = Vec::new();
        while let Poll::Ready(Some(request)) = stream.poll_request(Waker::noop()) {
            sent.push((request.watch_id, if let Some(Request::Start(_)) = request.request { "start" } else { "stop" }));
        }
        sent
    }

    fn message(watch_id: u64, changes: pb::WatchChanges) -> pb::WatchResponse {
        pb::WatchResponse { watch_id, response: Some(Response::Changes(changes)) }
    }

    fn change(watch_id: u64, place: u64, bytes: usize, goes_on: bool) -> pb::WatchResponse {
        let entry = Some(pb::KeyValue { value: vec![0; bytes].into(), ..Default::default() });
        let changes = vec![pb::KeyChange { entry, place, ..Default::default() }];
        message(watch_id, pb::WatchChanges { changes, goes_on, ..Default::default() })
    }

    fn progress(watch_id: u64, start: &'static str, place: u64) -> pb::WatchResponse {
        let position = Some(pb::WatchPosition { start: start.into(), end: Bytes::new(), place });
        message(watch_id, pb::WatchChanges { position, ..Default::default() })
    }

    /// The places in each buffered message of a watch, and what follows them.
    fn read(stream: &mut Inboxes, id: u64) -> (Vec<Vec<u64>>, Poll<Received>) {
        let mut places = Vec::new();
        loop {
            let next = stream.poll_response(id, Waker::noop());
            let Poll::Ready(Ok(Some(Response::Changes(message)))) = next else { return (places, next) };
            let changes = message.changes.iter().map(|change| change.place);
            places.push(changes.chain(message.position.map(|position| position.place)).collect());
        }
    }

    #[test]
    fn a_full_watch_is_stopped_without_a_gap_and_the_others_continue() {
        let mut stream = stream(2);
        (1..=4).for_each(|place| stream.deliver(change(1, place, BUFFER_BYTES_MAX / 2, false)));
        assert_eq!(sent(&mut stream), [(1, "stop")]);
        assert_eq!(read(&mut stream, 1), (vec![vec![1], vec![2]], Poll::Ready(Ok(None))));
        stream.deliver(change(1, 5, 1, false));
        stream.deliver(change(2, 5, 1, false));
        assert_eq!(read(&mut stream, 1).0.len(), 0, "a late message must not follow the gap");
        assert_eq!(read(&mut stream, 2), (vec![vec![5]], Poll::Pending));
        stream.remove(1);
        assert_eq!((sent(&mut stream), stream.bytes), (vec![], 0));
    }

    #[test]
    fn a_burst_of_small_commits_counts_with_its_encoded_size() {
        const COMMITS: u64 = 20_000;
        let mut stream = stream(2);
        (0..COMMITS).for_each(|place| stream.deliver(change(1, place, 100, false)));
        assert_eq!(sent(&mut stream), []);
        assert_eq!((read(&mut stream, 1).0.len() as u64, stream.bytes), (COMMITS, 0));
    }

    #[test]
    fn a_full_watch_blocks_the_stream_only_while_it_is_alone() {
        let mut stream = stream(1);
        stream.deliver(change(1, 1, BUFFER_BYTES_MAX, false));
        assert!(stream.poll_room(1, Waker::noop()).is_pending());
        stream.start(pb::StartWatch::default());
        assert!(stream.receiver.is_none(), "the task that reads the stream was woken");
        assert!(stream.poll_room(1, Waker::noop()).is_ready());
    }

    #[test]
    fn a_commit_beyond_the_buffer_arrives_whole_or_not_at_all() {
        let mut stream = stream(2);
        for goes_on in [true, true, false] {
            stream.deliver(change(1, 1, BUFFER_BYTES_MAX, goes_on));
            stream.deliver(change(2, 1, 1, true));
        }
        let closed = CallFailure::from(ConnectionError::Closed);
        stream.close(Some(&closed));
        assert_eq!(read(&mut stream, 1), (vec![vec![1, 1, 1]], Poll::Ready(Err(closed.clone()))));
        assert_eq!(read(&mut stream, 2), (vec![], Poll::Ready(Err(closed))));
        assert!(!stream.admits(usize::MAX));
    }

    #[test]
    fn progress_replaces_earlier_progress_of_the_same_range() {
        let mut stream = stream(2);
        stream.deliver(progress(1, "a", 1));
        stream.deliver(change(1, 2, 1, false));
        (3..100_000).for_each(|place| stream.deliver(progress(1, if place % 2 == 0 { "a" } else { "b" }, place)));
        assert_eq!(read(&mut stream, 1), (vec![vec![1], vec![2], vec![99_998], vec![99_999]], Poll::Pending));
        assert_eq!(stream.bytes, 0);
    }

    #[test]
    fn many_unread_watches_get_smaller_buffers() {
        const WATCHES: u64 = 100;
        let mut stream = stream(WATCHES as usize);
        for (id, place) in (1..=WATCHES).flat_map(|id| (0..20).map(move |place| (id, place))) {
            stream.deliver(change(id, place, 128 << 10, false));
        }
        assert!(stream.bytes < STREAM_BYTES_MAX + WATCHES as usize * (129 << 10), "{}", stream.bytes);
        assert_eq!(read(&mut stream, WATCHES), (vec![vec![0]], Poll::Ready(Ok(None))));
    }

    #[test]
    fn a_removed_watch_is_stopped_only_if_the_node_still_has_it() {
        let mut stream = stream(2);
        stream.deliver(pb::WatchResponse { watch_id: 1, response: Some(Response::Ended(pb::Failure::default())) });
        let unsent = stream.start(pb::StartWatch::default());
        let later = stream.start(pb::StartWatch::default());
        [1, 2, unsent].into_iter().for_each(|id| stream.remove(id));
        assert_eq!(sent(&mut stream), [(2, "stop"), (later, "start")]);
        assert!(stream.admits(2) && !stream.admits(1));
    }

    #[test]
    fn a_stream_whose_credentials_were_refused_takes_no_new_watches() {
        let mut stream = stream(2);
        let failure = pb::Failure { code: Code::Unauthenticated as i32, ..Default::default() };
        stream.deliver(pb::WatchResponse { watch_id: 1, response: Some(Response::Ended(failure)) });
        assert!(!stream.admits(usize::MAX));
    }
}
