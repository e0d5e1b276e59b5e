"""No number in an argument of a Redis command or of a script's library function causes a panic."""

import random
import re
import tempfile
import unittest
from collections.abc import Iterator, Sequence
from pathlib import Path

from compare import SEEDS, Command, Table, random_command, tables
from nodes import NET, Node, plain_node, until
from ports import redis_port
from support.redis_cluster import connect, create_database
from support.wire import Connection, Word
from tiers import choose

# The first ones are mostly accepted, and the last ones tend to delete the key.
NUMBERS = [
    b"%d" % number
    for number in choose(
        [2**63 - 1, 2**64 - 1, -(2**63) + 1, -(2**63)],
        [2**31, 2**32, 2**53, 2**62, (2**63 - 1) // 1000, 2**63 - 1, 2**63, 2**64 - 1, -(2**31), 1 - 2**63, -(2**63)],
    )
] + choose([b"1e308"], [b"1e308", b"inf", b"1e-320", b"nan", b"-inf", b"-1e308"])
# A number, also as a bound, a stream id, or a type or offset of BITFIELD.
NUMERIC = re.compile(rb"([(#iu]?)-?[\d.]+(-\d+)?")
# Commands that close the connection or change its replies.
NOT_SENT = re.compile(r"quit|multi|client\|(reply|kill)|.*subscribe|monitor|hello")
LUA_NUMBERS = ["2^31", "2^53", "2^63", "1/0", "0/0", "-2^31", "-2^63", "-1/0"]
LUA_CALLS = [
    *("string.find('abc', 'b', N)", "string.match('abc', 'b', N)", "string.gsub('abc', 'b', 'x', N)"),
    *("string.rep('ab', N)", "string.sub('abc', N, N)", "string.format('%d', N)", "unpack({1}, N, N)"),
    *("bit.tohex(1, N)", "bit.lshift(N, N)", "bit.rshift(N, N)", "bit.arshift(N, N)", "bit.rol(N, N)"),
    *("math.random(N)", "math.random(N, -(N))", "math.randomseed(N)", "redis.setresp(N)", "redis.log(N, 'x')"),
    *("struct.pack('i8', N)", "struct.unpack('b', 'abc', N)", "struct.size(string.format('c%.0f', N))"),
    *("struct.pack(string.format('!%.0f i%.0f', N, N), 1)", "struct.unpack('i8c0', struct.pack('i8', N))"),
    *("cjson.encode({[N] = 1})", "cjson.encode(N)", "cmsgpack.pack({[N] = N})", "cmsgpack.unpack_one('a', N)"),
    *("cmsgpack.unpack_limit('a', N, N)", "redis.call('INCRBY', 'n', N)", "N", "{double = N}"),
]


def variants(command: Command) -> Iterator[Command]:
    """The command with an extreme number in each numeric argument, and in all of them."""
    numeric = {at: found for at, word in enumerate(command) if (found := NUMERIC.fullmatch(word))}
    choices = [{at} for at in numeric] + [set(numeric)] * (len(numeric) > 1)
    for number in NUMBERS:
        for chosen in choices:
            yield [
                numeric[at][1] + number + (b"-" + number if numeric[at][2] else b"") if at in chosen else word
                for at, word in enumerate(command)
            ]


def examples(table: Table, server: Connection, setup: Sequence[Command]) -> Iterator[Command]:
    """Commands of a table that succeed, until each numeric argument has one. A keyword before it names an argument."""
    rng = random.Random(0)
    covered: set[tuple[bytes, bytes, int]] = set()
    for command in (random_command(table, rng) for _ in range(3000)):
        arguments = set()
        keyword, distance = b"", 0
        for word in command:
            keyword, distance = (word, 0) if word.isalpha() and word.isupper() else (keyword, distance + 1)
            if NUMERIC.fullmatch(word):
                arguments.add((command[0], keyword, min(distance, 5)))
        if arguments - covered and not fails(server, setup, command):
            covered |= arguments
            yield command


def fails(server: Connection, setup: Sequence[Command], command: Command) -> bool:
    reply = server.call_all([("FLUSHDB",), *atomically(*setup), *atomically(command)])[-1]
    return reply.kind == "-" or reply.items[0].kind == "-"


def atomically(*commands: Sequence[Word]) -> list[Sequence[Word]]:
    """Wraps commands in a transaction, in which no command blocks."""
    return [("MULTI",), *commands, ("EXEC",)]


class ExtremeNumbers(unittest.TestCase):
    """One node, whose log shows any panic."""

    node: Node

    @classmethod
    def setUpClass(cls) -> None:
        directory = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        host = f"{NET}.57"
        arguments = ["--bootstrap", "--default-shards=1", f"--redis-listen={host}:{redis_port()}"]
        cls.node = plain_node(host, directory, arguments, {})
        cls.addClassCleanup(cls.node.kill)
        cls.node.start()
        cls.node.await_probes()

    def setUp(self) -> None:
        self.server = self.enterContext(connect(self.node))
        create_database(self.server)
        self.log = self.enterContext((self.node.directory / f"{self.node.host}.log").open(errors="replace"))

    def send(self, commands: Sequence[Sequence[Word]], context: object) -> None:
        try:
            self.server.call_all(commands)
        finally:
            self.assertEqual(re.findall(r"panicked at.*\n.{0,200}", self.log.read()), [], context)

    def test_commands_about_keys(self) -> None:
        count = 0
        for table in tables().values():
            smallest = min((table.prelude(random.Random(seed)) for seed in range(20)), key=lambda one: len(repr(one)))
            setup = [line.encode().split() for line in SEEDS] + smallest
            for example in examples(table, self.server, setup):
                with self.subTest(example=repr(example)[:200]):
                    self.send([word for variant in variants(example) for word in atomically(variant)], example)
                count += 1
        self.assertGreater(count, 150)

    def test_any_command_with_only_numbers(self) -> None:
        for name in (name.text.decode() for name in self.server.call("COMMAND", "LIST").items):
            if not NOT_SENT.fullmatch(name) and not name.startswith("b"):
                self.send([[*name.split("|"), *[number] * count] for number in NUMBERS for count in (1, 2, 3)], name)

    def test_timeouts_of_blocked_commands(self) -> None:
        seconds, milliseconds = (2**63 - 1) // 1000 - 1000, 2**62
        for blocks, wakes in [
            (("BLPOP", "queue", seconds), ("RPUSH", "queue", "a")),
            (("XREAD", "BLOCK", milliseconds, "STREAMS", "events", "0"), ("XADD", "events", "*", "a", "b")),
        ]:
            with connect(self.node) as blocked:
                blocked.send(blocks)
                until(lambda: self.assertIn(b"blocked_clients:1", self.server.call("INFO", "clients").text))
                self.send([wakes], blocks)
                self.assertEqual(blocked.read().kind, "*")

    def test_functions_of_scripts(self) -> None:
        for call in LUA_CALLS:
            with self.subTest(call):
                scripts = [re.sub(r"\bN\b", f"({number})", f"return {call}") for number in LUA_NUMBERS]
                self.send([("EVAL", script, 0) for script in scripts], call)
