"""AGGREGATE COUNT of Redis 8.8."""

from compare import REDIS_8, Table
from tables import sorted_sets

OPTIONS = sorted_sets.WEIGHED.replace("score", "positive") + " [AGGREGATE MAX] AGGREGATE count [AGGREGATE SUM]"
TABLE = Table(
    lines=[f"(ZUNION|ZINTER) {OPTIONS} WITHSCORES", f"(ZUNIONSTORE|ZINTERSTORE) {{to}} {OPTIONS}"],
    words=sorted_sets.TABLE.words,
    normal=sorted_sets.normal,
    begin=sorted_sets.begin,
    servers=[REDIS_8],
)
