"""What the fake cluster does not serve, against a node that follows a script: watches, logins, client certificates."""

import queue
import shutil
import socketserver
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import grpc
import pytest

import kv_client as kv
from fakes import LIMITS, PATIENT, eventually
from kv_client._connection import credentials
from kv_client._generated import messages as pb
from kv_client._route_cache import NODE_SECONDS

type Context = grpc.ServicerContext


class Node(grpc.GenericRpcHandler):
    """Each watch is told the next of the scripts; all but the last then break."""

    def __init__(self, *scripts: list[pb.WatchResponse]) -> None:
        self.address = ""
        self.is_old = False
        """Whether it ignores the start timestamp of a watch, like a node before feature level 14."""
        self.starts: queue.Queue[pb.StartWatch] = queue.Queue()
        self.said: list[object] = []
        self._scripts = list(scripts)
        self._logins = 0

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[bytes, bytes]:
        name = details.method.rpartition("/")[2]
        unary: dict[str, Callable[[bytes, Context], bytes]] = {"ListRoutes": self._routes, "Login": self._login}
        if name in unary:
            return grpc.unary_unary_rpc_method_handler(unary[name])
        return grpc.stream_stream_rpc_method_handler(self._watch if name == "Watch" else self._pipeline)

    def _routes(self, _request: bytes, context: Context) -> bytes:
        self.said += [value for name, value in context.invocation_metadata() if name == "authorization"]
        return pb.ListRoutesResponse(cluster_id="c", keyspace_id=1).SerializeToString()

    def _login(self, _request: bytes, _context: Context) -> bytes:
        self._logins += 1
        return pb.LoginResponse(token=f"t{self._logins}").SerializeToString()

    def _pipeline(self, requests: Iterator[bytes], context: Context) -> Iterator[bytes]:
        context.send_initial_metadata((("node", "scripted"),))
        return (b"" for _ in requests)

    def _watch(self, requests: Iterator[bytes], context: Context) -> Iterator[bytes]:
        request = pb.WatchRequest.FromString(next(requests))
        self.starts.put(start := request.start)
        started = pb.WatchStarted(positions=start.after or [at(1)])
        started.after_timestamp = 0 if self.is_old else start.after_timestamp
        for response in [pb.WatchResponse(started=started), *self._scripts.pop(0)]:
            response.watch_id = request.watch_id
            yield response.SerializeToString()
        if self._scripts:
            context.abort(grpc.StatusCode.UNAVAILABLE, "it breaks")
        list(requests)


@contextmanager
def serving(node: Node, tls: grpc.ServerCredentials | None = None) -> Iterator[Node]:
    with ThreadPoolExecutor(8) as threads:
        server = grpc.server(threads, [node], options=[("grpc.http2.max_ping_strikes", 0)])
        port = server.add_secure_port("127.0.0.1:0", tls) if tls else server.add_insecure_port("127.0.0.1:0")
        node.address = f"127.0.0.1:{port}"
        server.start()
        try:
            yield node
        finally:
            server.stop(None).wait()


def at(place: int) -> pb.WatchPosition:
    return pb.WatchPosition(start=b"a", end=b"z", place=place)


def stored(place: int) -> bytes:
    return pb.WatchStarted(positions=[at(place)]).SerializeToString()


def told(place: int | None, **places: int) -> pb.WatchResponse:
    """Changes of keys at their places. Without a place of its own, the message goes on."""
    changes = [pb.KeyChange(entry=pb.KeyValue(key=key.encode()), place=own) for key, own in places.items()]
    position = None if place is None else at(place)
    return pb.WatchResponse(changes=pb.WatchChanges(changes=changes, position=position, goes_on=place is None))


def keys(watch: kv.Watch) -> bytes:
    return b"".join(event.key for event in watch.poll(PATIENT) or ())


def test_a_watch_resumes_after_the_last_complete_commit_and_reports_the_delivered_position() -> None:
    first, second = [told(4, a=2, b=3, c=3), told(None, d=5)], [told(None, d=5), told(5, e=5)]
    with serving(Node(first, second)) as node, kv.Client(node.address, **LIMITS) as client, client.watch() as watch:
        assert [list(node.starts.get(timeout=PATIENT).after) for _ in range(2)] == [[], [at(4)]]
        assert watch.position == stored(1)
        assert (keys(watch), watch.position) == (b"a", stored(2))
        assert (keys(watch), watch.position) == (b"bc", stored(3))
        assert (keys(watch), watch.position) == (b"de", stored(5))
        assert watch.poll(0) is None


def test_a_watch_delivers_earlier_events_before_reporting_a_collected_position() -> None:
    info = pb.ErrorInfo(reason="POSITION_COLLECTED", domain="kv.v1").SerializeToString()
    ended = pb.WatchResponse(ended=pb.Failure(details=[pb.Any(type_url="/google.rpc.ErrorInfo", value=info)]))
    with serving(Node([told(2, a=2), ended])) as node, kv.Client(node.address, **LIMITS) as client:
        watch = client.watch()
        assert keys(watch) == b"a"
        with pytest.raises(kv.PositionCollectedError):
            next(watch)


def test_closing_a_watch_ends_the_loop_over_it_and_closing_the_client_fails_it() -> None:
    with serving(Node([])) as node, kv.Client(node.address, **LIMITS) as client, ThreadPoolExecutor(1) as other:
        watch = client.watch()
        reading = other.submit(list, watch)
        watch.close()
        assert reading.result(PATIENT) == []
    with serving(Node([])) as node, kv.Client(node.address, **LIMITS) as client, ThreadPoolExecutor(1) as other:
        reading = other.submit(list, client.watch())
        client.close()
        assert isinstance(reading.exception(PATIENT), kv.ClosedError)


def test_a_watch_that_is_dropped_unread_leaves_no_thread() -> None:
    def threads() -> int:
        return sum(thread.name == "kv-call" for thread in set(threading.enumerate()) - others)

    others = set(threading.enumerate())
    many = [told(place, a=place) for place in range(2, 100)]
    with serving(Node(many)) as node, kv.Client(node.address, **LIMITS) as client:
        client.watch()
        eventually(lambda: threads() == 0)


def test_the_only_node_gets_more_time_for_its_routes_than_one_of_several() -> None:
    class Slow(Node):
        def _routes(self, _request: bytes, context: Context) -> bytes:
            time.sleep(NODE_SECONDS * 1.2)
            return super()._routes(_request, context)

    with serving(Slow()) as node, kv.Client(node.address, **LIMITS) as client:
        assert client.cluster_id == "c"


def test_a_token_is_kept_and_renewed_before_it_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    with serving(Node()) as node, kv.Client(node.address, user="ann", password="secret", **LIMITS) as client:
        client.connect()
        assert set(node.said) == {"Bearer t1"}
        monkeypatch.setattr(credentials, "LEFT", 0)
        client.connect()
        assert node.said[-1] == "Bearer t2"


def test_a_port_that_answers_404_is_said_not_to_be_the_one_for_clients() -> None:
    class Answer(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            # Frames of HTTP/2: empty settings, their acknowledgement, and ":status: 404" to end stream 1.
            with suppress(ConnectionError):
                self.request.sendall(bytes.fromhex("000000 04 00 00000000"))
                heard = b""
                while b"/kv.v1." not in heard and (more := self.request.recv(4096)):
                    heard += more
                self.request.sendall(bytes.fromhex("000000 04 01 00000000  000001 01 05 00000001 8d"))
                while self.request.recv(4096):
                    pass

    # It answers every connection, since a client whose first attempt was slow makes another.
    with socketserver.TCPServer(("127.0.0.1", 0), Answer) as server, ThreadPoolExecutor(1) as other:
        other.submit(server.serve_forever, 0.01)
        try:
            with (
                pytest.raises(kv.UnreachableError, match="gRPC port, not its HTTP port"),
                kv.Client(f"127.0.0.1:{server.server_address[1]}", **LIMITS),
            ):
                pass
        finally:
            server.shutdown()


def self_signed(folder: Path) -> tuple[bytes, bytes]:
    """A certificate and its key."""
    if not shutil.which("openssl"):
        pytest.skip("openssl makes the certificate")
    make = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -keyout key -out certificate"
    name = "-subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    subprocess.run(f"{make} {name}".split(), cwd=folder, check=True, capture_output=True)
    return (folder / "certificate").read_bytes(), (folder / "key").read_bytes()


def test_a_client_with_another_ca_is_told_where_to_get_the_right_one(tmp_path: Path) -> None:
    (other, _), (certificate, key) = self_signed(tmp_path), self_signed(tmp_path)
    with (
        serving(Node(), grpc.ssl_server_credentials([(key, certificate)])) as node,
        pytest.raises(kv.UnreachableError, match=r"not trusted.*the cluster's CA.*kvctl cluster-secret"),
    ):
        kv.Client(node.address, tls=kv.Tls(other), **LIMITS).connect()


def test_a_client_shows_its_certificate_and_can_trust_the_system(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificate, key = self_signed(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "certificate"))
    with serving(Node(), grpc.ssl_server_credentials([(key, certificate)], certificate, True)) as node:
        with kv.Client(node.address, tls=kv.Tls(certificate=certificate, key=key), **LIMITS) as client:
            assert client.cluster_id == "c"
        with pytest.raises(kv.UnreachableError), kv.Client(node.address, tls=kv.Tls(certificate), **LIMITS):
            pass
