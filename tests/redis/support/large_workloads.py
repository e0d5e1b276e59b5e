"""Commands of the sizes that libraries send. Each workload fills an empty database, and returns its large operation.

An operation asserts its own result. `scale` multiplies the size; 10 is within all limits.
"""

import random
from collections.abc import Callable, Iterable, Sequence
from itertools import islice

from support.redis_cluster import OK
from support.wire import Connection, Reply, Word

Operation = Callable[[], None]
MIB = 1 << 20


def noise(size: int) -> bytes:
    """Incompressible bytes that depend only on their size."""
    return random.Random(size).randbytes(size)


def number(value: int) -> Reply:
    return Reply(":", str(value).encode())


def expect(server: Connection, command: Sequence[Word], expected: Reply) -> None:
    reply = server.call(*command)
    assert reply == expected, f"{command[0]!r}: {repr(reply)[:300]}"


def transaction(server: Connection, commands: Sequence[Sequence[Word]]) -> tuple[Reply, ...]:
    reply = server.call_all([("MULTI",), *commands, ("EXEC",)])[-1]
    assert reply.kind == "*" and all(item.kind != "-" for item in reply.items), repr(reply)[:300]
    return reply.items


def fill(server: Connection, command: Sequence[Word], words: Iterable[Word]) -> None:
    """Sends a command repeatedly, with up to 100,000 of the arguments each time."""
    rest = iter(words)
    while part := list(islice(rest, 100_000)):
        reply = server.call(*command, *part)
        assert reply.kind != "-", reply


def remove_jobs(server: Connection, scale: int) -> Operation:
    """A script deletes 700 jobs, and five missing keys for each."""
    jobs = 700 * scale
    transaction(server, [("HSET", f"job:{job}", "data", "x") for job in range(jobs)])
    script = """local deleted = 0
        for job = 0, ARGV[1] - 1 do
            local key = 'job:' .. job
            deleted = deleted + redis.call('DEL', key, key .. ':a', key .. ':b', key .. ':c', key .. ':d', key .. ':e')
        end
        return deleted"""
    return lambda: expect(server, ["EVAL", script, 1, "jobs", jobs], number(jobs))


def trim_sorted_set(server: Connection, scale: int) -> Operation:
    """ZREMRANGEBYSCORE of 5,000 out of 200,000 members."""
    fill(server, ["ZADD", "window"], (word for at in range(200_000 * scale) for word in (str(at), f"event-{at}")))
    return lambda: expect(server, ["ZREMRANGEBYSCORE", "window", 1, 5000 * scale], number(5000 * scale))


def build_sorted_set(server: Connection, scale: int) -> Operation:
    """ZADD of 100,000 members with random scores, 1,000 at a time."""
    scores = random.Random(scale)
    words = [word for at in range(100_000 * scale) for word in (str(scores.randrange(1 << 30)), f"member-{at}")]

    def run() -> None:
        for at in range(0, len(words), 2000):
            expect(server, ["ZADD", "ranking", *words[at : at + 2000]], number(1000))

    return run


def add_to_set(server: Connection, scale: int) -> Operation:
    """SADD of 5,000 members to 200,000."""
    fill(server, ["SADD", "seen"], (f"old-member-{at:020}" for at in range(200_000 * scale)))
    return lambda: expect(server, ["SADD", "seen", *(f"new-{at}" for at in range(5000 * scale))], number(5000 * scale))


def set_keys(server: Connection, keys: int, value: bytes) -> Operation:
    def run() -> None:
        transaction(server, [("SET", f"key:{key}", value, "EX", 3600) for key in range(keys)])
        expect(server, ["EXISTS", "key:0", f"key:{keys - 1}"], number(2))

    return run


def many_keys(server: Connection, scale: int) -> Operation:
    """A transaction sets 10,000 keys."""
    return set_keys(server, 10_000 * scale, b"value")


def many_pages(server: Connection, scale: int) -> Operation:
    """A transaction sets 100 values of 50 kB."""
    return set_keys(server, 100 * scale, noise(50_000))


def long_string(server: Connection, scale: int) -> Operation:
    """SET and GET of 6.4 MiB."""
    value = noise(64 * MIB * scale // 10)

    def run() -> None:
        expect(server, ["SET", "result", value], OK)
        expect(server, ["GET", "result"], Reply("$", value))

    return run


def long_element(server: Connection, scale: int) -> Operation:
    """LPUSH and BRPOP of 6.4 MiB."""
    value = noise(64 * MIB * scale // 10)

    def run() -> None:
        expect(server, ["LPUSH", "queue", value, "next"], number(2))
        expect(server, ["BRPOP", "queue", 1], Reply("*", items=(Reply("$", b"queue"), Reply("$", value))))

    return run


def drain_list(server: Connection, scale: int) -> Operation:
    """LRANGE and DEL of 6 MB in a transaction."""
    data = noise(6_000_000 * scale)
    fill(server, ["RPUSH", "buffer"], (data[at : at + 1000] for at in range(0, len(data), 1000)))

    def run() -> None:
        elements, deleted = transaction(server, [("LRANGE", "buffer", 0, -1), ("DEL", "buffer")])
        assert deleted == number(1) and b"".join(element.text for element in elements.items) == data

    return run


def set_bits(server: Connection, scale: int) -> Operation:
    """1,000 SETBIT on 500 kB in a transaction."""
    expect(server, ["SET", "filter", bytes(500_000 * scale)], OK)

    def run() -> None:
        transaction(server, [("SETBIT", "filter", bit * 4000, 1) for bit in range(1000 * scale)])
        expect(server, ["BITCOUNT", "filter"], number(1000 * scale))

    return run


def read_many_keys(server: Connection, scale: int) -> Operation:
    """A script reads 100,000 keys and writes one."""
    script = "for key = 1, ARGV[1] do redis.call('GET', 'absent:' .. key) end return redis.call('INCR', KEYS[1])"
    return lambda: expect(server, ["EVAL", script, 1, "runs", 100_000 * scale], number(1))


def count_tagged_keys(server: Connection, scale: int) -> Operation:
    """DBSIZE with 100,000 keys under one hash tag."""
    other_keys = int(server.call("DBSIZE").text)
    fill(server, ["MSET"], (word for key in range(100_000 * scale) for word in (f"{{tag}}:{key}", "x")))
    return lambda: expect(server, ["DBSIZE"], number(other_keys + 100_000 * scale))


QUICK = [remove_jobs, many_keys, many_pages, long_string, long_element, drain_list, set_bits]
ALL = [*QUICK, trim_sorted_set, add_to_set, read_many_keys, count_tagged_keys, build_sorted_set]
