"""A seeded workload that uses every write command of Redis 8 and Valkey 9. Its lines have the syntax of compare.py.

An episode creates its own keys and changes them by one line, so no later write hides a change that an import lost.
"""

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from compare import Command, expand, tokens_of
from support.wire import Connection

# A line may have no effect, for example when its condition is false. It then runs again in a new episode.
ATTEMPTS_MAX = 200
# Relative expiry times are decades long, so that a recording stays valid.
EXPIRY = "EX 2000000000|PX 2000000000123|EXAT 4102444800|PXAT 4102444800123"
WORDS: dict[str, Sequence[str | bytes]] = {
    "v": ["1", "1", "7", "ex", "", b"\xff\r\n"],
    "m": ["a", "b", "c", "FIELDS"],
    "n": ["1", "2", "3"],
    "float": ["0.1", "-2.5", "1e3"],
    "id": ["1-1", "2", "3-1", "4-1", "5-1", "6-1", "9-9"],
    "lex": ["[b"],
    "json": ["{}"],
    "side": ["LEFT", "RIGHT"],
    # The reply to DIGEST for the string `1`.
    "digest": ["65cd25028f98f158"],
}
# The lines that take a key to database 1.
ACROSS = "MOVE {a} 1; COPY {a} {c} DB 1 [REPLACE]"
# The commands that create each value for RESTORE.
DUMPED = [
    "SET dumped value",
    "RPUSH dumped b a 1",
    "SADD dumped 1 2",
    "HSET dumped a 1 b x",
    "ZADD dumped 0.1 a -inf b",
    "XADD dumped 1-1 f v; XGROUP CREATE dumped g 0; XREADGROUP GROUP g ann STREAMS dumped >",
]


@dataclass(frozen=True)
class Family:
    """Lines that share their initial keys. `{a}`, `{b}` and `{c}` are the keys of the episode."""

    setup: str
    # The import must reproduce these lines exactly. One that begins with `redis:` or `valkey:` is for that product.
    lines: str
    # The import must name a key of the episode as not imported.
    lossy: str = ""
    # Whether the lines of `ACROSS` run too.
    crosses_databases: bool = True


FAMILIES = [
    Family(
        "SET {a} 1 [PXAT 4000000000000]; SET {b} 25",
        f"""
        SET {{a}} {{v}} [XX] [GET] [({EXPIRY}|KEEPTTL)]; SET {{c}} {{v}} NX [({EXPIRY})]; SET {{a}} {{v}} (PXAT|PX) 1
        SET {{a}} {{v}} IFEQ 1; SET {{a}} {{v}} IFEQ {{v}} [GET] ({EXPIRY}|KEEPTTL); SET {{a}} 2 ({EXPIRY}) IFEQ 1
        redis: SET {{a}} {{v}} (IFNE ex|IFDNE 0123456789abcdef) [KEEPTTL]
        redis: SET {{a}} 2 IFDEQ {{digest}} [GET] [({EXPIRY}|KEEPTTL)]; redis: DELEX {{a}} IFDEQ {{digest}}
        SETNX {{c}} {{v}}; SETEX {{a}} 2000000000 {{v}}; PSETEX {{a}} 2000000000123 {{v}}; GETSET {{a}} {{v}}
        GETDEL {{a}}; GETEX {{a}} ({EXPIRY}|PERSIST); MSET {{a}} {{v}} {{c}} {{v}}; MSETNX {{c}} {{v}}
        MSETEX 2 {{a}} {{v}} {{b}} {{v}} [XX] [({EXPIRY}|KEEPTTL)]; MSETEX 1 {{c}} {{v}} ({EXPIRY}) NX
        APPEND {{a}} {{v}}; SETRANGE {{a}} {{n}} x; INCR {{a}}; DECR {{a}}; INCRBY {{a}} {{n}}; DECRBY {{a}} {{n}}
        INCRBYFLOAT {{a}} {{float}}
        redis: INCREX {{a}} [(BYINT 9|BYFLOAT {{float}})] [UBOUND 5 SATURATE] [({EXPIRY}|PERSIST)]
        redis: DELEX {{a}}; redis: DELEX {{a}} (IFEQ|IFNE) {{v}}; valkey: DELIFEQ {{a}} 1
        SETBIT {{a}} 77 1; BITFIELD {{a}} [OVERFLOW SAT] (SET u8 {{n}} 200|INCRBY i5 {{n}} 99)
        BITOP (AND|OR|XOR) {{c}} {{a}} {{b}}; BITOP NOT {{c}} {{b}}; redis: BITOP ONE ({{a}}|{{c}}) {{a}} [{{b}}]
        redis: BITOP DIFF ({{b}}|{{c}}) {{a}} {{b}} [{{c}}]; redis: BITOP DIFF1 ({{a}}|{{c}}) {{b}} {{a}} [{{c}}]
        redis: BITOP ANDOR ({{b}}|{{c}}) {{a}} {{b}} [{{c}}]; RESTORE-ASKING {{c}} 0 {{dump}} [IDLETIME 9]
        RESTORE {{a}} (0|2000000000123) {{dump}} REPLACE; RESTORE {{a}} (4102444800123|1) {{dump}} ABSTTL REPLACE
        DEL {{a}} {{c}}; UNLINK {{a}} {{b}}; RENAME {{a}} {{b}}; RENAMENX {{a}} {{c}}; COPY {{a}} {{b}} [DB 0] REPLACE
        EXPIRE {{a}} 2000000000 [(NX|XX|GT|LT)]; PEXPIRE {{a}} (2000000000123|1|-1); PERSIST {{a}}
        EXPIREAT {{a}} 4102444800 [GT]; PEXPIREAT {{a}} 4102444800123; MIGRATE 127.0.0.1 {{port}} {{a}} 0 60000
        redis: BITOP DIFF {{a}} {{a}} {{b}}; redis: BITOP DIFF1 {{a}} {{a}} {{b}}; redis: BITOP ANDOR {{a}} {{a}} {{b}}
        redis: BITOP ONE {{c}} {{a}} {{b}} {{a}}
        """,
    ),
    Family(
        "PFADD {a} a b; PFADD {b} b c",
        "PFADD {a} {v} ...; PFMERGE {c} {a} {b}; PFCOUNT {a}; PFDEBUG TODENSE {a}",
    ),
    Family(
        "HSET {a} a 1 b 2 FIELDS 3",
        """
        HSET {a} {m} {v}; HMSET {a} {m} {v}; HSETNX {a} {m} {v}; HDEL {a} {m} ...; HINCRBY {a} {m} {n}
        HINCRBYFLOAT {a} {m} {float}; HGETDEL {a} FIELDS 2 {m} {m}; HGETEX {a} PXAT 1 FIELDS 1 {m}
        HSETEX {a} [(FNX|FXX)] [KEEPTTL] FIELDS 2 {m} {v} {m} {v}; HSETEX {a} PXAT 1 FIELDS 1 a {v}
        redis: HSETEX {a} FIELDS 1 {m} {v} (FNX|FXX|KEEPTTL); valkey: HSETEX ({a}|{b}) (NX|XX) FIELDS 1 {m} {v}
        HEXPIRE {a} 0 FIELDS 2 {m} {m}
        """
        f"""
        HEXPIRE {{a}} 2000000000 [NX] FIELDS 1 {{m}}; HPEXPIRE {{a}} 2000000000123 FIELDS 1 {{m}}
        HEXPIREAT {{a}} 4102444800 FIELDS 1 {{m}}; HPEXPIREAT {{a}} 4102444800123 FIELDS 1 {{m}}
        HGETEX {{a}} ({EXPIRY}) FIELDS 1 {{m}}; HSETEX {{a}} ({EXPIRY}) FIELDS 1 {{m}} {{v}}
        """,
    ),
    Family(
        "HSET {a} a 1 b 2; HPEXPIREAT {a} 4102444800123 FIELDS 1 a",
        "HPERSIST {a} FIELDS 1 a; HINCRBY {a} a {n}; HINCRBYFLOAT {a} a {float}; HPEXPIRE {a} 1 FIELDS 1 a",
    ),
    # Each line replaces a deadline that has passed by the time that a recording is replayed.
    Family(
        "HSET {a} a 1 [b 2]; HPEXPIRE {a} 200 FIELDS 1 a",
        f"""
        HPERSIST {{a}} FIELDS 1 a; HEXPIRE {{a}} 2000000000 [(XX|GT)] FIELDS 1 a; HGETEX {{a}} PERSIST FIELDS 1 a
        HGETEX {{a}} ({EXPIRY}) FIELDS 1 a; HSETEX {{a}} FXX [({EXPIRY})] FIELDS 1 a {{v}}
        """,
        crosses_databases=False,
    ),
    Family(
        "RPUSH {a} c a b a; RPUSH {b} 3 1 2",
        """
        LPUSH {a} {v} ...; RPUSH {a} {v} ...; LPUSHX {a} {v}; RPUSHX {a} {v}; LPOP {a} [{n}]; RPOP {a} [{n}]
        BLPOP {c} {a} 1; BRPOP {a} 1; LMPOP 2 {c} {a} {side} [COUNT {n}]; BLMPOP 1 1 {a} {side} [COUNT {n}]
        LMOVE {a} {b} {side} {side}; BLMOVE {a} {c} {side} {side} 1; RPOPLPUSH {a} {b}; BRPOPLPUSH {a} {b} 1
        LSET {a} {n} {v}; LTRIM {a} 1 {n}; LINSERT {a} (BEFORE|AFTER) {m} {v}; LREM {a} (0|1|-1) {m}
        SORT {b} [LIMIT 0 {n}] [DESC] [ALPHA] STORE {c}
        """,
    ),
    Family(
        "SADD {a} a b c 1; SADD {b} 1 2 3",
        """
        SADD {a} {v} ...; SREM {a} {m} ...; SPOP {b} [{n}]; SMOVE {a} {b} {m}; SORT {a} BY nosort STORE {c}
        SINTERSTORE {c} {a} {b}; SUNIONSTORE {c} {a} {b}; SDIFFSTORE {c} {a} {b}
        """,
    ),
    Family(
        "ZADD {a} 1 a 2 b 3.5 c; ZADD {b} 0 a 0 b 0 d",
        """
        ZADD {a} [(NX|XX|GT|LT)] [CH] [INCR] {float} {m}; ZINCRBY {a} {float} {m}; ZREM {a} {m} ...
        ZPOPMIN {a} [{n}]; ZPOPMAX {a} [{n}]; BZPOPMIN {a} 1; BZPOPMAX {c} {a} 1
        ZMPOP 1 {a} (MIN|MAX) [COUNT {n}]; BZMPOP 1 2 {c} {a} (MIN|MAX) [COUNT {n}]
        ZREMRANGEBYRANK {a} 1 {n}; ZREMRANGEBYSCORE {a} -inf {n}; ZREMRANGEBYLEX {b} {lex} +
        ZUNIONSTORE {c} 2 {a} {b} [WEIGHTS {float} {n}] [AGGREGATE (SUM|MIN|MAX)]; ZDIFFSTORE {c} 2 {a} {b}
        ZINTERSTORE {c} 2 {a} {b} [AGGREGATE (SUM|MIN|MAX)]; ZRANGESTORE {c} {a} 0 {n} [(BYSCORE|REV)]
        redis: (ZUNIONSTORE|ZINTERSTORE) {c} 2 {a} {b} AGGREGATE COUNT
        """,
    ),
    Family(
        "GEOADD {a} 13.36 38.11 a 15.08 37.5 b 2.35 48.85 c",
        """
        GEOADD {a} [(NX|XX)] [CH] 12.5 41.9 {m}; GEORADIUS {a} 15 37 300 km [ASC COUNT {n}] STORE {c}
        GEORADIUSBYMEMBER {a} a 300 km STORE {c}
        GEOSEARCHSTORE {c} {a} (FROMMEMBER a|FROMLONLAT 15 37) (BYRADIUS 300|BYBOX 500 500) km [DESC COUNT {n}]
        """,
        "valkey: GEOSEARCHSTORE {c} {a} BYPOLYGON 3 10 30 20 30 15 45",
    ),
    Family(
        """
        XADD {a} 1-1 f 1; XADD {a} 2-0 f 2; XADD {a} 2-5 f 2; XADD {a} 3-1 g 3; XADD {a} 4-1 f 4; XADD {a} 5-1 f 5
        XGROUP CREATE {a} g 0; XREADGROUP GROUP g ann COUNT (3|4) STREAMS {a} >; XGROUP CREATECONSUMER {a} g bob
        XGROUP CREATE {a} h (0|$); XGROUP CREATECONSUMER {a} h ann; XREADGROUP GROUP h ann COUNT {n} STREAMS {a} >
        XACK {a} (g|h) {id} ...; XDEL {a} {id}
        """,
        """
        XADD {a} [NOMKSTREAM] [(MAXLEN|MINID) [=] {n}] (*|7-*) f {v}; XADD {a} MAXLEN ~ 1 [LIMIT 1000] * f {v}
        redis: XADD {a} KEEPREF [MAXLEN {n}] * f {v}; redis: XADD {a} (DELREF|ACKED) * f {v}
        XTRIM {a} (MAXLEN {n}|MINID 3|MAXLEN ~ 0 LIMIT 1000); redis: XTRIM {a} MAXLEN {n} KEEPREF
        XDEL {a} {id} ...; XACK {a} g {id} ...; XSETID {a} 8-8 [ENTRIESADDED 20] [MAXDELETEDID 7-7]
        XGROUP CREATE {b} g $ MKSTREAM; XGROUP SETID {a} g ({id}|$) [ENTRIESREAD {n}]; XGROUP DESTROY {a} g
        XGROUP CREATECONSUMER {a} g eve; XGROUP DELCONSUMER {a} g ann
        XREADGROUP GROUP g (bob|eve) [COUNT {n}] [NOACK] STREAMS {a} >
        redis: XREADGROUP GROUP g bob COUNT {n} CLAIM 0 STREAMS {a} >
        XCLAIM {a} g bob 0 {id} ... [RETRYCOUNT 9] [FORCE] [JUSTID]; XAUTOCLAIM {a} g bob 0 0 [COUNT {n}]
        redis: XDELEX {a} [KEEPREF] IDS 2 {id} {id}; redis: XACKDEL {a} g [KEEPREF] IDS 3 {id} {id} {id}
        redis: XDELEX {a} DELREF IDS 3 {id} {id} {id}; redis: XACKDEL {a} g DELREF IDS 3 {id} {id} {id}
        redis: XDELEX {a} ACKED IDS 5 1-1 2 3-1 {id} {id}; redis: XACKDEL {a} g IDS 4 1-1 2 3-1 {id} ACKED
        """,
        """
        redis: XADD {a} (IDMP p {n}|IDMPAUTO p) * f {v}; redis: XCFGSET {a} IDMP-DURATION 9000
        redis: XIDMPRECORD {a} p i 2-5; redis: XNACK {a} g (SILENT|FAIL|FATAL) IDS 1 {id}
        redis: XTRIM {a} MAXLEN {n} (DELREF|ACKED); redis: XADD {a} (DELREF|ACKED) MAXLEN {n} * f {v}
        """,
    ),
    Family(
        "redis: ARSET {a} 0 text 7 2.5; redis: VADD {b} VALUES 2 1 0 a; redis: VADD {b} VALUES 2 0 1 b",
        "",
        """
        redis: ARSET {a} {n} {v}; redis: ARMSET {a} 9000 {v}; redis: ARINSERT {a} {v}; redis: ARRING {a} 2 {v}
        redis: ARSEEK {a} {n}; redis: ARDEL {a} 1; redis: ARDELRANGE {a} 0 1
        redis: VADD {b} VALUES 2 1 1 c; redis: VREM {b} a; redis: VSETATTR {b} a {json}
        redis: MOVE {a} 1; redis: COPY {a} {c} DB 1
        """,
        crosses_databases=False,
    ),
]


def lines_for(product: str, text: str) -> list[str]:
    lines = (line.strip() for row in text.splitlines() for line in row.split(";"))
    tagged = (line.rpartition(": ") for line in lines)
    return [line for tag, _, line in tagged if line and tag in ("", product)]


def write_commands(server: Connection) -> set[str]:
    """The commands and subcommands that the server flags as writes."""
    specs = (spec.items for command in server.call("COMMAND").items for spec in (command, *command.items[9].items))
    return {spec[0].text.decode().lower() for spec in specs if b"write" in (flag.text for flag in spec[2].items)}


def info_field(server: Connection, section: str, name: str) -> str:
    return server.call("INFO", section).text.decode().split(f"\n{name}:")[1].split()[0]


class Workload:
    """Runs episodes on a server."""

    def __init__(self, server: Connection, product: str, seed: int, migration_port: int) -> None:
        """`migration_port` is the port of a second server of the product, to which MIGRATE moves keys."""
        self.server = server
        self.product = product
        self.random = random.Random(seed)
        dumps = []
        for commands in DUMPED:
            server.call_all([("DEL", "dumped"), *(command.split() for command in commands.split(";"))])
            dumps.append(server.call("DUMP", "dumped").text)
        self.words: dict[str, Sequence[str | bytes]] = dict(WORDS, dump=dumps, port=[str(migration_port)])
        # The line of each episode. Episode 7 has the keys `7:a`, `7:b` and `7:c`.
        self.episodes: list[str] = []
        # The episodes whose line changed the server's data.
        self.effective: set[int] = set()
        # The commands that changed the server's data, also as `name|subcommand`.
        self.used: set[str] = set()

    def changes(self, command: Sequence[bytes]) -> bool:
        """Runs a command, which must succeed, and returns whether it changed data."""
        counter = ("persistence", "rdb_changes_since_last_save")
        before = info_field(self.server, *counter)
        reply = self.server.call(*command)
        assert reply.kind != "-", (command, reply)
        # Module commands do not count as changes.
        if info_field(self.server, *counter) == before and command[0] not in (b"VADD", b"VREM", b"VSETATTR"):
            return False
        self.used |= {b"|".join(command[:length]).decode(errors="replace").lower() for length in (1, 2)}
        return True

    def command(self, line: str, keys: Mapping[str, Sequence[str]]) -> Command:
        return expand(tokens_of(line), {**self.words, **keys}, self.random)

    def run_line(self, family: Family, line: str) -> None:
        for _ in range(ATTEMPTS_MAX):
            episode = len(self.episodes)
            self.episodes.append(line)
            keys = {name: [f"{episode}:{name}"] for name in "abc"}
            setup = [self.command(one, keys) for one in lines_for(self.product, family.setup)]
            assert all(reply.kind != "-" for reply in self.server.call_all(setup)), setup
            if self.changes(self.command(line, keys)):
                self.effective.add(episode)
                return
            # If it deletes no entry, Redis 8.8.0 does not replicate XDELEX, although DELREF may remove pending ones.
            if line.startswith("XDELEX {a} DELREF"):
                self.server.call("DEL", *keys["a"])
        raise AssertionError(f"{line} never changed anything")

    def run(self, lossy: bool = False) -> None:
        """Runs each line, or each lossy line, until it has an effect."""
        for family in FAMILIES:
            exact = f"{family.lines}; {ACROSS}" if family.crosses_databases else family.lines
            for line in lines_for(self.product, family.lossy if lossy else exact):
                self.run_line(family, line)
