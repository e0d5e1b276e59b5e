"""Range calls against a scripted node: failures midway, and the responses of older nodes."""

import pickle
from collections.abc import Iterator

import pytest

import kv_client as kv
from fakes import LIMITS, PATIENT
from kv_client._generated import messages as pb
from test_scripted import Context, Node, at, serving


class Replying(Node):
    """Leads the only shard, and answers each call with the next reply."""

    def __init__(self, *replies: pb.PipelineReply) -> None:
        super().__init__([])
        self.calls: list[pb.PipelineCall] = []
        self._replies = list(replies)

    def _routes(self, _request: bytes, _context: Context) -> bytes:
        replica = pb.RouteReplica(node_id=1, address=self.address, voter=True)
        shard = pb.ShardRoute(shard_id=1, epoch=1, leader_node_id=1, replicas=[replica])
        return pb.ListRoutesResponse(cluster_id="c", keyspace_id=1, shards=[shard]).SerializeToString()

    def _pipeline(self, requests: Iterator[bytes], context: Context) -> Iterator[bytes]:
        context.send_initial_metadata((("node", "scripted"),))
        for request in requests:
            for call in pb.PipelineRequest.FromString(request).calls:
                self.calls.append(call)
                reply = self._replies.pop(0)
                reply.id = call.id
                yield pb.PipelineResponse(replies=[reply]).SerializeToString()


def failure(reason: str) -> pb.PipelineReply:
    info = pb.ErrorInfo(reason=reason, domain="kv.v1", metadata={"outcome": "NOT_APPLIED"}).SerializeToString()
    return pb.PipelineReply(failure=pb.Failure(details=[pb.Any(type_url="/google.rpc.ErrorInfo", value=info)]))


def step(deleted: int) -> pb.PipelineReply:
    return pb.PipelineReply(delete_range=pb.DeleteRangeResponse(deleted=deleted, cursor=b"more"))


def test_a_deletion_that_fails_midway_reports_the_count() -> None:
    node = Replying(step(0), step(3), step(4), failure("PERMISSION_DENIED"))
    with serving(node), kv.Client(node.address, **LIMITS) as client, pytest.raises(kv.PartialDeleteError) as raised:
        client.delete_prefix("a")
    assert isinstance(raised.value.__cause__, kv.PermissionDeniedError)
    error = pickle.loads(pickle.dumps(raised.value))
    assert (error.deleted, error.reason, error.outcome) == (7, "PERMISSION_DENIED", kv.Outcome.UNKNOWN)


@pytest.mark.parametrize(("counted", "dry_run"), [(0, False), (3, True)])
def test_a_deletion_that_deleted_nothing_is_not_applied(counted: int, dry_run: bool) -> None:
    node = Replying(step(counted), failure("PERMISSION_DENIED"))
    with serving(node), kv.Client(node.address, **LIMITS) as client, pytest.raises(kv.PermissionDeniedError) as raised:
        client.delete_all(dry_run=dry_run)
    assert raised.value.outcome is kv.Outcome.NOT_APPLIED


def test_options_that_an_older_node_ignores_give_no_wrong_result() -> None:
    page = pb.PipelineReply(scan=pb.ScanResponse(entries=[pb.KeyValue(key=b"a"), pb.KeyValue(key=b"b")]))
    node = Replying(page, page)
    node.is_old = True
    with serving(node), kv.Client(node.address, **LIMITS) as client:
        assert client.count() == 2
        with pytest.raises(kv.KvError, match="does not support reverse scans"):
            next(client.scan(reverse=True))
        with pytest.raises(kv.KvError, match="does not support watches that start after a version"):
            client.watch(after_version=7)


def test_a_watch_after_a_snapshot_resumes_by_its_position_alone() -> None:
    with (
        serving(Node([], [])) as node,
        kv.Client(node.address, **LIMITS) as client,
        client.watch(after_version=kv.Snapshot(7)),
    ):
        starts = [node.starts.get(timeout=PATIENT) for _ in range(2)]
    assert [(start.after_timestamp, list(start.after)) for start in starts] == [(7, []), (0, [at(1)])]
