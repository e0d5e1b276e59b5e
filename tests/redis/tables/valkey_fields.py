"""The TTL of hash fields as Valkey 9 accepts it, with its own options: HSETEX NX|XX, ZSCAN NOSCORES."""

import re

from compare import VALKEY_9, Command, Table
from support.wire import Reply
from tables import hash_expiry


def normalize(command: Command, reply: Reply) -> Reply:
    """kv words and orders its errors as Redis does."""
    return Reply("-") if reply.kind == "-" else hash_expiry.normalize(command, reply)


def skips(command: Command) -> bool:
    """Valkey accepts a repeated option, and does not always check the word FIELDS. kv refuses both, as Redis does."""
    repeats = re.search(rb" ([A-Z]+) \1 ", b" ".join(command))
    if command[0].endswith(b"SCAN"):
        # Only Valkey refuses an empty cursor.
        return command[2:3] == [b""]
    if re.match(rb"HSETEX .* F?[NX]X .*EXAT \D", b" ".join(command)):
        # Valkey checks the condition before it parses the time.
        return True
    return bool(repeats) or b"FIELDS" not in command[2:]


FIELDS = "FIELDS (1 {field}|2 a b|2 c f1)"
TABLE = Table(
    lines=[
        f"HEXPIREAT {{key}} {{at}} [NX|XX|GT|LT] {FIELDS}",
        f"(HTTL|HEXPIRETIME|HPEXPIRETIME|HPERSIST|HGETDEL) {{key}} {FIELDS}",
        f"HGETEX {{key}} [EXAT {{at}}|PERSIST] {FIELDS}",
        "HSETEX {key} [NX|XX] [FNX|FXX] [EXAT {at}|KEEPTTL] FIELDS (1 {field} {value}|2 a x c y)",
        "(HSCAN hash|ZSCAN zset|ZSCAN none) 0 [NOVALUES|NOSCORES] [MATCH a]",
    ],
    words={**hash_expiry.TABLE.words, "at": ["9000000001", "9000000002", "9000000003"]},
    normalize=normalize,
    skips=skips,
    prelude=hash_expiry.prelude,
    servers=[VALKEY_9],
)
