"""AGGREGATE COUNT of Redis 8.8."""

from compare import REDIS_8, Table
from tables import sorted_sets

OPTIONS = sorted_sets.WEIGHED.replace("score", "positive") + " [AGGREGATE MAX] AGGREGATE count [AGGREGATE SUM]"
TABLE = Table(
    lines=[f"(ZUNION|ZINTER) {OPTIONS} WITHSCORES", f"(ZUNIONSTORE|ZINTERSTORE) {{to}} {OPTIONS}"],
    words=sorted_sets.TABLE.words,
    normalize=sorted_sets.normalize,
    prelude=sorted_sets.prelude,
    servers=[REDIS_8],
)
