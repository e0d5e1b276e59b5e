"""The Redis commands that name many keys, or that use a whole database.

Each case writes keys that are scattered over all shards, and compares the reply with the one that all of them give.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass

from completeness.common import KEYS, PAGE_SIZE, all_pages, check_count, check_keys, retried
from support.wire import Address, Connection, Reply, Word

Plain = str | int | None | list["Plain"]

# Fewer than in the other cases, because there are many commands.
NAMES = KEYS[:16]
COUNT = len(NAMES)
FIRST, LAST = NAMES[0], NAMES[-1]
READ_ALL = "local found = 0 for _, key in ipairs(KEYS) do found = found + redis.call('EXISTS', key) end return found"
LIBRARY = f"""#!lua name=completeness
redis.register_function{{function_name='found', flags={{'no-writes'}}, callback=function(KEYS) {READ_ALL} end}}"""


def plain(reply: Reply) -> Plain:
    assert reply.kind != "-", reply
    if reply.kind == "*":
        return [plain(item) for item in reply.items]
    return None if reply.kind.endswith("null") else int(reply.text) if reply.kind == ":" else reply.text.decode()


def words(reply: Plain) -> Iterator[str]:
    if isinstance(reply, list):
        for item in reply:
            yield from words(item)
    elif reply is not None:
        yield str(reply)


def commands_of_many_keys(server: Connection) -> set[str]:
    """Reads the server's own table: commands with a variable number of keys, and commands on data without any key."""
    found = set()
    for row in server.call("COMMAND").items:
        name, flags, categories = row.items[0].text.decode(), plain(row.items[2]), plain(row.items[6])
        first_key, last_key = int(row.items[3].text), int(row.items[4].text)
        uses_data = not {"@keyspace", "@read", "@write"}.isdisjoint(words(categories))
        if last_key < 0 or "movablekeys" in words(flags) or (first_key == 0 and uses_data):
            found.add(name.upper())
    return found


@dataclass
class Case:
    """The commands in `fill` run once for each {key}. In `command`, {keys} stands for all keys."""

    fill: str
    command: str
    # The reply's words, in any order.
    reply: Sequence[str | int]
    keys_left: int = COUNT
    # Only the last key is written, so the command has to look at all others first.
    is_sparse: bool = False

    def fill_commands(self) -> Iterator[list[str]]:
        for key in [LAST] if self.is_sparse else NAMES:
            others = " ".join(name for name in NAMES if name != key)
            commands = self.fill.format(key=key, index=NAMES.index(key), others=others).split(";")
            yield from (command.split() for command in commands if command)

    def run(self, server: Connection) -> None:
        for reply in server.call_all(list(self.fill_commands())):
            plain(reply)
        fields = {"keys": " ".join(NAMES), "pairs": " ".join(f"{key} 1" for key in NAMES), "count": COUNT}
        fields |= {"zeros": " 0" * COUNT, "news": " >" * COUNT}
        script = {"SCRIPT": READ_ALL, "SHA": str(plain(server.call("SCRIPT", "LOAD", READ_ALL)))}
        command: list[Word] = [script.get(word, word) for word in self.command.format_map(fields).split()]
        check_keys(list(words(plain(server.call(*command)))), [str(word) for word in self.reply])
        check_count(int(server.call("EXISTS", *NAMES).text), self.keys_left)


STRING, BIT, COUNTER = "SET {key} {key}", "SETBIT {key} {index} 1", "PFADD {key} {key}"
LIST, SET, SORTED, STREAM = "RPUSH {key} x", "SADD {key} {key}", "ZADD {key} 1 {key}", "XADD {key} 1-1 f v"
# An intersection or a difference is right only if every key has removed a member from it.
SET_OF_OTHERS = "SADD {key} all {others}"
SORTED_OF_OTHERS = SET_OF_OTHERS + "; ZUNIONSTORE {key} 1 {key}"
SET_IN_FIRST = f"{SET}; SADD {FIRST} {{key}}"
SORTED_IN_FIRST = f"{SORTED}; ZADD {FIRST} 1 {{key}}"


def pop(fill: str, command: str, *reply: str) -> Case:
    return Case(fill, command, [LAST, *reply], keys_left=0, is_sparse=True)


CASES: dict[str, Case] = {
    "DEL": Case(STRING, "DEL {keys}", [COUNT], keys_left=0),
    "UNLINK": Case(STRING, "UNLINK {keys}", [COUNT], keys_left=0),
    "FLUSHDB": Case(STRING, "FLUSHDB", ["OK"], keys_left=0),
    "FLUSHALL": Case(STRING, "FLUSHALL", ["OK"], keys_left=0),
    "EXISTS": Case(STRING, "EXISTS {keys}", [COUNT]),
    "TOUCH": Case(STRING, "TOUCH {keys}", [COUNT]),
    "MGET": Case(STRING, "MGET {keys}", NAMES),
    "KEYS": Case(STRING, "KEYS *", NAMES),
    "DBSIZE": Case(STRING, "DBSIZE", [COUNT]),
    "RANDOMKEY": Case(STRING, "RANDOMKEY", [LAST], keys_left=1, is_sparse=True),
    "MSET": Case("", "MSET {pairs}", ["OK"]),
    "MSETEX": Case("", "MSETEX {count} {pairs} EX 3600", [1]),
    "MSETNX": Case(STRING, "MSETNX {pairs}", [0], keys_left=1, is_sparse=True),
    "BITOP": Case(BIT, "BITOP OR result {keys}", [COUNT // 8]),
    "PFCOUNT": Case(COUNTER, "PFCOUNT {keys}", [COUNT]),
    "PFMERGE": Case(COUNTER, "PFMERGE result {keys}", ["OK"]),
    "SUNION": Case(SET, "SUNION {keys}", NAMES),
    "SUNIONSTORE": Case(SET, "SUNIONSTORE result {keys}", [COUNT]),
    "SINTER": Case(SET_OF_OTHERS, "SINTER {keys}", ["all"]),
    "SINTERCARD": Case(SET_OF_OTHERS, "SINTERCARD {count} {keys}", [1]),
    "SINTERSTORE": Case(SET_OF_OTHERS, "SINTERSTORE result {keys}", [1]),
    "SDIFF": Case(SET_IN_FIRST, "SDIFF {keys}", [FIRST]),
    "SDIFFSTORE": Case(SET_IN_FIRST, "SDIFFSTORE result {keys}", [1]),
    "ZUNION": Case(SORTED, "ZUNION {count} {keys}", NAMES),
    "ZUNIONSTORE": Case(SORTED, "ZUNIONSTORE result {count} {keys}", [COUNT]),
    "ZINTER": Case(SORTED_OF_OTHERS, "ZINTER {count} {keys}", ["all"]),
    "ZINTERCARD": Case(SORTED_OF_OTHERS, "ZINTERCARD {count} {keys}", [1]),
    "ZINTERSTORE": Case(SORTED_OF_OTHERS, "ZINTERSTORE result {count} {keys}", [1]),
    "ZDIFF": Case(SORTED_IN_FIRST, "ZDIFF {count} {keys}", [FIRST]),
    "ZDIFFSTORE": Case(SORTED_IN_FIRST, "ZDIFFSTORE result {count} {keys}", [1]),
    "BLPOP": pop(LIST, "BLPOP {keys} 0", "x"),
    "BRPOP": pop(LIST, "BRPOP {keys} 0", "x"),
    "LMPOP": pop(LIST, "LMPOP {count} {keys} LEFT", "x"),
    "BLMPOP": pop(LIST, "BLMPOP 0 {count} {keys} LEFT", "x"),
    "BZPOPMIN": pop(SORTED, "BZPOPMIN {keys} 0", LAST, "1"),
    "BZPOPMAX": pop(SORTED, "BZPOPMAX {keys} 0", LAST, "1"),
    "ZMPOP": pop(SORTED, "ZMPOP {count} {keys} MIN", LAST, "1"),
    "BZMPOP": pop(SORTED, "BZMPOP 0 {count} {keys} MIN", LAST, "1"),
    "XREAD": Case(STREAM, "XREAD STREAMS {keys} {zeros}", [*NAMES, *["1-1", "f", "v"] * COUNT]),
    "XREADGROUP": Case(
        STREAM + "; XGROUP CREATE {key} g 0",
        "XREADGROUP GROUP g c STREAMS {keys} {news}",
        [*NAMES, *["1-1", "f", "v"] * COUNT],
    ),
    "SORT": Case(STRING + "; SADD result {key}", "SORT result BY nosort GET *", NAMES),
    **{name: Case(STRING, name + " SCRIPT {count} {keys}", [COUNT]) for name in ("EVAL", "EVAL_RO")},
    **{name: Case(STRING, name + " SHA {count} {keys}", [COUNT]) for name in ("EVALSHA", "EVALSHA_RO")},
    **{name: Case(STRING, name + " found {count} {keys}", [COUNT]) for name in ("FCALL", "FCALL_RO")},
}
# The first two have a source and a target. WATCH returns no data, the next two name channels, and SWAPDB is refused.
OTHERS = {"GEORADIUS", "GEORADIUSBYMEMBER", "WATCH", "SSUBSCRIBE", "SUNSUBSCRIBE", "SWAPDB"}


def call_again(address: Address, *command: Word) -> Plain:
    """Reconnects while a node restarts, as cluster clients do. An error reply fails, because callers ignore it."""

    def call() -> Reply:
        with closing(Connection(address)) as server:
            return server.call(*command)

    return plain(retried(call))


def scan(address: Address) -> list[str]:
    def read_page(cursor: str) -> tuple[list[str], str]:
        cursor, *keys = words(call_again(address, "SCAN", cursor, "COUNT", PAGE_SIZE))
        return keys, cursor

    return all_pages(read_page, "0")


def primaries(address: Address) -> set[Address]:
    with closing(Connection(address)) as server:
        nodes = [row.items[2].items for row in server.call("CLUSTER", "SLOTS").items]
    return {(node[0].text.decode(), int(node[1].text)) for node in nodes}


def check_scan(ordinary: Address, _: Address) -> None:
    check_keys(list(set(scan(ordinary))))


def check_cluster_scan(_: Address, cluster: Address) -> None:
    check_keys(list({key for primary in primaries(cluster) for key in scan(primary)}))


def check_cluster_keys(_: Address, cluster: Address) -> None:
    check_keys(list({key for primary in primaries(cluster) for key in words(call_again(primary, "KEYS", "*"))}))


def check_cluster_size(_: Address, cluster: Address) -> None:
    total = sum(int(str(call_again(primary, "DBSIZE"))) for primary in primaries(cluster))
    assert total >= len(KEYS), f"counted {total} of {len(KEYS)} keys"


# They need all of KEYS, and both ports. Like Redis, they may return a key twice.
LISTINGS: dict[str, list[Callable[[Address, Address], None]]] = {
    "SCAN": [check_scan, check_cluster_scan],
    "KEYS": [check_cluster_keys],
    "DBSIZE": [check_cluster_size],
}
