"""Sends a scenario's requests to a store's endpoints in turn, and writes a transcript that is independent of timing.

The transcript omits ids of clusters and members, terms, tokens, the revision of the users, remaining TTLs, the order of
leases and of their keys, the texts of the gRPC library's own errors, and the division of events and ranges into
responses.
"""

import itertools
import time
import traceback
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field

from etcd_api import Client, Message, Responses, StatusError, Stream, decode_response, path_of, pb, request_of
from etcd_json import PATHS, Gateway
from stores import Store
from tiers import HANG_SECONDS
from transcript import Transcript, render, shapes

POLL_SECONDS = 0.005
PROGRESS_RETRY_SECONDS = 0.05
# No scenario runs for longer, so no lease loses more of its TTL.
SCENARIO_SECONDS_MAX = 1800
FRAGMENT_BYTES_MAX = 2 << 20
WHOLE_STREAM = -1


def poll(condition: Callable[[], object], subject: str) -> None:
    deadline = time.monotonic() + HANG_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {subject}"
        time.sleep(POLL_SECONDS)


def may_be_stale(method: str, request: Message) -> bool:
    if method == "Txn":
        return all(one.request_range.serializable for one in [*request.success, *request.failure])
    return bool(getattr(request, "serializable", False))


def normalized(method: str, responses: list[Message]) -> Message:
    if method == "RangeStream":
        merged = pb.RangeResponse()
        for chunk in responses:
            assert not (merged.HasField("header") or merged.count or merged.more), "a chunk follows the last one"
            merged.MergeFrom(chunk.range_response)
        return merged
    (response,) = responses
    if method.startswith("Auth"):
        # kv omits it: test_service_differences.py.
        response.header.ClearField("revision")
    if method == "LeaseLeases":
        response.leases.sort(key=lambda lease: lease.ID)
    if method == "LeaseTimeToLive":
        response.keys.sort()
        if max(0, response.grantedTTL - SCENARIO_SECONDS_MAX) <= response.TTL <= response.grantedTTL:
            response.TTL = response.grantedTTL
    return response


class Session:
    """The only client of a store. It has one request in flight, so it always knows the store's revision."""

    def __init__(self, store: Store) -> None:
        """Expects an empty store."""
        self.store = store
        self.clients = itertools.cycle(store.clients)
        self.transcript = Transcript()
        self.streams = ExitStack()
        self.revision = 1
        self.compacted = -1
        self.token = store.clients[0].token
        # If set, requests use the JSON gateway, in spellings of this seed. A Watcher always uses gRPC.
        self.json_seed: int | None = None

    def gateway(self, endpoint: Client | None = None) -> Gateway:
        return Gateway((endpoint or next(self.clients)).address, self.store.tls, self.token, self.json_seed or 0)

    def client_for(self, method: str, request: Message) -> Client | Gateway:
        endpoint = next(self.clients)
        if may_be_stale(method, request):
            poll(lambda: self.is_current(endpoint), "the replica to catch up")
        self.transcript.requests += 1
        is_json = self.json_seed is not None and method in PATHS
        return self.gateway(endpoint) if is_json else endpoint.with_token(self.token)

    def record(self, subject: str, method: str, receive: Callable[[], Message]) -> Message:
        """Records and returns a response, or records an error and returns None."""
        try:
            response = receive()
        except StatusError as error:
            self.transcript.add(subject, str(error))
            self.transcript.covered |= {f"{method}: {error.text}", error.code}
            return None
        self.transcript.add(subject, render(response), [response])
        self.revision = max(self.revision, response.header.revision)
        return response

    def call(self, method: str, **fields: object) -> Message:
        """Records a request with its response, and returns the response, or None after an error."""
        request = request_of(method, **fields)
        send = self.client_for(method, request).send
        response = self.record(f"{method} {render(request)}", method, lambda: normalized(method, send(method, request)))
        if response:
            self.transcript.covered.update(shapes(request))
            if method == "Compact":
                self.compacted = request.revision
        return response

    def start(self, method: str, **fields: object) -> Responses:
        """Records a request that may block, or that has several responses. `receive` records those."""
        request = request_of(method, **fields)
        self.transcript.add(f"{method} {render(request)}", "sent")
        return self.streams.enter_context(closing(self.client_for(method, request).start(method, **fields)))

    def receive(self, call: Responses) -> Message:
        return self.record(f"response of {call.method}", call.method, call.receive)

    def call_encoded(self, method: str, request: bytes) -> None:
        """Records the responses to a message that the gRPC library may refuse, or the error's code."""
        self.transcript.requests += 1
        try:
            responses = next(self.clients).send_bytes(path_of(method), request)
            result = render(normalized(method, [decode_response(method, one) for one in responses]))
        except StatusError as error:
            result = error.code
            self.transcript.covered.add(f"{method}: {error.code}")
        self.transcript.add(f"{method} {render(request)}", result)

    def is_current(self, client: Client) -> bool:
        """Whether the endpoint's replica has applied the last write and the last compaction."""
        read = {"key": b"a", "serializable": True, "count_only": True}
        if client.call("Range", **read).header.revision < self.revision:
            return False
        try:
            client.call("Txn", success=[{"request_range": read | {"revision": self.compacted - 1 or -1}}])
        except StatusError as error:
            return error.text.endswith("compacted")
        return False

    def open(self, method: str) -> Stream:
        return self.streams.enter_context(closing(Stream(next(self.clients).with_token(self.token), method)))

    def restart(self) -> None:
        self.streams.close()
        self.store.restart_servers()
        self.store.await_ready()


@dataclass
class Watch:
    """An active watch, with the events that are not in the transcript yet."""

    request: Message
    events: list[Message] = field(default_factory=list)
    # The revision up to which the server has declared the events complete.
    complete: int = 0
    notified: int = 0
    fragments: int = 0
    is_in_fragment: bool = False

    def add(self, response: Message) -> None:
        if not response.events:
            assert self.request.progress_notify, f"unrequested progress notification: {render(response)}"
            self.complete = self.notified = response.header.revision
            return
        last = response.events[-1].kv.mod_revision
        assert response.events[0].kv.mod_revision > self.complete, f"late events: {render(response)}"
        assert response.header.revision >= last, f"events after their header's revision: {render(response)}"
        if self.request.fragment:
            assert len(response.events) == 1 or response.ByteSize() <= FRAGMENT_BYTES_MAX, "oversized fragment"
        else:
            assert not response.fragment, "unrequested fragment"
        self.events += response.events
        self.fragments += response.fragment
        self.is_in_fragment = response.fragment
        if not response.fragment:
            self.complete = last


class Watcher:
    """A watch stream. Its events enter the transcript when a progress notification shows that they are complete."""

    def __init__(self, session: Session) -> None:
        """Opens a stream at the next endpoint."""
        self.session = session
        self.stream = session.open("Watch")
        self.watches: dict[int, Watch] = {}
        self.confirmations = deque[Message]()
        self.progress = 0
        # A progress notification before this revision may predate a watch, or never be sent.
        self.progress_min = 0

    def receive(self, seconds: float = HANG_SECONDS) -> None:
        response = self.stream.receive(seconds)
        if response.created or response.canceled:
            self.confirmations.append(response)
        elif response.watch_id == WHOLE_STREAM:
            self.progress = response.header.revision
        elif response.events or response.watch_id in self.watches:
            self.watches[response.watch_id].add(response)

    def receive_until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + HANG_SECONDS
        while not condition():
            self.receive(max(0, deadline - time.monotonic()))

    def send(self, **fields: object) -> Message:
        request = pb.WatchRequest(**fields)
        self.stream.send(**fields)
        self.session.transcript.requests += 1
        return request

    def confirm(self, request: Message) -> Message:
        self.receive_until(lambda: self.confirmations)
        response = self.confirmations.popleft()
        self.session.transcript.add(f"Watch {render(request)}", render(response), [request, response])
        self.session.transcript.covered.add(f"Watch: {response.cancel_reason}")
        return response

    def create(self, **fields: object) -> int:
        request = self.send(create_request=fields)
        response = self.confirm(request)
        start = request.create_request.start_revision
        if not response.canceled and 0 < start < self.session.compacted:
            self.confirm(request)
            # etcd reports no progress until the client also cancels the watch.
            self.confirm(self.send(cancel_request={"watch_id": response.watch_id}))
        elif not response.canceled:
            self.watches[response.watch_id] = Watch(request.create_request)
            self.progress_min = max(self.progress_min, self.session.revision + 1, start)
        return int(response.watch_id)

    def cancel(self, watch_id: int) -> None:
        """An unknown id gets no response. A wrong one would appear in place of the next confirmation."""
        self.settle()
        request = self.send(cancel_request={"watch_id": watch_id})
        if self.watches.pop(watch_id, None):
            self.confirm(request)

    def settle(self) -> None:
        """Records all events so far. Writes a key until the store has passed the start of every watch."""
        if not self.watches:
            return
        for _ in range(self.session.revision, self.progress_min):
            self.session.call("Put", key=b"b", value=b"next")
        poll(self.has_progressed, f"progress to revision {self.session.revision}")
        self.session.transcript.add("progress", render(self.progress), [pb.WatchRequest(progress_request={})])
        self.record_events()

    def has_progressed(self) -> bool:
        """Asks again each time, because etcd drops a progress request while a watch is catching up."""
        self.stream.send(progress_request={})
        with suppress(TimeoutError):
            while self.progress < self.session.revision:
                self.receive(PROGRESS_RETRY_SECONDS)
        return self.progress >= self.session.revision

    def record_events(self) -> None:
        assert not self.confirmations, f"unexpected responses: {render(self.confirmations)}"
        for watch_id, watch in self.watches.items():
            assert not watch.is_in_fragment, "the last fragment is missing"
            subject = f"events of watch {watch_id} {render(watch.request)}"
            self.session.transcript.add(subject, render(watch.events), watch.events)
            self.session.transcript.events += len(watch.events)
            watch.events.clear()

    def finish(self) -> None:
        self.settle()
        self.stream.close()


Scenario = Callable[[Session], None]


def over_json(seed: int, scenario: Scenario, session: Session) -> None:
    session.json_seed = seed
    scenario(session)


def play(scenario: Scenario, store: Store) -> Transcript:
    """Keeps the transcript of a scenario that fails, because an earlier difference may explain the failure."""
    session = Session(store)
    with session.streams:
        try:
            scenario(session)
        except Exception:
            session.transcript.failure = traceback.format_exc()
    return session.transcript
