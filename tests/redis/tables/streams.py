"""Streams and their groups."""

import random
import re

from compare import Command, Table
from support.wire import Reply

ID_PART_MAX = "18446744073709551615"
# Fields that depend on the clock, or on how Redis stores a stream.
UNCOMPARED_FIELDS = {b"radix-tree-keys", b"radix-tree-nodes", b"idle", b"seen-time"}
SINCE_7_2 = {b"inactive", b"active-time"}
# Each server counts differently once entries are removed. `stream_references` compares these with Redis 8.
COUNTERS = {b"entries-read", b"lag"}
# Redis 7.0 creates a consumer at its first delivery, and 7.2 at its first read. So reading consumers are created with
# their groups, and temporary groups and consumers get only commands that both versions treat alike.
GROUPS, CONSUMERS = [b"g", b"g\xff"], [b"c", b"cc", b""]


def prelude(rng: random.Random) -> list[Command]:
    commands = []
    for key in (b"s", b"t"):
        length = rng.choice([0, 3, 8, 8, 8, 600])
        commands += [[b"XADD", key, b"%d-%d" % (1 + n // 2, n % 2), b"f", b"v" * (n % 90)] for n in range(length)]
        for group in GROUPS:
            commands.append([b"XGROUP", b"CREATE", key, group, rng.choice([b"0", b"0", b"2", b"$"]), b"MKSTREAM"])
            for consumer in CONSUMERS:
                count = b"%d" % rng.randint(1, 1 + length // 3)
                commands.append([b"XGROUP", b"CREATECONSUMER", key, group, consumer])
                commands.append([b"XREADGROUP", b"GROUP", group, consumer, b"COUNT", count, b"STREAMS", key, b">"])
    commands.append([b"XGROUP", b"CREATE", b"s", b"brief", b"0"])
    commands.append([b"XGROUP", b"CREATECONSUMER", b"s", b"brief", b"guest"])
    return [*commands, [b"XREADGROUP", b"GROUP", b"brief", b"guest", b"COUNT", b"2", b"STREAMS", b"s", b">"]]


def without_times(pending: Reply) -> Reply:
    """Removes the time, which is the second-to-last item, from each pending entry."""
    return Reply(
        pending.kind, pending.text, tuple(Reply("*", items=one.items[:-2] + one.items[-1:]) for one in pending.items)
    )


def normalize_info(reply: Reply) -> Reply:
    if not reply.items or reply.items[0].text not in (b"length", b"name"):
        return Reply(reply.kind, reply.text, tuple(map(normalize_info, reply.items)))
    items: list[Reply] = []
    for name, value in zip(reply.items[::2], reply.items[1::2], strict=True):
        if name.text in UNCOMPARED_FIELDS:
            items += [name, Reply(value.kind)]
        elif name.text not in SINCE_7_2 | COUNTERS:
            items += [name, without_times(value) if name.text == b"pending" else normalize_info(value)]
    return Reply(reply.kind, items=tuple(items))


def normalize(command: Command, reply: Reply) -> Reply:
    # When the sequence number of `ms-*` is used up, Redis 7.0 does not set errno and may report this error. Later
    # versions reply as kv does. No field or value of this table is too large.
    if command[0] == b"XADD" and reply == Reply("-", b"ERR Elements are too large to be stored"):
        return Reply("-", b"ERR The ID specified in XADD is equal or smaller than the target stream top item")
    if reply.kind == "-":
        # 7.2 names the command in this error.
        return Reply("-", re.sub(rb"(Unbalanced).*", rb"\1", reply.text))
    if command[1:] == [b"HELP"]:
        return Reply(reply.kind)
    if command[0] == b"XPENDING" and len(command) > 3:
        return without_times(reply)
    return normalize_info(reply) if command[0] == b"XINFO" else reply


def skips(command: Command) -> bool:
    uses_consumer = command[0] in (b"XREADGROUP", b"XCLAIM", b"XAUTOCLAIM")
    # Approximate trimming removes whole nodes in Redis and is exact in kv. They agree only if all or no entries go.
    is_approximate = b"~" in command and command[command.index(b"~") + 1 :][:1] not in ([b"5000"], [b"-1"])
    if command[0] == b"XDEL" and f"{ID_PART_MAX}-{ID_PART_MAX}".encode() in command:
        return True
    # Redis 7.0 lacks this ID, which `stream_references` compares.
    if command[0] in (b"XREAD", b"XREADGROUP") and b"+" in command:
        return True
    return (
        (uses_consumer and command[3] not in CONSUMERS) or is_approximate or (b"~" in command and b"MINID" in command)
    )


TABLE = Table(
    lines=[
        "XADD {key} [NOMKSTREAM] {new} {field} {field} [{field} {field}]",
        "XADD {key} {new} {field} {field}",
        "XADD {key} [(MAXLEN [=] {count}|MINID [=] {id}|MAXLEN ~ 5000)] [LIMIT {count}] [NOMKSTREAM] {new} a b",
        "XTRIM {key} (MAXLEN [=] {count}|MINID [=] {id})",
        "XTRIM {key} (MAXLEN {count}|MAXLEN ~ (5000|-1)|MINID {id}|LIMIT {count})...",
        "XLEN {key}",
        "(XRANGE|XREVRANGE) {key} {bound} {bound} [COUNT {count}]",
        "XRANGE {key} (-|{bound}) + [COUNT {count}]",
        "XREVRANGE {key} + (-|{bound}) [COUNT {count}]",
        "XDEL {key} {id}...",
        # Never below an id that was deleted, which only 7.2 refuses.
        "XSETID {key} (300-1|400|400-7|+) [ENTRIESADDED {count}] [MAXDELETEDID {id}]",
        "XREAD [COUNT {count}] STREAMS ({key} {from}|{key} {key} {from} {from})",
        "XREAD [BLOCK (1|-1|x)] [NOACK|GROUP g c] STREAMS {key} {from}",
        "XREADGROUP GROUP {group} {consumer} [COUNT {count}] [NOACK] STREAMS {key} (>|{from})",
        "XREADGROUP GROUP {group} {consumer} [COUNT {count}] STREAMS {key} {key} (>|{from}) (>|0)",
        "XGROUP CREATE {key} (new|{group}) {from} [ENTRIESREAD {count}]",
        "XGROUP CREATE {key} new {from} [ENTRIESREAD {count}] MKSTREAM",
        "XGROUP SETID {key} {group} ({from}|{bound}) [ENTRIESREAD {count}]",
        "XGROUP DESTROY {key} (new|brief)",
        "XGROUP (CREATECONSUMER|DELCONSUMER) {key} (brief|{group}) guest",
        "XGROUP DELCONSUMER {key} brief guest",
        "XACK {key} {group} {id}...",
        "XPENDING {key} (brief|{group})",
        "XPENDING {key} {group} [IDLE {idle}] (- +|{bound} {bound}) {count} [{consumer}]",
        "XCLAIM {key} {group} {consumer} {idle} {id}... [IDLE (0|9000000|x)|TIME (5|-1|x)] [RETRYCOUNT {count}] [FORCE]"
        " [JUSTID] [LASTID {id}]",
        "XAUTOCLAIM {key} {group} {consumer} {idle} (-|{bound}) [COUNT {count}] [JUSTID]",
        "XINFO STREAM {key} [FULL [COUNT {count}]]",
        "XINFO STREAM {key} FULL",
        "XINFO GROUPS {key}",
        "XINFO CONSUMERS {key} (brief|{group})",
        "(XINFO|XGROUP) HELP",
    ],
    words={
        "key": ["s"] * 12 + ["t"] * 4 + ["stream", "none", "string"],
        "group": [*GROUPS * 6, "none"],
        "consumer": CONSUMERS,
        "field": ["a", "b", "", b"\xff\x00", "x" * 300],
        "id": ["1", "1-1", "2-0", "2-1", "3", "3-1", "4-0", "4-1", "100", "300-1"] * 4
        + ["0", "0-0", "01-+1", f"{ID_PART_MAX}-{ID_PART_MAX}", "-", "+", "1-", "1-*", "", "18446744073709551616"],
        "new": ["5-*", "5-1", "6", "9-9", "301-*", "400-*", "500"] * 3
        + [
            "0-0",
            "0-*",
            "1-1",
            f"400-{ID_PART_MAX}",
            f"{ID_PART_MAX}-{ID_PART_MAX}",
            f"{ID_PART_MAX}-*",
            "*-1",
            "1-1-*",
            "-",
            "x",
        ],
        "bound": ["-", "+", "0", "1", "2-1", "3", "(1", "(2-0", "(3-1", "100", "(250"] * 2
        + ["(0-0", f"({ID_PART_MAX}-{ID_PART_MAX}", "(-", "(+", "(", "x"],
        "from": ["0", "0-0", "1-1", "2", "3-1", "290", "$"] * 3 + [">", f"{ID_PART_MAX}-{ID_PART_MAX}", "+", "x"],
        "idle": ["0", "0", "0", "-1", "5000000", "5000000", "x"],
    },
    normalize=normalize,
    skips=skips,
    prelude=prelude,
)
