"""The scenario of a server that loses its quorum. It states no expected response."""

import json
import re
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass

from etcd_api import METHODS, Client, Responses, StatusError, Stream
from etcd_json import Gateway, JsonCall
from etcd_scenarios import HOUR
from nodes import until
from ports import spare_port
from stores import ETCD_HOST, etcd_program
from transcript import Transcript, render

WITHOUT_QUORUM = "without_quorum"
PROBES = """
    /health /health?serializable=true /health?serializable=1 /health?exclude=NOSPACE&serializable=%74rue /health/
    /livez /livez?verbose /livez?verbose&exclude=serializable_read /livez/serializable_read /livez/linearizable_read
    /readyz /readyz?verbose=false /readyz?exclude=linearizable_read /readyz?exclude=unknown /readyz/ /readyz/unknown
    /readyz?verbose&exclude=linearizable_read&exclude=non_learner /readyz/linearizable_read?exclude=linearizable_read
    /readyz/serializable_read?verbose /readyz/data_corruption /readyz/non_learner
"""


@dataclass
class Server:
    """A member of etcd, or a node of kv."""

    client: Client
    process: subprocess.Popen[bytes]


@contextmanager
def etcd_members() -> Iterator[list[Server]]:
    """Runs three members with the default timeouts."""
    peers = {name: f"http://{ETCD_HOST}:{spare_port()}" for name in "abc"}
    with tempfile.TemporaryDirectory(prefix="kv-test-") as directory, ExitStack() as cleanup:
        servers = []
        for name, peer in peers.items():
            address = f"{ETCD_HOST}:{spare_port()}"
            command = [
                etcd_program(),
                f"--name={name}",
                f"--data-dir={directory}/{name}",
                *(f"--{kind}-client-urls=http://{address}" for kind in ("listen", "advertise")),
                *(f"--{kind}-peer-urls={peer}" for kind in ("listen", "initial-advertise")),
                f"--initial-cluster={','.join(map('='.join, peers.items()))}",
                "--unsafe-no-fsync",
                "--log-level=panic",
            ]
            process = cleanup.enter_context(subprocess.Popen(command, env={}))
            cleanup.callback(process.kill)
            servers.append(Server(cleanup.enter_context(closing(Client(address))), process))
        for server in servers:
            server.client.await_ready()
        yield servers


def leader_first(servers: Sequence[Server]) -> list[Server]:
    def follows(server: Server) -> bool:
        status = server.client.call("Status")
        return bool(status.leader != status.header.member_id)

    return sorted(servers, key=follows)


def probe(client: Client, path: str) -> str:
    """The status and the body. etcd lists its checks in random order, and the cause of a failure varies."""
    with closing(Gateway(client.address).request(path, b"", "GET")) as connection:
        response = connection.getresponse()
        body = response.read().decode()
    lines = [] if response.status == 404 else re.sub("failed: .*", "failed", body).strip().splitlines()
    return f"{response.status} {sorted(lines)}"


def next_of(responses: Responses) -> str:
    try:
        return render(responses.receive())
    except StatusError as error:
        return str(error)


def describe(transcript: Transcript, client: Client) -> None:
    status = client.call("Status")
    transcript.add("Status", f"{render(status.header)} has a leader: {status.leader != 0} {render(status.errors)}")
    paths = PROBES.split()
    # Each failing check of etcd waits for its timeout.
    with ThreadPoolExecutor(len(paths)) as pool:
        for path, response in zip(paths, pool.map(lambda path: probe(client, path), paths), strict=True):
            transcript.add(path, response)


def fill(client: Client, servers: Sequence[Server]) -> None:
    def has_applied_all() -> None:
        assert all(server.client.call("Status").header.revision == 5 for server in servers)

    client.call("LeaseGrant", ID=1, TTL=HOUR)
    client.call("Campaign", name=b"job", lease=1)
    client.call("Put", key=b"a", value=b"1")
    client.call("Compact", revision=3)
    for value in (b"2", b"3"):
        client.call("Put", key=b"a", value=value)
    until(has_applied_all)


def signal_all(servers: Sequence[Server], number: int) -> None:
    for server in servers:
        server.process.send_signal(number)


def lose_quorum(servers: Sequence[Server], survivor: Server, frozen: Sequence[Server]) -> Transcript:
    """Asks the survivor before, while and after a majority is frozen."""
    transcript, client = Transcript(), survivor.client
    strict = client.with_token("true", "hasleader")

    fill(client, servers)
    describe(transcript, client)

    with ExitStack() as cleanup:

        def start(sender: Client, method: str, **fields: object) -> Stream:
            stream = cleanup.enter_context(closing(Stream(sender, method)))
            stream.send(**fields)
            if not METHODS[method].client_streaming:
                stream.half_close()
            transcript.add(f"{method} {sender.metadata()} {fields}", next_of(stream))
            return stream

        def start_json() -> Responses:
            body = json.dumps({"create_request": {"key": "YQ=="}}).encode()
            request = Gateway(client.address).request("/v3/watch", body, headers={"Grpc-Metadata-hasleader": "true"})
            stream = cleanup.enter_context(closing(JsonCall("Watch", request)))
            transcript.add("Watch as JSON", next_of(stream))
            return stream

        patient = start(client, "Watch", create_request={"key": b"a"})
        emptied = start(strict, "Watch", create_request={"key": b"a"})
        emptied.send(cancel_request={})
        transcript.add("cancellation", next_of(emptied))
        idle = [
            emptied,
            start(strict, "Watch", create_request={"key": b"a"}),
            start(strict, "LeaseKeepAlive", ID=1),
            start(strict, "Observe", name=b"job"),
            start_json(),
        ]

        signal_all(frozen, signal.SIGSTOP)
        for stream in idle:
            transcript.add(f"the end of {stream.method}", next_of(stream))
        describe(transcript, client)
        urls = sorted(url for member in client.call("MemberList").members for url in member.clientURLs)
        transcript.add(
            "MemberList has all URLs", str(urls == sorted(f"http://{one.client.address}" for one in servers))
        )
        for method in sorted(METHODS):
            start(strict, method)
        start_json()
        for sender in (strict, client):
            start(sender, "Range", key=b"a", serializable=True)
        compacted = start(client, "Watch", create_request={"key": b"a", "start_revision": 2})
        transcript.add("compacted events", next_of(compacted))
        resumed = start(client, "Watch", create_request={"key": b"a", "start_revision": 4, "prev_kv": True})
        transcript.add("past events", next_of(resumed))
        canceled = start(client, "Watch", create_request={"key": b"a"})
        for request in ("progress_request", "cancel_request"):
            canceled.send(**{request: {}})
            transcript.add(request, next_of(canceled))

        signal_all(frozen, signal.SIGCONT)
        # The condition makes the write safe to repeat.
        unchanged = {"key": b"a", "target": "VERSION", "version": 3}
        until(lambda: strict.call("Txn", compare=[unchanged], success=[{"request_put": {"key": b"a"}}]))
        for stream in (patient, resumed):
            transcript.add("an event after the outage", next_of(stream))
    return transcript


def lose_quorum_on_etcd(leader_survives: bool = False) -> Transcript:
    with etcd_members() as servers:
        others = leader_first(servers)
        survivor = others.pop(0 if leader_survives else 1)
        return lose_quorum(servers, survivor, others)
