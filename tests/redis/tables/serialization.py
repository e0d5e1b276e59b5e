"""The arguments of DUMP and RESTORE. test_serialization.py exchanges their payloads."""

from compare import Command, Table
from support.payloads import with_footer
from support.wire import Reply

CONTENTS = [b"\0\1v", b"\0\xc0\7", b"\1\2\1a\1b", b"\2\1\1a", b"\3\1\1a\0012", b"\4\1\1a\1b"]


def normalize(command: Command, reply: Reply) -> Reply:
    """Each server chooses its own encoding."""
    return Reply("$") if command[0] == b"DUMP" and reply.kind == "$" else reply


TABLE = Table(
    lines=[
        "DUMP {any}",
        "RESTORE {any} {ttl} {payload} [REPLACE] [ABSTTL]",
        "RESTORE {any} {ttl} {payload} [IDLETIME {count}] [FREQ {count}] REPLACE",
    ],
    words={
        "ttl": ["0", "0", "9000000", "4102444800000", "-1", "x"],
        "payload": [*map(with_footer, CONTENTS), with_footer(b"\0\1v", 999), with_footer(b"\0\1v")[1:], b""],
    },
    normalize=normalize,
)
