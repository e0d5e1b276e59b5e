"""Sorted sets. Lexicographic ranges are queried only on `lex`, whose members stay in byte order."""

import random

from compare import Command, Table, numbers, sort
from support.wire import Reply

MEMBERS = ["a", "b", "c", "1", "", "m7", "m70", "m200", "a\0", "l" * 70]
SCORES = ["0", "1", "2", "3", "-1", "1.5", "0.1", "-2.25", "70", "1e3", "inf", "-inf", "+inf", "1e308", "5e-300"]
LIMIT = "[LIMIT {index} {index}]"
INPUTS = "(1 {in}|2 {in} {in}|3 {in} {in} {in}|{count} {in})"
WEIGHED = "(1 {in} [WEIGHTS {score}]|2 {in} {in} [WEIGHTS {score} {score}]|3 {in} {in} {in}|{count} {in} [WEIGHTS 1])"


def prelude(rng: random.Random) -> list[Command]:
    size = rng.choice([3, 10, 10, 127, 600])
    lines = [
        "ZADD z " + " ".join(f"{rng.randint(-3, size) / 2} m{at}" for at in range(size)),
        "ZADD y 1 a 2 c inf 1 " + " ".join(f"{at} m{at * 7}" for at in range(rng.choice([2, 2, 300]))),
        "ZADD lex " + rng.choice(["0 a 0 b 0 c", "-3 a -2 b -1 c"]) + "".join(f" 0 m{at}" for at in range(size)),
    ]
    return [line.encode().split() for line in lines if rng.random() < 0.9]


def normalize(command: Command, reply: Reply) -> Reply:
    reply = unsigned(numbers(reply))
    if command[0] == b"ZRANDMEMBER" and reply.kind != "-":
        return Reply(reply.kind, b"", (Reply("", b""),) * len(reply.items))
    if command[0] == b"ZSCAN" and reply.items and command[1] != b"zset":
        return Reply(reply.kind, reply.text, (reply.items[0], sort(reply.items[1], 2)))
    return reply


def unsigned(reply: Reply) -> Reply:
    """Redis keeps a score of -0 only in large sets, and kv never keeps it."""
    return Reply(reply.kind, b"0" if reply.text == b"-0" else reply.text, tuple(map(unsigned, reply.items)))


def skips(command: Command) -> bool:
    name = command[0]
    is_new_in_72 = name in (b"ZRANK", b"ZREVRANK") and len(command) > 3
    is_unsorted = (b"LEX" in name or b"BYLEX" in command) and b"zset" in command
    scans_a_part = name == b"ZSCAN" and command[-2:] != [b"COUNT", b"100000"]
    may_block = name.startswith(b"BZ") and (b"0" in command or b"0.001" not in command) and b"x" not in command
    return is_new_in_72 or is_unsorted or scans_a_part or may_block


TABLE = Table(
    lines=[
        "ZADD {key} ({score} {member})...",
        "ZADD {key} [NX|XX|GT|lt|CH|INCR]... ({score} {member})...",
        "ZADD {key} [NX|XX|GT|LT] [CH|INCR] {score} {member}",
        "ZINCRBY {key} {score} {member}",
        "ZREM {key} {member}...",
        "ZCARD {key}",
        "(ZSCORE|ZRANK|ZREVRANK) {key} {member}",
        "ZMSCORE {key} {member}...",
        "ZRANDMEMBER {key} [({count}|-9223372036854775808) [WITHSCORES]]",
        "ZSCAN {key} (0|0|0|x) [MATCH (m1*|?|*)] [COUNT {count}] COUNT 100000",
        "(ZCOUNT|ZREMRANGEBYSCORE) {key} {bound} {bound}",
        "(ZLEXCOUNT|ZREMRANGEBYLEX) {lex} {name} {name}",
        "ZREMRANGEBYRANK {key} {index} {index}",
        "(ZRANGE|ZREVRANGE|ZRANGESTORE {to}) {key} {index} {index} [REV] [WITHSCORES|LIMIT {index} (-1|1)]",
        "(ZRANGE|ZRANGESTORE {to}) {key} {bound} {bound} BYSCORE [REV] " + LIMIT + " [WITHSCORES]",
        "(ZRANGE|ZRANGESTORE {to}) {lex} {name} {name} BYLEX [REV] " + LIMIT + " [WITHSCORES|BYSCORE]",
        "(ZRANGEBYSCORE|ZREVRANGEBYSCORE) {key} {bound} {bound} [WITHSCORES] " + LIMIT,
        "(ZRANGEBYLEX|ZREVRANGEBYLEX) {lex} {name} {name} " + LIMIT,
        "(ZPOPMIN|ZPOPMAX) {key} [{count}]",
        "(ZMPOP|BZMPOP (0.001|x)) (1 {key}|2 {key} {key}|{count} {key}) (MIN|MAX) [COUNT {count}]",
        "(BZPOPMIN|BZPOPMAX) [{key}] z y (0.001|x)",
        "(ZUNION|ZINTER) " + WEIGHED + " [AGGREGATE (SUM|MIN|max|x)] [WITHSCORES]",
        "(ZUNIONSTORE|ZINTERSTORE) {to} " + WEIGHED.replace("score", "positive") + " [AGGREGATE (SUM|MIN|MAX)]",
        "(ZDIFF|ZDIFFSTORE {to}) " + INPUTS + " [WITHSCORES]",
        "ZINTERCARD " + INPUTS + " [LIMIT {count}]",
    ],
    words={
        "key": ["z"] * 6 + ["y", "y", "zset", "none", "string", "set"],
        "to": ["z", "y", "to", "to", "hash"],
        "in": ["z", "y", "zset", "set", "lex"] * 3 + ["none", "to", "list"],
        "lex": ["lex"] * 8 + ["missing", "list"],
        "member": MEMBERS,
        # Other weights can produce -0, which is normalized only in replies and not in stored values.
        "positive": ["1", "2", "0.1", "1e308", "inf"],
        "score": SCORES * 3 + ["nan", "x", "", "1e999", " 1"],
        "bound": [*SCORES, "-inf", "+inf", "-0"] * 2 + [f"({one}" for one in SCORES] + ["(", "", "x", "nan", "1e999"],
        "name": ["-", "+"] * 6 + [bracket + member for bracket in "[(" for member in MEMBERS] + ["a", "", "+a"],
    },
    normalize=normalize,
    skips=skips,
    prelude=prelude,
)
