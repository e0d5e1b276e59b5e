"""XREADGROUP CLAIM of Redis 8. XCLAIM gives entries distinct delivery times in 1970, which makes them idle."""

import random

from compare import REDIS_8, Command, Table
from support.wire import Reply
from tables import streams

IDLE_MS = 5_000_000


def prelude(rng: random.Random) -> list[Command]:
    ids = [b"1-0", b"1-1", b"2-0", b"2-1", b"3-0", b"3-1", b"4-0", b"50-0", b"90-1"]
    times = rng.sample(range(1, 1000), len(ids))
    aged = [[b"XCLAIM", b"s", b"g", b"c", b"0", one, b"TIME", b"%d" % at] for one, at in zip(ids, times, strict=True)]
    return streams.prelude(rng) + aged


def without_idle_times(reply: Reply, *, sorts: bool) -> Reply:
    if [item.kind for item in reply.items] == ["$", "*", ":", ":"]:
        identifier, fields, idle, deliveries = reply.items
        return Reply("*", b"idle" if int(idle.text) > IDLE_MS else b"recent", (identifier, fields, deliveries))
    items = [without_idle_times(item, sorts=sorts) for item in reply.items]
    are_entries = all(item.text in (b"idle", b"recent") for item in items)
    return Reply(reply.kind, reply.text, tuple(sorted(items) if sorts and are_entries else items))


def claims_all(command: Command) -> bool:
    """Such a command also claims recent entries, whose order depends on the milliseconds of their deliveries."""
    return any(word == b"CLAIM" and command[at + 1] == b"0" for at, word in enumerate(command[:-1]))


def normalize(command: Command, reply: Reply) -> Reply:
    if command[0] == b"XPENDING":
        return streams.without_times(reply)
    return without_idle_times(reply, sorts=claims_all(command))


READ = "XREADGROUP GROUP {group} {consumer}"
STREAMS = "[NOACK] STREAMS ({key} (>|>|>|0)|{key} {key} > (>|0))"
TABLE = Table(
    lines=[
        *[f"{READ} [COUNT (1|2|3|{{count}})] CLAIM {{idle}} [BLOCK 1] {STREAMS}"] * 4,
        f"{READ} CLAIM 0 {STREAMS}",
        "XREAD CLAIM {idle} STREAMS {key} 0",
        *["XCLAIM {key} {group} c 0 (1-0|1-1|2-0|2-1|3-0|4-0) TIME {time} JUSTID"] * 3,
        "(XDEL {key}|XACK {key} {group}) {id}",
        "XADD {key} 400-* a b",
        "XGROUP SETID {key} {group} 2",
        "XPENDING {key} {group} - + 1000",
    ],
    words={
        **streams.TABLE.words,
        "group": ["g"] * 9 + ["none"],
        "idle": [str(IDLE_MS)] * 12 + ["9223372036854775807", "-1", "x"],
        "time": [str(time) for time in range(1000, 100_000)],
    },
    normalize=normalize,
    prelude=prelude,
    servers=[REDIS_8],
)
