"""Every importer and the mirror under seeded faults: a transfer is complete, or says that it is not.

The gate injects one of each transfer's faults. The long tier injects all of them, TRANSFER_ROUNDS times.
"""

import os
import random
import unittest
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache

import contents
from importers import (
    EtcdMigration,
    EtcdSnapshot,
    Importer,
    LiveRedis,
    PlainFile,
    PostgresTable,
    RedisDump,
    StandardInput,
    TypedDump,
)
from imports import ImportScenario
from mirrors import Mirror, MirrorScenario, Recovery
from nodes import logs_kept_on_failure
from servers import Postgres, Redis, relayed_cluster
from tiers import choose, seed

FAULTS = choose(1, None)
ROUNDS = int(os.environ.get("TRANSFER_ROUNDS", choose(1, 3)))
# kvctl sorts a file of 16 MiB or more.
SORTED_KEYS = 4200
SORTED_VALUE_BYTES = 4000

shared_servers = ExitStack()
unittest.addModuleCleanup(shared_servers.close)


@cache
def shared_postgres() -> Postgres:
    return Postgres(shared_servers)


def postgres() -> Postgres:
    shared_postgres().drop_tables()
    return shared_postgres()


class Interruptions(unittest.TestCase):
    """Each test draws from its own generator, so `-k` replays it alone."""

    def setUp(self) -> None:
        self.cleanup = self.enterContext(ExitStack())
        self.rng = random.Random(f"{seed()} {self._testMethodName}")
        self.cluster = self.enterContext(relayed_cluster())
        self.addCleanup(self.cluster.kill_commands)

    @contextmanager
    def steps_shown_on_failure(self) -> Iterator[Callable[[str], None]]:
        steps: list[str] = []
        try:
            with logs_kept_on_failure([self.cluster.node]):
                yield steps.append
        except Exception as error:
            error.add_note("\n".join(["The last steps:", *steps[-12:], f"Replay with TEST_SEED={seed()}"]))
            raise

    def interrupt(self, importer: Importer) -> None:
        for _ in range(ROUNDS):
            with self.steps_shown_on_failure() as log:
                ImportScenario(importer, log).run(FAULTS)

    def test_json_lines(self) -> None:
        self.interrupt(PlainFile(self.cluster, self.rng, "data.jsonl", contents.write_json_lines))

    def test_json_lines_if_absent(self) -> None:
        self.interrupt(
            PlainFile(self.cluster, self.rng, "data.jsonl", contents.write_json_lines, options=["--if-absent"])
        )

    def test_json_lines_from_standard_input(self) -> None:
        self.interrupt(
            StandardInput(self.cluster, self.rng, "data", contents.write_json_lines, options=["--format=jsonl"])
        )

    def test_json_lines_that_are_sorted(self) -> None:
        self.interrupt(
            PlainFile(self.cluster, self.rng, "data.jsonl", contents.write_json_lines, SORTED_KEYS, SORTED_VALUE_BYTES)
        )

    def test_a_json_array(self) -> None:
        self.interrupt(PlainFile(self.cluster, self.rng, "data.json", contents.write_json_array))

    def test_a_json_object(self) -> None:
        self.interrupt(PlainFile(self.cluster, self.rng, "data.json", contents.write_json_object, can_expire=False))

    def test_csv(self) -> None:
        self.interrupt(PlainFile(self.cluster, self.rng, "data.csv", contents.write_table))

    def test_tsv(self) -> None:
        self.interrupt(PlainFile(self.cluster, self.rng, "data.tsv", contents.write_table))

    def test_sqlite(self) -> None:
        self.interrupt(PlainFile(self.cluster, self.rng, "data.sqlite", contents.write_sqlite))

    def test_the_json_of_etcdctl(self) -> None:
        self.interrupt(PlainFile(self.cluster, self.rng, "data.json", contents.write_etcd_json, can_expire=False))

    def test_an_etcd_snapshot(self) -> None:
        self.interrupt(EtcdSnapshot(self.cluster, self.rng, "etcd.db"))

    def test_an_etcd_snapshot_into_an_etcd_keyspace(self) -> None:
        self.interrupt(EtcdMigration(self.cluster, self.rng, "etcd.db"))

    def test_a_redis_dump(self) -> None:
        self.interrupt(RedisDump(self.cluster, self.rng, "data.rdb", Redis(self.cleanup)))

    def test_a_typed_redis_dump(self) -> None:
        self.interrupt(TypedDump(self.cluster, self.rng, Redis(self.cleanup), "data.rdb", options=["--typed"]))

    def test_a_typed_redis_dump_that_is_added(self) -> None:
        self.interrupt(TypedDump(self.cluster, self.rng, Redis(self.cleanup), "data.rdb", options=["--typed", "--add"]))

    def test_a_redis_server(self) -> None:
        self.interrupt(LiveRedis(self.cluster, self.rng, Redis(self.cleanup)))

    def test_a_redis_server_that_is_followed(self) -> None:
        self.interrupt(LiveRedis(self.cluster, self.rng, Redis(self.cleanup), options=["--follow"]))

    def test_a_redis_server_with_a_cut_over(self) -> None:
        self.interrupt(LiveRedis(self.cluster, self.rng, Redis(self.cleanup), options=["--cut-over"]))

    def test_a_postgresql_table(self) -> None:
        self.interrupt(PostgresTable(self.cluster, self.rng, postgres()))

    def test_a_recovery_from_the_table_of_a_mirror(self) -> None:
        self.interrupt(Recovery(self.cluster, self.rng, Mirror(self.cluster, self.rng, postgres())))

    def test_a_mirror(self) -> None:
        for _ in range(ROUNDS):
            with self.steps_shown_on_failure() as log:
                MirrorScenario(Mirror(self.cluster, self.rng, postgres()), log).run(FAULTS)
