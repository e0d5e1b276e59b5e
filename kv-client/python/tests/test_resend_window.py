"""How long a write is sent again, against a scripted node that moves the client's clocks."""

import asyncio
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import pytest

import kv_client as kv
from fakes import LIMITS
from kv_client._generated import messages as pb
from test_scripted import Context, Node, serving

TIMEOUT = 1200.0
type Call = Callable[[Any], Any]

WRITES: dict[str, Call] = {
    "put": lambda client: client.put("k", "v"),
    "delete": lambda client: client.delete("k"),
    "increment": lambda client: client.increment("k", 1),
    "compare_and_set": lambda client: client.compare_and_set(kv.Condition("k", exists=False), "v"),
    "batch": lambda client: client.batch([kv.Put("k", "v")]),
    "delete_range": lambda client: client.delete_range("a", "z"),
    "snapshot": lambda client: client.snapshot(),
}


class Step(NamedTuple):
    """The failure of one attempt, and the seconds that pass before the client gets it."""

    reason: str
    seconds: float = 0.0
    is_machine_suspended: bool = False
    """Whether only the wall clock advances."""


class FailingNode(Node):
    """Fails one call for each step, and serves all later calls."""

    def __init__(self) -> None:
        super().__init__()
        self.steps: list[Step] = []
        self.headers: list[pb.RequestHeader] = []
        self.monotonic_offset = 0.0
        self.wall_offset = 0.0

    def sequences(self) -> list[int]:
        return [header.session.sequence for header in self.headers]

    def _routes(self, _request: bytes, _context: Context) -> bytes:
        replica = pb.RouteReplica(node_id=1, address=self.address, voter=True)
        shard = pb.ShardRoute(shard_id=1, epoch=1, leader_node_id=1, replicas=[replica])
        return pb.ListRoutesResponse(cluster_id="c", keyspace_id=1, shards=[shard]).SerializeToString()

    def _pipeline(self, requests: Iterator[bytes], context: Context) -> Iterator[bytes]:
        context.send_initial_metadata((("node", "scripted"),))
        for request in requests:
            replies = map(self._reply, pb.PipelineRequest.FromString(request).calls)
            yield pb.PipelineResponse(replies=replies).SerializeToString()

    def _reply(self, call: pb.PipelineCall) -> pb.PipelineReply:
        name = call.WhichOneof("request") or ""
        self.headers.append(getattr(call, name).header)
        reply = pb.PipelineReply(id=call.id)
        if not self.steps:
            getattr(reply, name).SetInParent()
            return reply
        step = self.steps.pop(0)
        self.wall_offset += step.seconds
        self.monotonic_offset += 0.0 if step.is_machine_suspended else step.seconds
        outcome = "UNKNOWN" if step.reason == "OUTCOME_UNKNOWN" else "NOT_APPLIED"
        info = pb.ErrorInfo(reason=step.reason, domain="kv.v1", metadata={"outcome": outcome})
        reply.failure.message = step.reason
        reply.failure.details.add(type_url="type.googleapis.com/google.rpc.ErrorInfo", value=info.SerializeToString())
        return reply


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[FailingNode]:
    made = FailingNode()
    clocks = {
        "monotonic": (time.monotonic, lambda: time.monotonic() + made.monotonic_offset),
        "time": (time.time, lambda: time.time() + made.wall_offset),
    }
    for module in [module for name, module in sys.modules.items() if name.startswith("kv_client.")]:
        for name, (real, fake) in clocks.items():
            if vars(module).get(name) is real:
                monkeypatch.setattr(module, name, fake)
    with serving(made):
        yield made


@pytest.fixture(params=["blocking", "asyncio"])
def run(request: pytest.FixtureRequest, node: FailingNode) -> Callable[[Call], object]:
    """Makes a call with a long timeout."""
    limits: dict[str, Any] = LIMITS | {"timeout": TIMEOUT, "attempt_timeout": TIMEOUT}

    def blocking(call: Call) -> object:
        with kv.Client(node.address, **limits) as client:
            return call(client)

    async def awaiting(call: Call) -> object:
        async with kv.AsyncClient(node.address, **limits) as client:
            return await call(client)

    return blocking if request.param == "blocking" else lambda call: asyncio.run(awaiting(call))


@pytest.mark.parametrize("write", WRITES)
def test_a_write_that_may_have_been_applied_is_sent_again_for_one_minute(
    node: FailingNode, run: Callable[[Call], object], write: str
) -> None:
    node.steps = [Step("OUTCOME_UNKNOWN", 20), Step("OUTCOME_UNKNOWN", 10), Step("NO_LEADER", 30)]
    with pytest.raises(kv.DeadlineExceededError, match="is not sent again") as raised:
        run(WRITES[write])
    assert raised.value.outcome is kv.Outcome.UNKNOWN
    assert node.sequences() == [1, 1, 1]
    assert node.headers[1].timeout_ms <= 40_000
    assert node.headers[2].timeout_ms <= 30_000


def test_the_time_of_a_suspended_machine_counts(node: FailingNode, run: Callable[[Call], object]) -> None:
    node.steps = [Step("OUTCOME_UNKNOWN", 60, is_machine_suspended=True)]
    with pytest.raises(kv.DeadlineExceededError) as raised:
        run(WRITES["put"])
    assert (raised.value.outcome, node.sequences()) == (kv.Outcome.UNKNOWN, [1])


def test_attempts_that_were_not_applied_start_no_window(node: FailingNode, run: Callable[[Call], object]) -> None:
    node.steps = [Step("NO_LEADER", 200), Step("NO_LEADER", 200), Step("OUTCOME_UNKNOWN", 20)]
    run(WRITES["put"])
    assert node.sequences() == [1, 1, 1, 1]


@pytest.mark.parametrize("write", WRITES)
def test_a_write_that_yields_gets_a_new_sequence_and_a_new_window(
    node: FailingNode, run: Callable[[Call], object], write: str
) -> None:
    node.steps = [Step("OUTCOME_UNKNOWN", 30), Step("YIELDED", 10), Step("OUTCOME_UNKNOWN", 30)]
    run(WRITES[write])
    assert node.sequences() == [1, 1, 2, 2]


def test_a_read_is_retried_for_its_whole_timeout(node: FailingNode, run: Callable[[Call], object]) -> None:
    node.steps = [Step("OUTCOME_UNKNOWN", 200)] * 2
    assert run(lambda client: client.get("k")) is None


def test_a_batch_that_only_has_conditions_is_retried_like_a_read(
    node: FailingNode, run: Callable[[Call], object]
) -> None:
    node.steps = [Step("OUTCOME_UNKNOWN", 200)] * 2
    run(lambda client: client.batch([], when=[kv.Condition("k", exists=False)]))
    assert node.sequences() == [1, 1, 1]
