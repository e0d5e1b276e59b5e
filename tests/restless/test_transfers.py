"""The imports of tests/transfers, exports, backups and restores, on a restless cluster. Each must succeed at once."""

import itertools
import random
import unittest
from contextlib import ExitStack, closing

import contents
import test_interruptions
from importers import DATABASES, EtcdMigration, Importer, LiveRedis, PlainFile
from imports import ImportScenario
from ports import ETCD_PORTS, etcd_port, grpc_port
from relay import Relay
from restless_cluster import SHARDS, RestlessCluster, restless_cluster
from servers import ETCD_KEYSPACES, Cluster
from tiers import long_tier, seed

restless: RestlessCluster
gateway: Cluster


def setUpModule() -> None:
    global restless, gateway
    ports = dict(zip(ETCD_KEYSPACES, map(etcd_port, ETCD_PORTS), strict=True))
    restless = unittest.enterModuleContext(restless_cluster(etcd=ports))
    relay = unittest.enterModuleContext(closing(Relay(restless.gateway.host, grpc_port())))
    gateway = Cluster(restless.gateway, relay, ports, SHARDS)
    unittest.addModuleCleanup(gateway.kill_commands)
    unittest.addModuleCleanup(test_interruptions.shared_servers.close)


def import_new_data(importer: Importer) -> None:
    """Also exports or reads the target, and compares it with the source."""
    steps: list[str] = []
    scenario = ImportScenario(importer, steps.append)
    if isinstance(importer, LiveRedis | EtcdMigration) or not importer.can_change():
        with restless.paused():
            importer.change_source()
            importer.empty_target()
    else:
        importer.change_source()
    assert scenario.conclude(scenario.start()), steps[-1]


class RoundTrip(unittest.TestCase):
    """Each step replaces all values of its target, so a skipped key keeps an old value."""

    def setUp(self) -> None:
        self.source = PlainFile(gateway, random.Random(seed()), "data.jsonl", contents.write_json_lines)
        gateway.recreate(self.source.keyspace, "--range", "--split=key:3", "--split=key:6", "--retention=1h")
        gateway.recreate("copy", "--hash")

    def assert_copied(self, keyspace: str) -> None:
        found = gateway.contents(keyspace)
        self.assertTrue(found == self.source.model, contents.difference(found, self.source.model))

    def test_an_export_of_each_format_imports_all_keys(self) -> None:
        def copy() -> None:
            for suffix in ("jsonl", "csv", "sqlite"):
                file = gateway.directory / f"export.{suffix}"
                import_new_data(self.source)
                restless.control("-k", self.source.keyspace, "export", file, "--overwrite")
                restless.control("-k", "copy", "import", file)
                self.assert_copied("copy")

        restless.repeat(copy, self.source.keyspace, "copy")

    def test_full_and_incremental_backups_restore_all_keys(self) -> None:
        name, numbers = self.source.keyspace, itertools.count()
        gateway.recreate("copy", "--range", "--split=key:5")

        def copy() -> None:
            target = gateway.directory / f"backups{next(numbers)}"
            for options in ([], ["--incremental"]):
                import_new_data(self.source)
                restless.control("backup", "create", target, f"--only={name}", *options)
                restless.control("backup", "restore", target, f"--rename={name}=copy", "--overwrite")
                self.assert_copied("copy")
            restless.control("backup", "restore", target, f"--rename={name}=created")
            self.assert_copied("created")
            with restless.paused():
                gateway.delete("created")

        restless.repeat(copy, name, "copy")


@long_tier("twenty kinds of import, each through all changes")
class Imports(test_interruptions.Interruptions):
    """The changes take the place of the other suite's faults."""

    def setUp(self) -> None:
        self.cleanup = self.enterContext(ExitStack())
        self.rng = random.Random(f"{seed()} {self._testMethodName}")
        self.cluster = gateway

    def interrupt(self, importer: Importer) -> None:
        importer.change_source()
        importer.empty_target()
        keyspaces = [f"redis{one}" for one in DATABASES] if isinstance(importer, LiveRedis) else [importer.keyspace]
        restless.repeat(lambda: import_new_data(importer), *keyspaces, times=2)

    # Its scenario consists of faults.
    test_a_mirror = None  # type: ignore[assignment]
