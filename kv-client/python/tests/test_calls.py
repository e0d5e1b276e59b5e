"""Calls from threads and tasks: answers in any order, cancellation, and the end of a client."""

import asyncio
import inspect
import pickle
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from math import inf

import pytest

import kv_client as kv
from fakes import LIMITS, Fake, dead_address, eventually, pending, python
from kv_client._connection.pipeline import Pipeline
from kv_client._failure import Failure
from kv_client._generated import messages as pb
from kv_client._waiting import BLOCKING, run


def test_each_task_gets_its_own_response_in_any_arrival_order(fake: Fake) -> None:
    async def main() -> None:
        async with fake.async_client() as client:
            keys = [str(number) for number in range(300)]
            await asyncio.gather(*(client.put(key, key) for key in keys))
            assert [entry and entry.text for entry in await asyncio.gather(*map(client.get, keys))] == keys

    fake.tell("reverse")
    asyncio.run(main())


def test_threads_share_a_client_and_no_two_writes_a_sequence(fake: Fake, client: kv.Client) -> None:
    keys = [str(number) for number in range(300)]
    fake.tell("reverse")
    with ThreadPoolExecutor(16) as threads:
        list(threads.map(client.put, keys, keys))
        assert len({line.split("seq=")[1].split()[0] for line in fake.sent(300)}) == 300
        assert [entry and entry.text for entry in threads.map(client.get, keys)] == keys


def test_a_cancelled_write_frees_its_sequence_and_leaves_no_call(fake: Fake) -> None:
    async def main() -> None:
        async with fake.async_client() as client:
            fake.tell("reply n1 hold")
            writing = asyncio.create_task(client.put("a", "1"))
            await asyncio.to_thread(fake.sent, 1)
            writing.cancel()
            with pytest.raises(asyncio.CancelledError):
                await writing
            assert pending(client) == 0
            await client.put("a", "2")

    asyncio.run(main())
    assert fake.sent(1) == ["send n1 put shard=10 epoch=1 client=0 seq=2"]


def test_an_interrupted_write_frees_its_sequence_and_leaves_no_call(fake: Fake, client: kv.Client) -> None:
    def interrupt() -> None:
        fake.sent(1)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    fake.tell("reply n1 hold")
    # A shell that starts the tests in the background has them ignore the signal.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    with ThreadPoolExecutor(1) as other:
        other.submit(interrupt)
        with pytest.raises(KeyboardInterrupt):
            client.put("a", "1")
    signal.signal(signal.SIGINT, before)
    assert pending(client) == 0
    client.put("a", "2")
    assert fake.sent(1) == ["send n1 put shard=10 epoch=1 client=0 seq=2"]


def test_a_write_that_was_never_pulled_by_the_stream_is_not_applied_and_never_sent() -> None:
    def call(until: float) -> kv.Outcome:
        answer = run(pipeline.call(BLOCKING, pb.PipelineRequest(calls=[pb.PipelineCall()]), until))
        assert isinstance(answer, Failure)
        return answer.outcome

    pipeline = Pipeline()
    assert call(0) is kv.Outcome.NOT_APPLIED
    with ThreadPoolExecutor(3) as threads:
        sent = [threads.submit(call, inf) for _ in range(2)]
        eventually(lambda: pipeline.pending() == 2)
        assert sorted(call.id for call in pb.PipelineRequest.FromString(pipeline.pull() or b"").calls) == [2, 3]
        unsent = threads.submit(call, inf)
        eventually(lambda: pipeline.pending() == 3)
        pipeline.stop()
    assert [call.result().value for call in (*sent, unsent)] == ["UNKNOWN", "UNKNOWN", "NOT_APPLIED"]


def test_the_outcome_stays_unknown_after_an_attempt_that_was_not_applied(fake: Fake, client: kv.Client) -> None:
    fake.tell("reply n1 outcome_unknown")
    fake.tell("reply n1 invalid")
    with pytest.raises(kv.InvalidRequestError, match="may have been applied") as raised:
        client.put("a", "1")
    assert fake.sent(2) == ["send n1 put shard=10 epoch=1 client=0 seq=1"] * 2
    # As multiprocessing and Celery send it back.
    copy = pickle.loads(pickle.dumps(raised.value))
    assert (copy.reason, copy.outcome, str(copy)) == ("INVALID_REQUEST", kv.Outcome.UNKNOWN, str(raised.value))


def test_a_timeout_is_a_timeout_error_that_keeps_its_fields_when_pickled() -> None:
    with pytest.raises(TimeoutError, match=r"^timed out after 0.01 s") as raised:
        kv.Client(dead_address()).get("a", timeout=0.01)
    copy = pickle.loads(pickle.dumps(raised.value))
    assert isinstance(copy, kv.DeadlineExceededError)
    assert (copy.reason, copy.outcome, str(copy)) == ("DEADLINE_EXCEEDED", kv.Outcome.NOT_APPLIED, str(raised.value))


def test_a_release_that_failed_is_tried_again_and_one_that_succeeded_is_not(fake: Fake, client: kv.Client) -> None:
    lock = client.lock("a", ttl=3600)
    fake.tell("reply n1 invalid")
    with pytest.raises(kv.InvalidRequestError):
        lock.release()
    assert len(client.claims("a")) == 1
    lock.release()
    assert client.claims("a") == []
    client.close()
    lock.release()


def test_closing_fails_a_write_in_flight_with_an_unknown_outcome(fake: Fake, client: kv.Client) -> None:
    fake.tell("reply n1 hold")
    with ThreadPoolExecutor(1) as other:
        writing = other.submit(client.put, "a", "1")
        fake.sent(1)
        client.close()
    with pytest.raises(kv.ClosedError) as raised:
        writing.result()
    assert raised.value.outcome is kv.Outcome.UNKNOWN
    with pytest.raises(kv.ClosedError):
        client.keyspace("other").get("a")


def test_a_client_that_is_dropped_leaves_no_thread(fake: Fake) -> None:
    before = set(threading.enumerate())
    fake.client().put("a", "1")
    eventually(lambda: set(threading.enumerate()) <= before)


def test_a_program_that_closes_nothing_ends_by_itself_and_silently(fake: Fake) -> None:
    program = "import kv_client, sys; c = kv_client.Client(sys.argv[1], timeout=60, connect_timeout=60); l = c.lease()"
    assert "Traceback" not in python("-c", program, fake.endpoints[0]).stderr


def test_an_async_client_serves_one_loop_after_the_other(fake: Fake) -> None:
    client = fake.async_client()
    version = asyncio.run(client.put("a", "1"))
    assert asyncio.run(client.get("a")) == kv.Entry(b"a", b"1", version)
    asyncio.run(client.close())


def test_a_blocking_client_works_inside_of_a_loop_as_in_a_notebook(client: kv.Client) -> None:
    async def main() -> kv.Entry | None:
        return client.get("a")

    assert asyncio.run(main()) is None


def test_the_nodes_that_do_not_answer_are_named() -> None:
    endpoints = [dead_address(), dead_address()]
    with pytest.raises(kv.UnreachableError) as raised, kv.Client(endpoints, **LIMITS):
        pass
    assert all(address in str(raised.value) for address in endpoints)


def test_a_scan_reads_no_page_before_it_is_needed(fake: Fake, client: kv.Client) -> None:
    client.batch(kv.Put(f"{{a}}{number}", "") for number in range(6))
    fake.sent(1)
    entries = client.scan("{a}", page_size=2)
    assert fake.sent() == []
    assert next(entries).key == b"{a}0"
    assert len(fake.sent(1)) == 1
    assert len(list(entries)) == 5


def test_the_deadline_of_a_transaction_cancels_a_function_that_waits_for_ever(fake: Fake) -> None:
    async def main() -> None:
        async with fake.async_client() as client:
            with pytest.raises(kv.DeadlineExceededError, match="function took too long"):
                await client.transaction(lambda _: asyncio.Event().wait(), timeout=0.05)
        assert len(asyncio.all_tasks()) == 1

    asyncio.run(main())


def test_a_key_that_a_transaction_found_missing_stays_so_when_it_scans_again(client: kv.Client) -> None:
    def scan_twice(run: kv.Transaction) -> None:
        assert run.scan("{a}") == []
        client.put("{a}1", "")
        assert run.scan("{a}") == []
        seen.append(run._run._conditions())
        raise KeyboardInterrupt

    seen: list[list[pb.Condition]] = []
    with pytest.raises(KeyboardInterrupt):
        client.transaction(scan_twice)
    # So the commit would be refused for that key.
    assert seen == [[pb.Condition(key=b"{a}", no_others_before=b"{a~")]]


def test_a_transaction_that_scans_too_many_keys_is_told_the_limit(client: kv.Client) -> None:
    client.batch(kv.Put(f"{{a}}{number}", "") for number in range(4001))
    with pytest.raises(kv.InvalidRequestError, match="at most 4000 keys"):
        client.transaction(lambda run: run.scan("{a}"))


def test_a_caller_error_is_not_raised_if_its_reads_cannot_be_validated(client: kv.Client) -> None:
    def audit(run: kv.Transaction) -> None:
        before = run.get("a")
        client.batch([kv.Put("a", ""), kv.Put("b", "")])
        assert (before is None, run.get("b") is None) == (True, False)
        client.close()
        raise LookupError("there is one without the other")

    with pytest.raises(kv.ClosedError):
        client.transaction(audit)


def test_a_lock_that_is_left_by_an_interrupt_is_released(client: kv.Client) -> None:
    with pytest.raises(KeyboardInterrupt), client.lock("a", ttl=3600, wait=0):
        raise KeyboardInterrupt
    assert client.claims("a") == []


def test_a_task_that_is_cancelled_while_it_waits_for_a_lock_leaves_no_claim(fake: Fake, client: kv.Client) -> None:
    async def main() -> None:
        async with fake.async_client() as other:
            fake.tell("reply n1 serve")
            fake.tell("reply n1 hold")
            waiting = asyncio.create_task(other.lock("a", ttl=3600))
            await asyncio.to_thread(fake.sent, 2)
            waiting.cancel()
            await asyncio.wait([waiting])
            await asyncio.to_thread(eventually, lambda: not client.claims("a"))

    asyncio.run(main())


@pytest.mark.parametrize("name", ["Client", "Transaction", "Watch", "Lease", "Lock", "Delivery"])
def test_both_clients_have_the_same_calls_with_the_same_defaults(name: str) -> None:
    def calls(kind: type) -> dict[str, list[tuple[str, object]]]:
        return {
            name: [(given.name, given.default) for given in inspect.signature(call).parameters.values()]
            for name, call in inspect.getmembers(kind, inspect.isfunction)
            if not name.startswith("_")
        }

    assert calls(getattr(kv, name)) == calls(getattr(kv, f"Async{name}"))
