"""A request past each size limit is refused through a follower and changes nothing, on nodes with capped memory.

Prints the time of each refusal, and the peak resident memory of the follower and the leader.
"""

import resource
import time
import unittest
from collections.abc import Sequence

from measure_large import peak_mib, process_file
from nodes import logs_kept_on_failure
from support.large_workloads import MIB, expect, fill, noise, number
from support.redis_cluster import OK, connect, control, create_database, redis_cluster, shards, transfer_leaders
from support.wire import Reply, Word
from tiers import long_tier

# The most heap and stack memory that a node may map. An allocation beyond it fails, which ends the node.
MEMORY_BYTES_MAX = 2048 * MIB
STRING_BYTES_MAX = 64 * MIB
# Redis's own message, which names the setting.
TOO_LONG = "string exceeds maximum allowed size (proto-max-bulk-len)"
Commands = Sequence[Sequence[Word]]


def script(source: str) -> Commands:
    return [["EVAL", source, 0]]


def after_a_write(commands: Commands) -> Commands:
    """A transaction that starts with a write, which the refusal must undo."""
    return [["MULTI"], ["INCR", "witness"], *commands, ["EXEC"]]


@long_tier("requests of hundreds of megabytes")
class Limits(unittest.TestCase):
    """Each test has a new cluster with a memory budget of 512 MiB."""

    def setUp(self) -> None:
        # By default, jemalloc never unmaps the memory that it has released, so the limit would count that too.
        self.nodes = self.enterContext(redis_cluster(databases=(), variables={"MALLOC_CONF": "retain:false"}))
        for node in self.nodes:
            assert node.process
            resource.prlimit(node.process.pid, resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
        self.server = self.enterContext(connect(self.nodes[0]))
        control(self.nodes, "keyspace", "create", "redis0", "--shards=1")
        create_database(self.server)
        expect(self.server, ["SET", "witness", 0], OK)

    def refuses(self, name: str, commands: Commands, message: str) -> None:
        with self.subTest(name), logs_kept_on_failure(self.nodes), connect(self.nodes[2]) as observer:
            transfer_leaders(self.nodes, self.nodes[1])
            term = shards(self.nodes, "redis0")[0]["term"]
            keys = observer.call("KEYS", "*")
            expect(observer, ["WATCH", *(key.text for key in keys.items)], OK)

            replies = self.measure(name, commands)
            self.assertEqual(replies[-1].kind, "-", repr(replies[-1])[:300])
            self.assertIn(message, next(reply.text.decode() for reply in replies if reply.kind == "-"))

            self.assertTrue(observer.call("KEYS", "*") == keys, "keys were created or deleted")
            self.assertEqual(observer.call_all(after_a_write([]))[-1].kind, "*", "a watched key was changed")
            expect(self.server, ["SET", "witness", 0], OK)
            self.assertTrue(all(node.process and node.process.poll() is None for node in self.nodes))
            self.assertEqual(shards(self.nodes, "redis0")[0]["term"], term, "the refusal caused an election")

    def measure(self, name: str, commands: Commands) -> list[Reply]:
        for node in self.nodes:
            # Resets the peak to the current size.
            process_file(node, "clear_refs").write_text("5")
        started_at = time.monotonic()
        replies = self.server.call_all(commands)
        seconds = time.monotonic() - started_at
        print(f"| {name} | {seconds:.2f} s | {peak_mib(self.nodes[0])} MiB | {peak_mib(self.nodes[1])} MiB |")
        return replies

    def test_requests_strings_and_elements(self) -> None:
        value = noise(STRING_BYTES_MAX)
        self.refuses("a key", after_a_write([["SET", "k" * 4097, 1]]), "the limit is 4096")
        self.refuses("a bitmap", [["SETBIT", "witness", STRING_BYTES_MAX * 8, 1]], TOO_LONG)
        self.refuses("a string", [["MSET", "witness", 1, "long", value + b"x"]], TOO_LONG)
        self.refuses("an appended string", [["APPEND", "witness", value]], TOO_LONG)
        self.refuses("an argument", after_a_write([["RPUSH", "list", value * 2]]), TOO_LONG)
        entry: Commands = [["XADD", "stream", "*", "a", value, "b", value[:MIB]]]
        self.refuses("an element", after_a_write(entry), f"the limit is {65 * MIB}")
        self.refuses("a request", [["MSET", "a", value, "b", value]], "request exceeds the limit of 128 MiB")
        writes = after_a_write([["SET", key, value[:MIB]] for key in range(129)])
        self.refuses("a transaction", writes, "transaction exceeds the limit of 128 MiB")

    def test_numbers_of_keys(self) -> None:
        changed = "may change at most 131072 keys"
        accessed = "may access at most 1048576 keys"
        # The witness is the one key too many.
        writes = [word for key in range(1 << 17) for word in (key, 1)]
        self.refuses("keys changed by MSET", after_a_write([["MSET", *writes]]), changed)
        endless_writes = script("for key = 1, 1e7 do redis.pcall('SET', key, 1) end")
        self.refuses("keys changed by a script", endless_writes, changed)
        self.refuses("keys read by MGET", after_a_write([["MGET", *range(1 << 20)]]), accessed)
        endless_reads = script("for key = 1, 1e7 do redis.pcall('GET', key) end")
        self.refuses("keys read by a script", after_a_write(endless_reads), accessed)

    def test_data_that_is_read_written_returned_or_scanned(self) -> None:
        expect(self.server, ["SET", "long", noise(16 * MIB)], OK)
        expect(self.server, ["SET", "short", noise(MIB // 2)], OK)
        expect(self.server, ["SADD", "set", noise(1000)], number(1))
        # Each asks for more than the memory cap.
        cases: dict[str, Commands] = {
            "data read": [["GET", "long"]] * 200,
            "data copied": [["COPY", "long", key] for key in range(200)],
            "data written": [["SETRANGE", key, MIB // 2, "x"] for key in range(6000)],
            "data returned": [["MGET", *["short"] * 6000]],
            "random members returned": [["SRANDMEMBER", "set", -3_000_000]],
        }
        for name, commands in cases.items():
            self.refuses(name, after_a_write(commands), "more than 256 MiB")
        self.refuses("bytes scanned", after_a_write([["BITCOUNT", "short"]] * 16_385), "may scan at most 8 GiB")

    def test_pages_that_are_loaded_for_single_elements(self) -> None:
        # Pages of tiny elements need the most memory for their stored size.
        length = 1_000_000
        lists = range(28)
        fill(self.server, ["RPUSH", 0], [b"x"] * length)
        for key in lists[1:]:
            expect(self.server, ["COPY", 0, key], number(1))
        lookups: Commands = [["LSET", key, index, "y"] for key in lists for index in range(0, length, 50)]
        self.refuses("pages loaded", after_a_write(lookups), "more than 1024 MiB of memory for pages")

    def test_scripts(self) -> None:
        write = "redis.call('INCR', 'witness') "
        self.refuses("Lua source", script(write + " " * MIB), f"the limit is {MIB}")
        self.refuses("Lua time", script(write + "while true do end"), "5 seconds")
        self.refuses("a Lua string", script(write + "return #string.rep('x', 129 * 2^20)"), "128 MiB")
        command = "local s = string.rep('x', 50 * 2^20) redis.call('RPUSH', 'list', s, s, s)"
        self.refuses("a command from Lua", script(write + command), "limited to 128 MiB")
        strings = "local t, s = {}, string.rep('x', 2^20) for i = 1, 4096 do t[i] = s .. i end"
        self.refuses("Lua memory in strings", script(write + strings), "limited to 512 MiB")
        tables = "local t = {} for i = 1, 1e7 do t[i] = {" + "i, " * 30 + "} end"
        self.refuses("Lua memory in tables", script(write + tables), "limited to 512 MiB")
