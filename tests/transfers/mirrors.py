"""Interrupts a mirror that runs as a service, and a recovery from its table.

Invariants: a table that is reported as current equals the model; neither an empty keyspace nor an unfinished recovery
replaces its rows; without further faults, the table becomes current.
"""

import json
import random
import re
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from contents import Contents, Entry, difference, generate, write_json_lines
from faults import SIGNALLED, Fault, common_faults, draw_point, reseeded
from importers import Importer
from relay import Hold
from servers import Cluster, Command, Postgres, Server, wait_for

KEYSPACE = Importer.keyspace
KEYS = 10_000
CHANGED_KEYS = 2000
# The key that is written last.
MARKER = "marker"
# A version has its milliseconds above these bits.
LOGICAL_BITS = 16
# About the bytes with which the mirror writes a row.
ROW_BYTES = 50
POLL_SECONDS = 0.05

FOLLOWS = "the table follows the keyspace"
WAITS_FOR_RECOVERY = "is unfinished, so the mirror leaves the table alone"
KEYSPACE_IS_EMPTY = re.compile("was created again.* and is empty")
# The errors after which the mirror is started again unchanged.
RESTARTABLE = re.compile(
    f"{KEYSPACE_IS_EMPTY.pattern}|start the mirror again|keyspace.* (not found|does not exist|deleted)"
)


class Mirror:
    """A keyspace, its model, and its table."""

    def __init__(self, cluster: Cluster, rng: random.Random, postgres: Postgres) -> None:
        """Writes nothing yet."""
        self.cluster, self.rng, self.postgres = cluster, rng, postgres
        self.table = KEYSPACE
        self.model: Contents = {}
        self.written_ms = 0

    def start(self, keyspace: str = KEYSPACE, table: str | None = None) -> Command:
        options = [f"--table={table or self.table}", "--interval=100ms"]
        return Command(self.cluster, ["-k", keyspace, "mirror", self.postgres.url, *options])

    def put(self, entries: Contents) -> None:
        file = self.cluster.directory / "changes.jsonl"
        write_json_lines(file, entries)
        self.cluster.control("-k", KEYSPACE, "import", file)
        self.model = self.model | entries

    def mark(self) -> None:
        """Ends a series of writes."""
        value = self.rng.randbytes(8).hex()
        written = json.loads(self.cluster.control("-k", KEYSPACE, "-o", "json", "put", MARKER, value))
        self.model, self.written_ms = self.model | {MARKER: Entry(value)}, int(written["version"]) >> LOGICAL_BITS

    def change(self) -> None:
        self.put(generate(self.rng, CHANGED_KEYS))
        deleted = self.rng.sample(sorted(self.model), 20)
        self.cluster.control("-k", KEYSPACE, "del", *deleted)
        self.model = {key: self.model[key] for key in self.model.keys() - deleted}
        self.mark()

    def recreate(self) -> None:
        self.cluster.recreate(KEYSPACE)
        self.model, self.written_ms = {}, time.time_ns() // 1_000_000

    def fill(self) -> None:
        self.put(generate(self.rng, KEYS - self.rng.randrange(100)))
        self.mark()

    def is_reported_current(self) -> bool:
        """Whether the checkpoint is after the last write, or the table, which is a snapshot, has that write."""
        marker = self.model.get(MARKER, Entry("none")).value
        # The table may not exist yet.
        with suppress(AssertionError):
            return bool(
                self.postgres.sql(
                    f"SELECT 1 FROM kv_mirrors WHERE mirror = '{self.table}'::regclass"
                    f" AND extract(epoch FROM reached) * 1000 > {self.written_ms}"
                    f" UNION SELECT 1 FROM {self.table} WHERE key = '{MARKER}' AND value = '{marker}'"
                )
            )
        return False

    def rows(self, table: str | None = None) -> Contents:
        query = f"SELECT key, value, (extract(epoch FROM expires_at) * 1000)::bigint FROM {table or self.table}"
        fields = [line.split("|") for line in self.postgres.sql(query).splitlines()]
        return {key: Entry(value, int(expires_ms) if expires_ms else None) for key, value, expires_ms in fields}


class MirrorScenario:
    """A mirror that a supervisor starts again whenever it exits."""

    def __init__(self, mirror: Mirror, log: Callable[[str], None]) -> None:
        """Starts the mirror of a new keyspace."""
        self.mirror, self.log = mirror, log
        self.cluster, self.rng, self.postgres = mirror.cluster, mirror.rng, mirror.postgres
        mirror.recreate()
        mirror.fill()
        self.service = mirror.start()
        self.has_refused = False

    def run(self, count: int | None) -> None:
        """Injects this many different faults during transfers and as many between them, or all."""
        self.await_current()
        phases = [self.first_copy, self.second_copy, self.changes]
        faults = common_faults(self.cluster, self.postgres)
        faults["recreate and refill the keyspace"] = lambda _: self.refill()
        faults["recreate the keyspace"] = lambda _: self.mirror.recreate()
        during: list[Callable[[], None]] = [
            partial(self.interrupt, phase, *fault) for phase in phases for fault in faults.items()
        ]
        between: list[Callable[[], None]] = [self.restore_disk, self.rename_table, self.drop_table]
        steps = [step for kind in (during, between) for step in self.rng.sample(kind, count or len(kind))]
        self.rng.shuffle(steps)
        for step in reseeded(self.rng, steps):
            step()
            self.await_current()
        self.stop_service()

    def interrupt(self, phase: Callable[[int], Hold], name: str, fault: Fault) -> None:
        point = draw_point(self.rng, ROW_BYTES * (CHANGED_KEYS if phase == self.changes else KEYS))
        earlier = self.mirror.model
        while not self.reaches(hold := phase(point)):
            hold.release()
            self.await_current()
            earlier, point = self.mirror.model, min(point, hold.passed_bytes()) * 9 // 10
        self.log(f"at byte {point} of {phase.__name__}: {name}")
        # Every state that the table may have now has these keys.
        stored = set() if phase == self.first_copy else earlier.keys() & self.mirror.model.keys()
        try:
            fault(self.service)
        finally:
            hold.release()
        if not self.mirror.model:
            self.has_refused = False
            self.supervise_until(lambda: self.has_refused or self.mirror.is_reported_current())
            lost = stored - self.mirror.rows().keys()
            assert not lost, f"the mirror of an empty keyspace has deleted the last copy of {len(lost)} keys"
            self.mirror.fill()

    def reaches(self, hold: Hold) -> bool:
        self.supervise_until(lambda: hold.is_reached or self.mirror.is_reported_current())
        return hold.is_reached

    def supervise_until(self, condition: Callable[[], bool]) -> None:
        def supervise() -> bool:
            if self.service.has_ended():
                self.follow_hint(self.service.wait(), self.service.output())
                self.service = self.mirror.start()
            return condition()

        try:
            wait_for(supervise, "the mirror", POLL_SECONDS)
        except AssertionError as error:
            error.add_note(f"The mirror's output: {self.service.output()}")
            raise

    def follow_hint(self, code: int, output: str) -> None:
        self.log(f"the mirror's exit code {code}: {output.strip()[-700:]}")
        self.has_refused |= bool(KEYSPACE_IS_EMPTY.search(output))
        if renamed := re.search(r"start the mirror with --table (\w+)", output):
            assert renamed[1] == self.mirror.table
        else:
            assert code in SIGNALLED or code == 0 or RESTARTABLE.search(output), (
                "the error does not say how to continue"
            )

    def await_current(self) -> None:
        self.supervise_until(self.mirror.is_reported_current)
        rows = self.mirror.rows()
        assert rows == self.mirror.model, f"the table is reported as current, but {difference(rows, self.mirror.model)}"

    def stop_service(self) -> None:
        self.service.kill()
        self.postgres.relay.reset()

    def first_copy(self, point: int) -> Hold:
        self.stop_service()
        self.postgres.sql(f"DROP TABLE {self.mirror.table}")
        return self.postgres.relay.hold_at(point)

    def second_copy(self, point: int) -> Hold:
        """Without retention, a restart of the node compacts the changes that the mirror has missed."""
        self.stop_service()
        self.mirror.change()
        self.cluster.restart()
        return self.postgres.relay.hold_at(point)

    def changes(self, point: int) -> Hold:
        hold = self.postgres.relay.hold_at(point)
        self.mirror.change()
        return hold

    def refill(self) -> None:
        self.mirror.recreate()
        self.mirror.fill()

    def restore_disk(self) -> None:
        self.log("restore the node from a copy of its disk")
        node = self.cluster.node
        data, copy = node.directory / node.host, node.directory / "copy"
        node.stop()
        shutil.copytree(data, copy)
        self.cluster.start()
        saved = self.mirror.model
        self.mirror.change()
        self.await_current()
        node.kill()
        shutil.rmtree(data)
        copy.rename(data)
        (data / "starts.json").unlink()
        self.cluster.start()
        self.mirror.model = saved
        self.mirror.mark()

    def rename_table(self) -> None:
        """The table's old name goes to the mirror of another keyspace."""
        self.log("rename the table")
        reused, self.mirror.table = self.mirror.table, f"renamed_{self.rng.randbytes(4).hex()}"
        self.postgres.sql(f"ALTER TABLE {reused} RENAME TO {self.mirror.table}")
        other = self.mirror.start("default", reused)
        wait_for(lambda: FOLLOWS in other.output() or other.has_ended(), "the mirror of another keyspace")
        self.mirror.change()
        self.await_current()
        rows, expected = self.mirror.rows(reused), self.cluster.contents("default")
        assert rows == expected, f"the table of another keyspace was written: {difference(rows, expected)}"
        other.kill()

    def drop_table(self) -> None:
        self.log("drop the table")
        self.postgres.sql(f"DROP TABLE {self.mirror.table}")
        self.mirror.change()


@dataclass
class Recovery(Importer):
    """An import of a mirror's table into its recreated keyspace. The mirror starts again after each attempt."""

    mirror: Mirror

    def source(self) -> str:
        return self.mirror.postgres.url

    def server(self) -> Server:
        return self.mirror.postgres

    def can_change(self) -> bool:
        return False

    def change_source(self) -> None:
        self.mirror.recreate()
        self.mirror.fill()
        self.model = self.mirror.model
        self.after_attempt(has_succeeded=True)

    def after_attempt(self, has_succeeded: bool) -> None:
        service = self.mirror.start()
        wait_for(
            lambda: service.has_ended() or re.search(f"{FOLLOWS}|{WAITS_FOR_RECOVERY}", service.output()), "the mirror"
        )
        service.kill()
        rows = self.mirror.rows()
        assert rows == self.model, f"the mirror has replaced the last copy: {difference(rows, self.model)}"
        assert FOLLOWS in service.output() or not has_succeeded, f"the mirror does not resume: {service.output()}"
