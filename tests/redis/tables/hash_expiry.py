"""The TTL of hash fields, as in Redis 8. Every time is either past or far ahead, so no field expires in a sequence."""

import random

from compare import REDIS_8, Command, Table, sort
from support.wire import Reply
from tables import hashes

# The absolute times of the table lie after this Unix time, and the relative ones end before it.
FIXED_FROM = 9_000_000_000


def normalize(command: Command, reply: Reply) -> Reply:
    """Leaves out the times that depend on the server's clock."""
    never = 2**63
    fixed_from = {b"HTTL": never, b"HPTTL": never, b"HEXPIRETIME": FIXED_FROM, b"HPEXPIRETIME": FIXED_FROM * 1000}
    if reply.kind == "-":
        # kv's errors quote only the start of a long argument.
        return Reply("-", reply.text[:128])
    if command[0] in fixed_from:
        items = (Reply(":") if 0 < int(item.text) < fixed_from[command[0]] else item for item in reply.items)
        return Reply(reply.kind, items=tuple(items))
    # Redis orders the fields of a small hash by their expiry.
    if command[0] == b"HSCAN":
        return Reply(reply.kind, items=tuple(map(sort, reply.items)))
    return sort(reply, 2) if command[0] == b"HGETALL" else reply


def prelude(rng: random.Random) -> list[Command]:
    fields = [b"f%d" % number for number in range(rng.choice([2, 600]))]
    return [*hashes.prelude(rng), [b"HEXPIREAT", b"wide", b"9000000002", b"FIELDS", b"%d" % len(fields), *fields]]


FIELDS = "FIELDS (1 {field}|2 {field} {field}|3 a b c|3 a b f1|{count} {field})"
PAIRS = "FIELDS (1 {field} {value}|2 {field} {value} {field} {value}|{count} a 1)"
EXPIRY = "EX {ttl}|PX {ttl}|EXAT {at}|PXAT {at_ms}"
TABLE = Table(
    lines=[
        f"(HEXPIRE|HPEXPIRE) {{key}} {{ttl}} [NX|XX] {FIELDS}",
        f"HEXPIREAT {{key}} {{at}} [NX|XX|GT|LT] {FIELDS}",
        f"HPEXPIREAT {{key}} {{at_ms}} [NX|XX|GT|LT] {FIELDS} [GT]",
        f"(HTTL|HPTTL|HEXPIRETIME|HPEXPIRETIME) {{key}} {FIELDS}",
        "HPEXPIRETIME {key} FIELDS 4 a b c f1",
        f"(HPERSIST|HGETDEL) {{key}} {FIELDS}",
        f"HGETEX {{key}} [{EXPIRY}|PERSIST] {FIELDS} [[PERSIST]]",
        f"HSETEX {{key}} [FNX|FXX] [{EXPIRY}|KEEPTTL] {PAIRS} [[FXX|KEEPTTL]]",
        "(HSET|HSETNX|HINCRBY|HINCRBYFLOAT) {key} {field} 1",
        "(HDEL {key} {field}|HLEN {key}|HGETALL {key})",
        "HSCAN (hash|string) 0 [NOVALUES] [MATCH (a|NOVALUES)]",
        "(EXPIREAT {key} (9000000001|9000000009)|PERSIST {key}|EXPIRETIME {key})",
        "(COPY hash none REPLACE|RENAME none hash)",
    ],
    words={
        "key": ["hash"] * 6 + ["wide"] * 2 + ["none", "none", "string"],
        "field": ["a", "a", "b", "b", "c", "", "f1", b"\xff\0"],
        "value": ["", "x", "7", "y" * 3000],
        "ttl": ["5000000", "7000000"] * 4 + ["0", "-1", "x", hashes.LARGEST],
        "at": ["9000000001", "9000000002", "9000000003"] * 3 + ["0", "5", "-1", hashes.LARGEST],
        "at_ms": ["9000000001000", "9000000002000", "9000000002001"] * 3 + ["5", str(2**46 - 1), str(2**46)],
    },
    normalize=normalize,
    prelude=prelude,
    servers=[REDIS_8],
)
