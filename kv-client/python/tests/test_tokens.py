"""Token files and providers, against a node that refuses revoked tokens."""

import asyncio
import itertools
import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import kv_client as kv
from fakes import LIMITS, PATIENT, eventually
from kv_client._connection import link, token_source
from kv_client._generated import messages as pb
from test_scripted import Context, Node, keys, serving, told


class Guard(Node):
    """Leads one shard. Tokens are `tN`, and those up to `revoked` are refused."""

    revoked = 0

    def __init__(self) -> None:
        super().__init__([told(2, a=2)])
        self.puts: list[tuple[int, bytes, int]] = []
        """The token, client id and sequence of each attempt."""

    def _routes(self, _request: bytes, _context: Context) -> bytes:
        replica = pb.RouteReplica(node_id=1, address=self.address, voter=True)
        shard = pb.ShardRoute(shard_id=1, epoch=1, leader_node_id=1, replicas=[replica])
        return pb.ListRoutesResponse(cluster_id="c", keyspace_id=1, shards=[shard]).SerializeToString()

    def _pipeline(self, requests: Iterator[bytes], context: Context) -> Iterator[bytes]:
        said = next(value for name, value in context.invocation_metadata() if name == "authorization")
        token = int(str(said).removeprefix("Bearer t"))
        context.send_initial_metadata((("node", "guard"),))
        for request in requests:
            replies = [self._reply(token, call) for call in pb.PipelineRequest.FromString(request).calls]
            yield pb.PipelineResponse(replies=replies).SerializeToString()

    def _reply(self, token: int, call: pb.PipelineCall) -> pb.PipelineReply:
        self.puts.append((token, call.put.header.session.client_id, call.put.header.session.sequence))
        if token > self.revoked:
            return pb.PipelineReply(id=call.id, put=pb.PutResponse())
        info = pb.ErrorInfo(reason="UNAUTHENTICATED", domain="kv.v1", metadata={"outcome": "NOT_APPLIED"})
        detail = pb.Any(type_url="/google.rpc.ErrorInfo", value=info.SerializeToString())
        return pb.PipelineReply(id=call.id, failure=pb.Failure(message="expired", details=[detail]))


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[Guard]:
    monkeypatch.setattr(token_source, "MAX_AGE_SECONDS", 10 * PATIENT)
    monkeypatch.setattr(token_source, "LOAD_TIMEOUT_SECONDS", PATIENT)
    monkeypatch.setattr(link, "IDLE_POLL_SECONDS", 0.01)
    guard = Guard()
    with serving(guard):
        yield guard


def test_a_refused_write_is_repeated_under_its_number_only_with_a_different_token(
    node: Guard, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "token"
    file.write_bytes(b"\xef\xbb\xbf t1\r\n")
    monkeypatch.chdir(tmp_path)
    with kv.Client(node.address, token_file="token", **LIMITS) as client:
        monkeypatch.chdir("/")
        node.revoked = 1
        with pytest.raises(kv.UnauthenticatedError, match="expired; the token file token has no other token"):
            client.put("k", "v")
        file.write_text("t2")
        client.put("k", "v")
    assert [(token, sequence) for token, _, sequence in node.puts] == [(1, 1), (1, 2), (2, 2)]
    assert len({client_id for _, client_id, _ in node.puts}) == 1


def test_refused_calls_share_one_load(node: Guard) -> None:
    loads = itertools.count(1)

    def provider() -> str:
        if (number := next(loads)) > 1:
            eventually(lambda: len(node.puts) >= 8)
        return f"t{number}"

    node.revoked = 1
    with kv.Client(node.address, token_provider=provider, **LIMITS) as client, ThreadPoolExecutor(8) as threads:
        list(threads.map(client.put, "abcdefgh", "abcdefgh"))
    assert next(loads) == 3


def test_a_provider_of_ever_new_invalid_tokens_ends_in_the_refusal(node: Guard) -> None:
    issued = itertools.count(1)
    with kv.Client(node.address, token_provider=lambda: f"t{next(issued)}", **LIMITS) as client:
        for node.revoked in range(1, 6):
            client.put("k", "v")
        node.revoked, node.puts = 1000, []
        with pytest.raises(kv.UnauthenticatedError):
            client.put("k", "v")
    assert len(node.puts) == 1 + token_source.REPLACEMENTS_MAX


def test_a_stale_token_is_replaced_and_its_connection_lasts_as_long_as_its_watch(
    node: Guard, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(token_source, "MAX_AGE_SECONDS", 0)
    token = "t1"
    with kv.Client(node.address, token_provider=lambda: token, **LIMITS) as client:
        wires = client._handle.core.pool.wires
        with client.watch() as watch:
            token = "t2"
            eventually(lambda: (client.put("k", "v"), node.puts[-1][0] == 2)[1])
            assert (keys(watch), len(wires), node.starts.qsize()) == (b"a", 2, 1)
        eventually(lambda: len(wires) == 1)


def test_a_provider_that_fails_or_hangs_leaves_the_previous_token(node: Guard, monkeypatch: pytest.MonkeyPatch) -> None:
    released, loads = threading.Event(), itertools.count(1)

    def provider() -> str:
        if (number := next(loads)) == 2:
            raise ValueError("cannot exchange t1")
        if number == 3:
            released.wait()
        return f"t{number}"

    with kv.Client(node.address, token_provider=provider, **LIMITS) as client, monkeypatch.context() as briefly:
        node.revoked = 1
        with pytest.raises(kv.UnauthenticatedError, match=r"expired; cannot load.*ValueError: cannot exchange \[token"):
            client.put("k", "v")
        briefly.setattr(token_source, "LOAD_TIMEOUT_SECONDS", 0.01)
        with pytest.raises(kv.UnauthenticatedError, match=r"expired; cannot load.*no response within"):
            client.put("k", "v")
        briefly.undo()
        node.revoked = 0
        client.put("k", "v")
        node.revoked = 1
        client.put("k", "v")
    released.set()
    assert [token for token, _, _ in node.puts] == [1, 1, 1, 1, 4]


def test_a_first_load_that_hangs_is_named_when_the_deadline_passes(node: Guard) -> None:
    released = threading.Event()
    client = kv.Client(node.address, token_provider=lambda: str(released.wait()), timeout=0.05)
    for call in (client.connect, client.watch, lambda: client.get("k")):
        with pytest.raises(kv.KvError, match="the token provider has not returned a token yet"):
            call()
    client.close()
    released.set()


def test_an_async_provider_runs_in_the_loop_of_an_async_client(node: Guard) -> None:
    loops: list[asyncio.AbstractEventLoop] = []

    async def provider() -> str:
        loops.append(asyncio.get_running_loop())
        return f"t{len(loops)}"

    async def main() -> None:
        async with kv.AsyncClient(node.address, token_provider=provider, **LIMITS) as client:
            await client.put("k", "v")
        assert loops == [asyncio.get_running_loop()] * 2

    node.revoked = 1
    asyncio.run(main())
    with kv.Client(node.address, token_provider=provider, **LIMITS) as blocking:
        blocking.put("k", "v")


def test_the_child_of_a_fork_does_not_wait_for_a_load_of_its_parent(node: Guard) -> None:
    released, parent = threading.Event(), threading.Event()

    def provider() -> str:
        if not parent.is_set():
            parent.set()
            released.wait()
        return "t1"

    client = kv.Client(node.address, token_provider=provider, **LIMITS)
    source = client._handle.core.pool.credentials.source
    assert source
    with source._lock():
        inherited = source._join_load()
    assert parent.wait(PATIENT)
    inherited.pid = os.getppid()
    with client:
        client.put("k", "v")
    released.set()


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"token": "a", "token_file": "b"}, "token_file: cannot be combined with token"),
        ({"token_file": "b", "token_provider": str}, "token_provider: cannot be combined with token_file"),
        ({"token_file": 3}, "token_file: must be a path"),
        ({"token_provider": "a"}, "token_provider: must be a function"),
        ({"token_provider": bytes}, "the token must be str, not bytes"),
    ],
)
def test_token_options_that_cannot_work_are_refused(node: Guard, options: dict[str, Any], said: str) -> None:
    with pytest.raises(kv.KvError, match=said), kv.Client(node.address, **options, **LIMITS):
        pass
