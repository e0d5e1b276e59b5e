"""Live imports from real Redis 8 and Valkey 9, whose programs REDIS_8_SERVER and VALKEY_9_SERVER name."""

import os
import signal
import unittest
from pathlib import Path

from nodes import cluster_of, until
from support.recorded_primary import in_databases, settled_state
from support.wire import Address, Connection, redis_server
from support.write_commands import Workload, write_commands
from test_import_versions import IDEMPOTENCY, Case, commands_of, missed_keys, nodes, url
from tiers import long_tier, seed

# How often each line of the workload runs while the import follows.
ROUNDS = 15
EXCLUDED = {
    "trimslots": "needs cluster mode, in which the import refuses a server",
    "cluster|flushslot": "needs cluster mode, in which the import refuses a server",
}


def setUpModule() -> None:
    unittest.enterModuleContext(cluster_of(nodes))


@long_tier("it needs Redis 8 and Valkey 9, which the gate does not install")
class RealServers(Case):
    """Every write command of a real server, while the import follows it."""

    maxDiff = None

    def start(self, product: str, variable: str) -> tuple[Address, Workload]:
        program = os.environ.get(variable, "")
        if not Path(program).is_file():
            self.skipTest(f"{variable} does not name a {product}-server")
        source, other = (
            self.enterContext(redis_server("--repl-diskless-sync-delay", "0", program=program)) for _ in range(2)
        )
        return source, Workload(self.connect(source), product, seed(), other[1])

    def assert_exact_import(self, source: Address, workload: Workload) -> None:
        workload.run()
        with self.following(source, 0):
            for command in ("SELECT 2", "SET flushed 1", "FLUSHDB", "SET kept 1", "SWAPDB 2 3", "SELECT 0"):
                workload.changes(command.encode().split())
            for _ in range(ROUNDS):
                workload.run()
            expected = in_databases(workload.server, settled_state, 1)
        found = self.differences(expected, 1)
        self.assertEqual({key: (workload.episodes[int(key.split(":")[0])], found[key]) for key in found}, {})
        self.assertEqual(self.kvctl(0, "redis", "-n", "3", "KEYS", "*"), "kept\n")
        print(f"{workload.product}: {len(expected)} keys are equal after {len(workload.episodes)} episodes")

    def assert_losses_are_named(self, source: Address, workload: Workload) -> None:
        library = b"#!lua name=library\nredis.register_function('f', function() return 1 end)"
        workload.changes([b"HSETEX", b"in-snapshot", b"EX", b"9000", b"FIELDS", b"1", b"f", b"v"])
        is_redis = workload.product == "redis"
        if is_redis:
            workload.server.call_all([("XADD", "set-up", "*", "f", "v"), ("XCFGSET", "set-up", "IDMP-MAXSIZE", 7)])
        with self.following(source, 5) as report:
            workload.changes([b"FLUSHALL"])
            if is_redis:
                workload.server.call_all(
                    [("XADD", "retried", "IDMP", "p", message, "*", "f", "v") for message in "aab"]
                )
            workload.run(lossy=True)
            workload.changes([b"FUNCTION", b"LOAD", library])
            functions = workload.server.call("FUNCTION", "DUMP").text
            for arguments in ([b"DELETE", b"library"], [b"RESTORE", functions], [b"FLUSH"]):
                workload.changes([b"FUNCTION", *arguments])
            workload.changes([b"FUNCTION", b"RESTORE", functions])
        missed = missed_keys(report)
        self.assertIsNone(report["paused_until_ms"])
        self.assertEqual(self.ours.call("FCALL", "f", 0).text, b"1")
        self.assertEqual([why for why in missed if why.startswith("FUNCTION")], [])
        if is_redis:
            self.assertIn("set-up", missed[IDEMPOTENCY])
            entries = ("XRANGE", "retried", "-", "+")
            self.assertEqual(self.ours.call(*entries), workload.server.call(*entries))
        named = {key.split(":")[0] for keys in missed.values() for key in keys}
        self.assertEqual([workload.episodes[one] for one in workload.effective if str(one) not in named], [])
        self.assertEqual(self.ours.call("EXISTS", "in-snapshot").text, b"0")

    def assert_check_names_missing_commands(self, source: Address, server: Connection) -> None:
        """Each write command that this cluster lacks is a finding of `redis check` by itself."""
        served = {name.text.decode() for name in self.ours.call("COMMAND", "LIST").items}
        server.call("FLUSHALL")
        for name in sorted(write_commands(server) - served - EXCLUDED.keys() - {"pfdebug"}):
            server.call("CONFIG", "RESETSTAT")
            # The server counts a call that fails, unless its number of arguments is wrong.
            words = name.split("|")
            arity = abs(int(server.call("COMMAND", "INFO", name).items[0].items[1].text))
            server.call(*words, *["x"] * (arity - len(words)))
            self.assertIn(" ".join(words).upper(), self.kvctl(5, "redis", "check", url(source)))

    def assert_every_write_command(self, product: str, variable: str) -> None:
        source, exact = self.start(product, variable)
        self.assert_exact_import(source, exact)
        findings = self.report(5, "redis", "check", url(source))["findings"]
        self.assertIn("database_commands", [finding["id"] for finding in findings])
        source, lossy = self.start(product, variable)
        self.assert_losses_are_named(source, lossy)
        self.assertEqual(write_commands(lossy.server) - exact.used - lossy.used - EXCLUDED.keys(), set())
        self.assert_check_names_missing_commands(source, lossy.server)

    def test_a_field_expires_only_after_the_cut_over_and_at_its_own_time(self) -> None:
        source, workload = self.start("redis", "REDIS_8_SERVER")
        server = workload.server
        server.call_all([("HSETEX", "wide", "EX", 9000 + n, "FIELDS", 1, n, "v") for n in range(1500)])
        with self.following(source, 0):
            server.call_all([("RENAME", "wide", "renamed"), ("SET", "wide", "string")])
            until(lambda: self.assertEqual(self.ours.call("GET", "wide").text, b"string"))
            self.assertGreater(int(self.ours.call("HTTL", "renamed", "FIELDS", 1, 0).items[0].text), 10**10)
        self.assertEqual(self.differences(settled_state(server)), {})

    def assert_lag_behind_deadlines_is_harmless(self, product: str, variable: str) -> None:
        """The import is paused until deadlines have passed, most of which the source has replaced in time."""
        source, workload = self.start(product, variable)
        server = workload.server
        fields = "PX 5000 FIELDS 5 a 1 b 2 c 3 d 4 e 5"
        self.send(server, commands_of(f"HSETEX snapshot {fields}"))
        with self.following(source, 0):
            self.send(server, commands_of(f"HSETEX stream {fields}; HSETEX moved {fields}; HSETEX emptied {fields}"))
            until(lambda: self.assertEqual(self.ours.call("EXISTS", "emptied").text, b"1"))
            self.importer.send_signal(signal.SIGSTOP)
            for key, before in (("snapshot", ""), ("stream", ""), ("moved", "MOVE moved 1; SELECT 1")):
                changes = f"""
                    {before}; HEXPIRE {key} 9000 GT FIELDS 1 a; HPERSIST {key} FIELDS 1 b
                    HGETEX {key} EX 9000 FIELDS 1 c; HGETEX {key} PERSIST FIELDS 1 d; SELECT 0
                """
                self.send(server, commands_of(changes))
            until(lambda: self.assertEqual(server.call("EXISTS", "emptied").text, b"0"))
            expected = in_databases(server, settled_state, 1)
            self.importer.send_signal(signal.SIGCONT)
        self.assertLessEqual({"stream", "moved (database 1)"}, expected.keys())
        self.assertEqual(self.differences(expected, 1), {})

    def test_the_import_may_lag_behind_field_deadlines_of_redis_8(self) -> None:
        self.assert_lag_behind_deadlines_is_harmless("redis", "REDIS_8_SERVER")

    def test_the_import_may_lag_behind_field_deadlines_of_valkey_9(self) -> None:
        self.assert_lag_behind_deadlines_is_harmless("valkey", "VALKEY_9_SERVER")

    def test_every_write_command_of_redis_8_is_imported_or_named(self) -> None:
        self.assert_every_write_command("redis", "REDIS_8_SERVER")

    def test_every_write_command_of_valkey_9_is_imported_or_named(self) -> None:
        self.assert_every_write_command("valkey", "VALKEY_9_SERVER")


if __name__ == "__main__":
    unittest.main()
