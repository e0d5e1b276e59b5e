"""A node replies to generated command sequences as a real Redis does.

REDIS_SEQUENCES is the number of fresh sequences of each table: none in the gate, 15 in the long tier.
"""

import os
import random
import re
import unittest
from contextlib import closing

from compare import REDIS_7, SERVERS, VALKEY_9, differences, program, sequence, tables
from compare_newer import newer_differences
from nodes import Node
from ports import redis_port
from support.redis_cluster import connect, create_database, redis_cluster
from support.wire import Address, Connection, needs_redis, redis_server
from tiers import choose, long_tier, seed

# A fresh sequence may reach a documented difference that its table does not exclude yet, which is no fault of the
# change under test. So the gate draws from these seeds, and the long tier runs all of them before its fresh ones.
KEPT_SEEDS = range(15)
FRESH_SEQUENCES = int(os.environ.get("REDIS_SEQUENCES", choose(0, 15)))
# The commands that take keys and are in no table, and why.
NOT_COMPARED = {
    "object|fieldttl": "Redis has no such command",
    "move": "it is refused, since no transaction spans databases",
    "watch": "only a second connection gives it an effect: test_tools.py",
    "spublish": "its key is a channel, which has no subscriber on a single connection: the tests of kv-redis",
    "ssubscribe": "it has more than one reply: the tests of kv-redis",
    "sunsubscribe": "the same",
}

# Each is also sent with the prefix NOT-.
CLIENT_FILTERS = """
    TYPE pubsub; TYPE primary; TYPE x; USER default; ADDR x; LADDR x; IP x; NAME worker; NAME idle NAME worker;
    LIB-NAME l; LIB-VER 7; DB 0; DB 16; DB x; FLAGS N; FLAGS P; FLAGS NP; FLAGS S; FLAGS q; CAPA r; CAPA x;
    MAXAGE 9999; MAXAGE 0; MAXAGE x; IDLE 9999; IDLE -1; SKIPME yes; SKIPME x; ID 999998 999999; DB 0 NOT-FLAGS P; DB"""


def seeds() -> list[int]:
    kept = random.Random(seed()).sample(KEPT_SEEDS, choose(3, len(KEPT_SEEDS)))
    return [*kept, *range(seed(), seed() + FRESH_SEQUENCES)]


class Comparison(unittest.TestCase):
    """The shards have several leaders, so the node executes some commands and forwards others."""

    nodes: list[Node]

    @classmethod
    def setUpClass(cls) -> None:
        cls.nodes = cls.enterClassContext(redis_cluster())
        with connect(cls.nodes[0]) as server:
            create_database(server)

    @needs_redis
    def test_no_answer_differs(self) -> None:
        served = {name: table for name, table in tables().items() if REDIS_7 in table.servers}
        self.assertTrue(served)
        with redis_server() as redis:
            for name, table in served.items():
                with self.subTest(name):
                    if first := next(differences(table, [redis, (self.nodes[0].host, redis_port())], seeds()), None):
                        self.fail(first)

    @long_tier("it needs Redis 8 and Valkey 9, which the gate does not install")
    def test_no_answer_differs_from_both_redis_8_and_valkey_9(self) -> None:
        addresses = {}
        for server in SERVERS:
            if not (installed := program(server)):
                self.skipTest(f"{server} is not installed")
            addresses[server] = self.enterContext(redis_server(program=installed))
        for name, table in tables().items():
            with self.subTest(name):
                found = newer_differences(table, addresses, (self.nodes[0].host, redis_port()), seeds())
                if first := next(found, None):
                    self.fail(first)

    def filtered_clients(self, address: Address) -> dict[str, object]:
        """The error of each filter of CLIENT LIST, or the names of the connections that it selects."""
        caller, worker, subscriber = (self.enterContext(closing(Connection(address))) for _ in range(3))
        for client, lines in [
            (caller, "CLIENT SETNAME caller"),
            (worker, "CLIENT SETNAME worker; CLIENT SETINFO LIB-NAME l; CLIENT SETINFO LIB-VER 7; SELECT 2"),
            (subscriber, "CLIENT SETNAME subscriber; CLIENT CAPA x redirect; SUBSCRIBE news"),
        ]:
            client.call_all([line.split() for line in lines.split(";")])
        filters = [prefix + line.strip() for line in CLIENT_FILTERS.split(";") for prefix in ("", "NOT-")]
        replies = caller.call_all([["CLIENT", "LIST", *line.split()] for line in filters])
        return {
            line: reply if reply.kind == "-" else set(re.findall(rb" name=(\w+)", reply.text))
            for line, reply in zip(filters, replies, strict=True)
        }

    @long_tier("it needs Valkey 9, which the gate does not install")
    def test_client_filters_select_the_same_connections_as_in_valkey_9(self) -> None:
        with redis_server(program=program(VALKEY_9) or self.skipTest("Valkey 9 is not installed")) as valkey:
            expected = self.filtered_clients(valkey)
        self.assertEqual(expected["NOT-CAPA r"], {b"caller", b"worker"})
        self.assertEqual(self.filtered_clients((self.nodes[0].host, redis_port())), expected)

    def test_each_command_that_takes_keys_is_compared_or_has_a_reason(self) -> None:
        with connect(self.nodes[0]) as server:
            names = [name.text.decode() for name in server.call("COMMAND", "LIST").items]
            described = server.call("COMMAND", "INFO", *names).items
        with_keys = {
            name
            for name, (_, _, flags, first_key, *_) in zip(names, (one.items for one in described), strict=True)
            if first_key.text != b"0" or any(flag.text == b"movablekeys" for flag in flags.items)
        }
        self.assertLessEqual({"get", "zunionstore", "xread", "eval"}, with_keys)
        # Fixed seeds: these sequences are never sent, they only enumerate the commands of the tables.
        sent = [one for table in tables().values() for n in range(200) for one in sequence(table, random.Random(n))]
        compared = {b"|".join(command[:words]).lower().decode("latin-1") for command in sent for words in (1, 2)}
        self.assertEqual(with_keys - compared, set(NOT_COMPARED))
