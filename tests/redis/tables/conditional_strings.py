"""The conditional string writes of Valkey 9: SET IFEQ, DELIFEQ and MSETEX."""

from compare import VALKEY_9, Command, Table
from wire import Reply


def normal(_: Command, reply: Reply) -> Reply:
    """Redis and Valkey word the errors of these commands differently, so only the error code is compared."""
    return Reply("-", reply.text.split()[0]) if reply.kind == "-" else reply


TABLE = Table(
    lines=[
        "SET {key} (x|y) [IFEQ (x|y)|NX] [GET] [EXAT 9000000001|KEEPTTL]",
        "DELIFEQ {key} (x|y)",
        "MSETEX (1 {key} x|2 {key} x {key} y) [NX|XX] [EXAT 9000000002|KEEPTTL]",
        "(GET|EXPIRETIME) {key}",
        "RPUSH {key} x",
    ],
    words={"key": ["a", "b", "c"]},
    normal=normal,
    servers=[VALKEY_9],
)
