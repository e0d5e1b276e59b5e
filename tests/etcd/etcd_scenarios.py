"""The scenarios that run on both etcd and kv: generated sequences, and the cases that chance would rarely produce.

A scenario states no expected response. After a change, run record_etcd.py.
"""

import itertools
import random
from contextlib import suppress
from functools import partial

from etcd_api import ALL_KEYS, METHODS, StatusError, pb
from etcd_session import Scenario, Session, Watcher, poll
from nodes import until
from request_generator import FILTERS, INT64_MAX, INT64_MIN, KEYS, LEASES, OPERANDS, UNKNOWN_ENUM, Fields, Generator
from transcript import render

ROUND_STEPS = 100
OPERATIONS_MAX = 128
MEBIBYTE = 1 << 20
REQUEST_BYTES_MAX = 3 * MEBIBYTE // 2
HOUR = 3600


def put(key: bytes, value: bytes = b"", **fields: object) -> Fields:
    return {"request_put": {"key": key, "value": value, **fields}}


def read(key: bytes, range_end: bytes = b"", **fields: object) -> Fields:
    return {"request_range": {"key": key, "range_end": range_end, **fields}}


def delete(key: bytes, range_end: bytes = b"") -> Fields:
    return {"request_delete_range": {"key": key, "range_end": range_end, "prev_kv": True}}


def txn(*success: Fields, **fields: object) -> Fields:
    return {"request_txn": {"success": success, **fields}}


def generated(seed: int, rounds: int, session: Session) -> None:
    generator = Generator(session, seed)
    for _ in range(rounds):
        generator.run_round(ROUND_STEPS)


def restarted(seed: int, session: Session) -> None:
    """Reads history, events and leases from disk."""
    generator = Generator(session, seed)
    generator.run_round(ROUND_STEPS)
    session.call("Put", key=b"a")
    session.call("Txn", success=[put(b"b"), delete(b"a"), put(b"\0")])
    session.call("Compact", revision=session.revision)
    generator.run_round(ROUND_STEPS, may_compact=False)
    put_many(session, 1500)
    session.call("Txn", success=[delete(b"many/007", b"many0"), put(b"a"), delete(b"many/", b"many0")])
    session.restart()
    for _ in range(3):
        watcher = Watcher(session)
        for offset in (-1, 0, 1):
            watcher.create(**ALL_KEYS, start_revision=session.compacted + offset, prev_kv=offset == 0)
        for _ in range(8):
            watcher.create(**generator.watch())
        watcher.finish()
    for revision in range(session.compacted - 1, session.revision + 2):
        session.call("Range", **ALL_KEYS, revision=revision, limit=len(KEYS))
    for lease in LEASES:
        session.call("LeaseTimeToLive", ID=lease, keys=True)
    # Hides the revisions with too many keys for a stable sort.
    session.call("Compact", revision=session.revision)
    generator.run_round(ROUND_STEPS)


def compares_and_orders(session: Session) -> None:
    """Every target with every operator, and every sort order with every sort target."""
    session.call("LeaseGrant", ID=3, TTL=HOUR)
    for key, value in zip(b"dacaabed", b"15043212", strict=True):
        session.call("Put", key=bytes([key]), value=bytes([value]), lease=3 * (key % 2))
    for target, result in itertools.product([*range(5), UNKNOWN_ENUM], [*range(4), UNKNOWN_ENUM]):
        name = OPERANDS[target % len(OPERANDS)]
        operands: list[Fields] = [{}, {"version": 3}, {"value": b"3"}]
        operands += [{name: b"%d" % number if name == "value" else number} for number in (0, 2, 3, 6, 10)]
        selections = [{"key": b"a"}, {"key": b"x"}, ALL_KEYS, {"key": b"x", "range_end": b"z"}]
        compares = [
            txn(compare=[{"target": target, "result": result, **selection, **operand}])
            for selection, operand in itertools.product(selections, operands)
        ]
        session.call("Txn", success=compares)
    for order, target, limit in itertools.product(range(4), range(6), (0, 2)):
        fields = {**ALL_KEYS, "sort_order": order, "sort_target": target, "limit": limit, "keys_only": limit == 0}
        session.call("Range", **fields)
        if order or not limit:
            session.call("RangeStream", **fields)
    for method, name in itertools.product(["Range", "RangeStream"], FILTERS):
        session.call(method, **ALL_KEYS, **{name: 6}, limit=1, sort_target="VALUE")


def transactions(session: Session) -> None:
    watcher = Watcher(session)
    watcher.create(**ALL_KEYS, prev_kv=True)
    everything = read(b"\0", b"\0")
    reads = [read(b"x")] * OPERATIONS_MAX
    deep = put(b"a")
    for _ in range(20):
        deep = txn(deep)
    branches: list[list[Fields]] = [
        [],
        [{}],
        [txn(), txn({})],
        [deep, everything],
        [everything, put(b"c"), everything, delete(b"a"), read(b"a"), read(b"c"), put(b"bb"), everything],
        [delete(b"b", b"d"), everything, delete(b"a", b"c"), delete(b"b"), delete(b"\0", b"\0"), everything],
        [delete(b"x"), read(b"a"), delete(b"c", b"a"), put(b"b"), delete(b"x")],
        [delete(b"a"), txn(put(b"b"), compare=[{"key": b"a", "version": 0}], failure=[put(b"c")])],
        [put(b"a"), put(b"a")],
        [put(b"a"), delete(b"a")],
        [delete(b"x", b"z"), put(b"y")],
        [txn(put(b"a")), txn(failure=[put(b"a")])],
        [txn(delete(b"a")), txn(put(b"a"))],
        [txn(put(b"a"), failure=[put(b"a")]), txn(put(b"b"), failure=[delete(b"b")])],
        [txn(put(b"a")), txn(failure=[delete(b"a")])],
        [delete(b"y", b"\0"), put(b"y"), everything],
        [put(b"a"), put(b"x", ignore_value=True), put(b"b", lease=9)],
        [put(b"x", ignore_value=True, lease=9), read(b"a", revision=INT64_MAX)],
        [read(b"a", revision=INT64_MAX), put(b"b", lease=9)],
        [put(b"a"), put(b"a"), put(b"")],
        reads,
        [*reads, {}],
        [txn(*reads[1:])],
        [txn(*reads)],
    ]
    for branch in branches:
        session.call("Txn", success=[put(key, key) for key in (b"d", b"b", b"a", b"c")])
        session.call("Txn", success=branch)
        session.call("Txn", failure=branch)
        watcher.settle()
    for count in (OPERATIONS_MAX, OPERATIONS_MAX + 1):
        session.call("Txn", compare=[{"key": b"x"}] * count)


def compactions(session: Session) -> None:
    def compact_and_read(revision: int) -> None:
        session.call("Compact", revision=revision)
        session.call("Compact", revision=revision, physical=True)
        watcher = Watcher(session)
        for at in sorted({-2, -1, 0, revision - 1, revision, session.revision, session.revision + 1}):
            session.call("Range", **ALL_KEYS, revision=at)
            session.call("RangeStream", **ALL_KEYS, revision=at)
            session.call("Txn", success=[read(b"a", revision=at)])
            watcher.create(**ALL_KEYS, start_revision=at, prev_kv=True)
        for at in (session.revision + 1, session.revision, -1, revision - 1, revision):
            session.call("Txn", success=[put(b"a"), read(b"a", revision=at), read(b"a", b"z", revision=at)])
        watcher.finish()

    for revision in (INT64_MIN, INT64_MAX, 2):
        session.call("Compact", revision=revision)
    for revision in (-1, 0, 1, 2):
        compact_and_read(revision)
    session.call("Txn", success=[put(b"b"), delete(b"a")])
    compact_and_read(session.revision)


def leases(session: Session) -> None:
    watcher = Watcher(session)
    watcher.create(**ALL_KEYS, prev_kv=True)
    for lease, ttl in [(1, HOUR), (-1, 9_000_000_000), (1, HOUR), (1, 9_000_000_001)]:
        session.call("LeaseGrant", ID=lease, TTL=ttl)
    session.call("Txn", success=[put(key, b"1", lease=1) for key in reversed(KEYS)])
    session.call("Txn", success=[put(b"a", lease=-1, ignore_value=True), put(b"b"), put(b"\0", ignore_lease=True)])
    session.call("DeleteRange", key=b"\xff")
    session.call("Put", key=b"\xff")
    renewals = session.open("LeaseKeepAlive")
    for lease in (0, *LEASES):
        renewals.send(ID=lease)
    for lease in (0, *LEASES):
        session.transcript.add(f"pipelined renewal of {lease}", render(renewals.receive()))
    for lease in (1, 1, -1):
        session.call("LeaseTimeToLive", ID=lease, keys=True)
        session.call("LeaseRevoke", ID=lease)
        for method in ("LeaseRevoke", "LeaseTimeToLive", "LeaseKeepAlive"):
            session.call(method, ID=lease)
        session.call("Put", key=b"a", lease=lease)
        session.call("LeaseLeases")
        session.call("LeaseGrant", ID=lease, TTL=2 * HOUR)
    watcher.finish()


def timers(session: Session) -> None:
    """The shortest TTL, expiry, and periodic progress notifications."""
    client = next(session.clients)
    watcher = Watcher(session)
    watcher.create(**ALL_KEYS, prev_kv=True)
    idle = watcher.watches[watcher.create(key=b"idle", progress_notify=True)]
    for lease, ttl in enumerate([INT64_MIN, -1, 0, 1, 2, 3], start=10):
        session.call("LeaseGrant", ID=lease, TTL=ttl)

    def attach() -> None:
        with suppress(StatusError):
            client.call("LeaseGrant", ID=1, TTL=2)
        client.call("Txn", success=[put(b"c", lease=1), put(b"b"), put(b"a", lease=1)])

    # On a busy machine the lease may expire before the put, which then consumes no revision.
    until(attach)
    poll(lambda: not client.call("LeaseLeases").leases, "the leases to expire")
    session.call("Range", **ALL_KEYS)
    for method in ("LeaseTimeToLive", "LeaseKeepAlive", "LeaseRevoke"):
        session.call(method, ID=1)
    watcher.receive_until(lambda: idle.notified == session.revision)
    watcher.finish()


def watches(session: Session) -> None:
    watcher = Watcher(session)
    watcher.send()
    watcher.cancel(0)
    for watch_id in (1, 0, 0, 1, 2, -7):
        watcher.create(key=b"a", watch_id=watch_id)
    for key, range_end in itertools.product([b"", b"\0", b"a", b"b"], [b"", b"\0", b"a"]):
        watcher.create(key=key, range_end=range_end)
    for filters in ([0], [1], [0, 1], [1, 1], [UNKNOWN_ENUM]):
        watcher.create(**ALL_KEYS, filters=filters)
    watcher.create(**ALL_KEYS, start_revision=3)
    watcher.confirm(watcher.send(create_request={**ALL_KEYS, "start_revision": INT64_MAX, "watch_id": 99}))
    watcher.confirm(watcher.send(cancel_request={"watch_id": 99}))
    for watch_id in (0, 1):
        session.call("Txn", success=[put(b"b"), put(b"\0"), put(b"a")])
        session.call("Txn", success=[put(b"b"), delete(b"\0", b"b")])
        watcher.cancel(watch_id)
        watcher.cancel(watch_id)
        watcher.create(key=b"b", watch_id=watch_id)
    watcher.finish()

    # Several streams at each endpoint, whose clients have stopped sending.
    watchers = [Watcher(session) for _ in range(6)]
    for start, watcher in enumerate(watchers):
        watcher.create(**ALL_KEYS, start_revision=start, prev_kv=True)
        watcher.stream.half_close()
    session.call("DeleteRange", **ALL_KEYS)
    for watcher in watchers:
        while watcher.watches[0].complete < session.revision:
            watcher.receive()
        watcher.record_events()


def invalid_messages(session: Session) -> None:
    for method in ("Range", "RangeStream", "Put", "DeleteRange"):
        session.call(method)
    invalid: list[Fields] = [{"ignore_value": True, "value": b"1"}, {"ignore_lease": True, "lease": 1}]
    for fields in [*invalid, invalid[0] | invalid[1], {"ignore_lease": True}, {"value": bytes(1_700_000)}]:
        session.call("Put", key=b"a", **fields)
        session.call("Txn", success=[put(b"a", **fields)])
    session.call("Txn", failure=[put(b"a", bytes(900_000)), put(b"b", bytes(900_000))])
    for size in (2 * MEBIBYTE, 9 * MEBIBYTE):
        session.call_encoded("Put", pb.PutRequest(key=b"a", value=bytes(size)).SerializeToString())
    # A truncated field, an endless tag, and the field number 0.
    for method, message in itertools.product(sorted(METHODS), [b"\x7a\x05a", b"\xff" * 11, b"\0\0"]):
        session.call_encoded(method, message)
    # An unknown field and a repeated key are valid.
    session.call_encoded("Put", b"\x0a\x01a\x7a\x01x\x0a\x01b")
    session.call("Range", **ALL_KEYS)


def large_values(session: Session) -> None:
    """Responses and revisions above 8 MiB, which is more than one message between nodes."""
    values = random.Random(0)
    longest = b"k" * 4096
    session.call("LeaseGrant", ID=1, TTL=HOUR)
    session.call("Put", key=longest, lease=1)
    session.call("Range", key=longest, range_end=longest + b"\0")
    session.call("Range", key=longest + b"\0", range_end=b"\0")
    keys = [b"%d" % number for number in range(7)]
    for key in [*keys, keys[0]]:
        value = values.randbytes(REQUEST_BYTES_MAX - 100)
        session.call("Put", key=key, value=value, prev_kv=True)
    session.call("Txn", compare=[{"key": keys[0], "target": "VALUE", "value": value}], success=[put(b"a")])
    session.call("Range", **ALL_KEYS)
    session.call("RangeStream", **ALL_KEYS, limit=7)
    session.call("Range", **ALL_KEYS, sort_target="VALUE", sort_order="DESCEND", limit=3, keys_only=True)
    session.call("Txn", success=[read(key) for key in keys])
    session.call("Txn", success=[put(key, ignore_value=True, lease=1, prev_kv=True) for key in keys])
    watcher = Watcher(session)
    watcher.create(**ALL_KEYS, prev_kv=True)
    divided = watcher.watches[watcher.create(**ALL_KEYS, prev_kv=True, fragment=True, start_revision=session.revision)]
    session.call("Txn", success=[put(b"0"), read(b"0", b"3"), delete(b"1", b"z"), read(b"0", b"z")])
    watcher.finish()
    assert divided.fragments


def put_many(session: Session, count: int, lease: int = 0) -> None:
    numbers = random.Random(0).sample(range(count), count)
    puts = [put(b"many/%05d" % number, b"%0200d" % at, lease=lease) for at, number in enumerate(numbers)]
    for start in range(0, count, OPERATIONS_MAX):
        session.call("Txn", success=puts[start : start + OPERATIONS_MAX])


def many_keys(session: Session, count: int = 6000) -> None:
    """Ranges, revisions and leases that span several of kv's pages."""
    session.call("LeaseGrant", ID=1, TTL=HOUR)
    put_many(session, count, lease=1)
    full = session.revision
    for method, limit in itertools.product(["Range", "RangeStream"], [500, count - 1]):
        session.call(method, **ALL_KEYS, limit=limit)
    for order, target in [("DESCEND", "KEY"), ("ASCEND", "VALUE"), ("NONE", "VALUE")]:
        session.call("Range", **ALL_KEYS, limit=10, sort_order=order, sort_target=target)
    session.call("Range", **ALL_KEYS, limit=10, min_mod_revision=full)
    session.call("LeaseTimeToLive", ID=1, keys=True)
    watcher = Watcher(session)
    watcher.create(**ALL_KEYS, prev_kv=True)
    changes = [put(b"many/05990"), put(b"a"), delete(b"many/0001", b"many/0002"), read(b"a", b"\0"), put(b"z")]
    session.call("Txn", compare=[{**ALL_KEYS, "version": 1}], success=changes)
    session.call("DeleteRange", key=b"many/01", range_end=b"many/05", prev_kv=True)
    session.call("LeaseRevoke", ID=1)
    session.call("Range", **ALL_KEYS, revision=full, count_only=True)
    session.call("Range", **ALL_KEYS)
    watcher.create(key=b"many/049", range_end=b"many/051", start_revision=1)
    watcher.finish()


def many_revisions(session: Session) -> None:
    """More leases and revisions than one of kv's pages has."""
    for lease in range(-2500, 2500):
        session.call("LeaseGrant", ID=lease or INT64_MIN, TTL=HOUR)
        session.call("Put", key=KEYS[lease % len(KEYS)], lease=lease)
    session.call("LeaseLeases")
    session.call("Range", **ALL_KEYS, revision=session.revision // 2)
    watcher = Watcher(session)
    watcher.create(**ALL_KEYS, start_revision=1, prev_kv=True)
    watcher.create(key=b"a", start_revision=session.revision // 2)
    watcher.finish()


# The name of the scenario that restarts its servers, and so cannot share them with a running scenario.
RESTARTED = "restarted"
FIXED = [timers, large_values, many_keys, compares_and_orders, transactions, compactions, leases, watches]
RECORDED: dict[str, Scenario] = {
    **{scenario.__name__: scenario for scenario in [*FIXED, invalid_messages]},
    **{f"seed_{seed}": partial(generated, seed, 5) for seed in range(3)},
    RESTARTED: partial(restarted, 3),
}
