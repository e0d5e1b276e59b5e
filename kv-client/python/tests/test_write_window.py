"""The window that an overloaded node sends with its replies."""

import asyncio
from concurrent.futures import Future, ThreadPoolExecutor
from math import inf
from time import monotonic

import pytest

from fakes import eventually
from kv_client import Outcome
from kv_client._connection.pipeline import WINDOW_FULL, WINDOW_LIFETIME, Answer, Pipeline
from kv_client._failure import Failure, Retry
from kv_client._generated import messages as pb
from kv_client._waiting import ASYNCIO, BLOCKING, run

READ = pb.PipelineCall(get=pb.GetRequest(header=pb.RequestHeader()))
WRITE = pb.PipelineCall(put=pb.PutRequest(header=pb.RequestHeader(session=pb.Session(sequence=1))))


@pytest.mark.parametrize("mode", ["blocking", "asyncio"])
def test_a_full_window_holds_back_writes_until_it_is_lifted_or_expires(
    mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def send(call: pb.PipelineCall) -> Answer:
        message = pb.PipelineRequest(calls=[call])
        if mode == "asyncio":
            return asyncio.run(pipeline.call(ASYNCIO, message, inf))
        return run(pipeline.call(BLOCKING, message, inf))

    def is_queued(call: pb.PipelineCall) -> bool:
        before = pipeline.pending()
        result: Future[Answer] = threads.submit(send, call)
        eventually(lambda: result.done() or pipeline.pending() > before)
        if not result.done():
            assert pipeline.pull()
            return True
        failure = result.result()
        assert isinstance(failure, Failure)
        assert (failure.reason, failure.outcome) == ("OVERLOADED", Outcome.NOT_APPLIED)
        assert (failure.retry, failure.retry_after) == (Retry.HERE, 0.05)
        assert pipeline.pending() == before
        return False

    def reply(number: int, calls_max: int) -> None:
        replies = [pb.PipelineReply(id=number, put=pb.PutResponse())]
        pipeline.complete(pb.PipelineResponse(replies=replies, calls_max=calls_max).SerializeToString())

    now = 0.0
    monkeypatch.setattr("kv_client._connection.pipeline.monotonic", lambda: now)
    pipeline = Pipeline()
    with ThreadPoolExecutor(8) as threads:
        try:
            assert all(is_queued(WRITE) for _ in range(3))
            reply(1, 3)
            assert [is_queued(call) for call in (WRITE, WRITE, READ)] == [True, False, True]
            pipeline.complete(b"")
            assert not is_queued(WRITE), "a receipt carries no window"
            reply(2, 0)
            assert is_queued(WRITE)
            reply(3, 2)
            now = WINDOW_LIFETIME - 0.001
            assert not is_queued(WRITE)
            now = WINDOW_LIFETIME
            assert is_queued(WRITE)
        finally:
            pipeline.stop()


def delete(key: bytes) -> pb.PipelineCall:
    return pb.PipelineCall(delete=pb.DeleteRequest(header=WRITE.put.header, key=key))


def expire(*expiries: pb.Expiry) -> pb.PipelineCall:
    operations = [pb.WriteOperation(expire=pb.ExpireOperation(key=b"k", expiry=expiry)) for expiry in expiries]
    return pb.PipelineCall(batch_write=pb.BatchWriteRequest(header=WRITE.put.header, operations=operations))


def test_a_full_window_does_not_hold_back_renewals_and_releases() -> None:
    def is_held_back(call: pb.PipelineCall) -> bool:
        # A call that is admitted times out at once.
        return run(pipeline.call(BLOCKING, pb.PipelineRequest(calls=[call]), monotonic())) is WINDOW_FULL

    leased = pb.Expiry(lease_ms=1000)
    exempt = [expire(leased), delete(b"lease:01"), delete(b"lock:{a}:01"), delete(b"consumer:{a}:members:01")]
    limited = [expire(pb.Expiry(after_ms=1000)), expire(leased, leased), delete(b"lock")]
    pipeline = Pipeline()
    with ThreadPoolExecutor(1) as threads:
        try:
            threads.submit(lambda: run(pipeline.call(BLOCKING, pb.PipelineRequest(calls=[READ]), inf)))
            eventually(lambda: pipeline.pending() == 1)
            replies = [pb.PipelineReply(id=99, put=pb.PutResponse())]
            pipeline.complete(pb.PipelineResponse(replies=replies, calls_max=1).SerializeToString())
            assert [is_held_back(call) for call in exempt + limited] == [False] * 4 + [True] * 3
        finally:
            pipeline.stop()
