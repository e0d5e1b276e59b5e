"""The BITOP operations of Redis 8."""

from compare import REDIS_8, Table
from tables import bits

TABLE = Table(
    lines=[
        *["BITOP (DIFF|diff1|ANDOR|ONE) (c|c|{key}) {key}... [{key}]..."] * 3,
        "SETBIT {key} (0|7|100|9000) 1",
        "(GET|TYPE) c",
    ],
    words=bits.TABLE.words,
    prelude=bits.prelude,
    servers=[REDIS_8],
)
