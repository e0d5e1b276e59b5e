"""Stream changes of Redis 8: deletion that respects consumer groups, XREAD +, and a group's lag."""

from compare import REDIS_8, Command, Table
from support.wire import Reply
from tables import streams


def normalize(command: Command, reply: Reply) -> Reply:
    return streams.without_times(reply) if command[0] == b"XPENDING" else reply


POLICY = "[KEEPREF|DELREF|DELREF|ACKED|ACKED]"
IDS = "IDS (1 {id}|2 {id} {id}|3 {id} {id} {id}|{count} {id})"
TABLE = Table(
    lines=[
        f"XDELEX {{key}} {POLICY} {IDS} [[ACKED]]",
        f"XACKDEL {{key}} {{group}} {POLICY} {IDS}",
        f"XTRIM {{key}} (MAXLEN {{count}}|MINID {{id}}) {POLICY}",
        f"XADD {{key}} {POLICY} [MAXLEN {{count}}|MINID {{id}}] 400-* a b",
        "XADD {key} 400-* a b",
        "XACK {key} {group} 1-0 1-1 2-1 3-0 {id}...",
        "XREAD [COUNT {count}] STREAMS ({key} +|{key} {key} + (+|3))",
        "XREADGROUP GROUP {group} {consumer} [COUNT {count}] [NOACK] STREAMS {key} (>|>|>|0|+)",
        "XGROUP (DESTROY {key} (brief|{group})|SETID {key} {group} (0|2|$))",
        "XGROUP SETID s {group} (0|2|$) ENTRIESREAD (0|-1)",
        "XDEL {key} {id}",
        "XPENDING {key} {group} - + 1000",
        *["XINFO GROUPS {key}"] * 3,
    ],
    words=streams.TABLE.words,
    normalize=normalize,
    # The table `streams` compares XINFO STREAM, without the fields about how Redis stores a stream.
    skips=lambda command: command[:2] == [b"XINFO", b"stream"],
    prelude=streams.prelude,
    servers=[REDIS_8],
)
