"""The conditional string writes of Valkey 9: SET IFEQ, DELIFEQ and MSETEX. Also its BITCOUNT without an end."""

from compare import VALKEY_9, Command, Table
from support.wire import Reply


def normalize(_: Command, reply: Reply) -> Reply:
    """Redis and Valkey word the errors of these commands differently, so only the error code is compared."""
    return Reply("-", reply.text.split()[0]) if reply.kind == "-" else reply


TABLE = Table(
    lines=[
        "SET {key} (x|y) [IFEQ (x|y)|NX] [GET] [EXAT 9000000001|KEEPTTL]",
        "DELIFEQ {key} (x|y)",
        "MSETEX (1 {key} x|2 {key} x {key} y) [NX|XX] [EXAT 9000000002|KEEPTTL]",
        "(GET|EXPIRETIME) {key}",
        "BITCOUNT string (0|1|2|-1|-9)",
        "RPUSH {key} x",
    ],
    words={"key": ["a", "b", "c"]},
    normalize=normalize,
    # Valkey checks the range before it reads the key.
    skips=lambda command: command[0] == b"BITCOUNT" and not (len(command) == 3 and command[2].lstrip(b"-").isdigit()),
    servers=[VALKEY_9],
)
