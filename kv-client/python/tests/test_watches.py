"""Watches that share a stream: their buffers, the stream's bookkeeping, and many of them on a real node."""

import asyncio
import os
import threading

import pytest

import kv_client as kv
from fakes import ADDRESS, LIMITS, PATIENT, eventually
from kv_client._connection import watch_stream
from kv_client._connection.watch_stream import Feed, WatchStream
from kv_client._generated import messages as pb
from kv_client._positions import Positions
from kv_client._requests.watch_buffer import FULL, WatchBuffer
from kv_client._watch_memory import BUFFER_BYTES_MAX, BUFFER_BYTES_MIN, CLIENT_BYTES_MAX, EVENT_BYTES, WatchMemory
from test_scripted import at, stored, told

STARTED = pb.WatchResponse(started=pb.WatchStarted(positions=[at(1)]))


def started_buffer(memory: WatchMemory | None = None) -> WatchBuffer:
    buffer = WatchBuffer(pb.StartWatch(), Positions(), memory or WatchMemory())
    assert buffer.receive(STARTED) is None
    return buffer


def taken(buffer: WatchBuffer) -> bytes:
    return b"".join(event.key for event in buffer.take() or ())


def test_progress_never_fills_a_buffer_or_passes_an_unread_commit() -> None:
    buffer = started_buffer()
    for response in [told(2), told(3, a=3), *map(told, range(4, 10_000))]:
        assert buffer.receive(response) is None
    assert (bytes(buffer.consumed), list(buffer.restart().after)) == (stored(1), [at(9999)])
    assert (taken(buffer), bytes(buffer.consumed)) == (b"a", stored(3))
    assert (taken(buffer), bytes(buffer.consumed)) == (b"", stored(9999))


def test_a_buffer_is_full_only_after_a_whole_commit_and_until_it_is_half_empty() -> None:
    buffer, large = started_buffer(), told(None, b=3)
    large.changes.changes[0].entry.value = bytes(BUFFER_BYTES_MAX)
    assert [buffer.receive(response) for response in (told(2, a=2), large, told(3, c=3))] == [None, None, FULL]
    assert (taken(buffer), buffer.has_room.value) == (b"a", None)
    assert (taken(buffer), buffer.has_room.value) == (b"bc", True)
    assert list(buffer.restart().after) == [at(3)]


def test_buffers_shrink_only_while_the_client_holds_too_much() -> None:
    memory = WatchMemory()
    slow, other = started_buffer(memory), started_buffer(memory)
    assert not any(slow.receive(told(place, a=place)) for place in range(2, 20_000))
    memory.add(CLIENT_BYTES_MAX, 0)
    failures = [other.receive(told(place, a=place)) for place in range(2, 2 + BUFFER_BYTES_MIN // EVENT_BYTES)]
    assert (any(failures[:-1]), failures[-1]) == (False, FULL)
    memory.add(-CLIENT_BYTES_MAX, 0)
    slow.leave_account()
    assert taken(slow) == b"a"
    while other.take():
        assert other.has_room.value
    assert memory.used == 0


def test_a_start_version_must_be_confirmed_and_is_not_sent_again() -> None:
    buffer = WatchBuffer(pb.StartWatch(after_timestamp=7), Positions(), WatchMemory())
    refusal = buffer.receive(STARTED)
    assert (refusal and refusal.reason, buffer.restart()) == ("REFUSED", pb.StartWatch(after_timestamp=7))
    assert buffer.receive(pb.WatchResponse(started=pb.WatchStarted(positions=[at(7)], after_timestamp=7))) is None
    assert buffer.restart() == pb.StartWatch(after=[at(7)])


def test_a_stream_separates_its_watches_and_stops_only_those_that_it_has_sent() -> None:
    def add(buffer: WatchBuffer) -> Feed:
        feed = stream.add(pb.StartWatch(), buffer.receive)
        assert feed
        return feed

    def pulled() -> tuple[int, str | None]:
        request = pb.WatchRequest.FromString(stream.pull() or b"")
        return request.watch_id, request.WhichOneof("request")

    def send(feed: Feed, response: pb.WatchResponse) -> None:
        response.watch_id = feed.number
        stream.dispatch(response)

    stream, buffers = WatchStream(), [started_buffer() for _ in range(3)]
    first, unsent, last = map(add, buffers)
    unsent.close()
    assert (first.starts_ahead(), last.starts_ahead()) == (0, 2)
    assert [pulled(), pulled()] == [(1, "start"), (3, "start")]
    send(first, told(None, a=2))
    send(last, told(2, x=2))
    send(first, told(2, b=2))
    last.close()
    send(last, told(3, y=3))
    assert [taken(buffers[0]), taken(buffers[2]), taken(buffers[2])] == [b"ab", b"x", b""]
    assert (pulled(), first.ended.value) == ((3, "stop"), None)
    first.close()
    assert (stream.pull(), stream.add(pb.StartWatch(), buffers[0].receive)) == (None, None)


def test_thousands_of_watches_need_no_more_threads_than_one(real: kv.Client) -> None:
    async def main() -> None:
        async with kv.AsyncClient(ADDRESS, **LIMITS) as client, client.watch(key="inbox:first"):
            threads = threading.active_count()
            watches = await asyncio.gather(*(client.watch(key=key) for key in keys))
            assert threading.active_count() <= threads
            for first in range(0, len(keys), 1000):
                await client.batch(kv.Put(key, key) for key in keys[first : first + 1000])
            for key, watch in list(zip(keys, watches, strict=True))[::2]:
                assert [event.value for event in await anext(watch)] == [key]
            # A route lookup needs a stream of its own.
            assert await client.keyspaces() == real.keyspaces()

    keys = [b"inbox:%d" % number for number in range(10_000 if os.environ.get("TEST_TIER") == "long" else 1100)]
    asyncio.run(main())


def test_an_unread_watch_delays_no_other_and_then_receives_every_change_once(shop: kv.Keyspace) -> None:
    def versions(watch: kv.Watch, count: int) -> list[int]:
        return [event.version for _ in range(count) for event in watch.poll(PATIENT) or ()]

    with shop.watch(prefix="large:") as unread, shop.watch(prefix="large:") as read:
        written = []
        for number in range(48):
            written.append(shop.put(f"large:{number}", bytes(BUFFER_BYTES_MAX // 16)))
            assert versions(read, 1) == written[-1:]
        assert unread._watching._buffer._size < 2 * BUFFER_BYTES_MAX
        written.append(shop.put("large:last", ""))
        assert versions(unread, len(written)) == written
        assert unread.poll(0) is None


@pytest.mark.usefixtures("real")
def test_a_full_stream_gets_a_neighbour_and_both_end_with_their_watches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_stream, "WATCHES_MAX", 2)
    with kv.Client(ADDRESS, **LIMITS) as client:
        watches = [client.watch(key="neighbour") for _ in range(3)]
        link = client._handle.core.pool.get(ADDRESS).up
        assert link
        assert len(link._watch_streams) == 2
        version = client.put("neighbour", "")
        for watch in watches:
            assert [event.version for event in next(watch)] == [version]
            watch.close()
        eventually(lambda: not link._wire.is_busy())
