"""Each kind of import: its command, how its source changes, and how its target is recreated and read.

Not here: when the faults happen (`scenario`).
"""

import json
import os
import random
import shutil
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path

import redis

from contents import Contents, Entry, generate, rows
from etcd_api import ALL_KEYS, Client, StatusError, request_of
from servers import ETCD_KEYSPACES, Cluster, Postgres, Redis, Server, wait_for
from tiers import choose

# kvctl writes groups of 2,048 keys, and has three in flight.
KEYS = choose(10_000, 30_000)
DATABASES = (0, 1)


@dataclass
class Importer(ABC):
    """An import into an ordinary keyspace."""

    cluster: Cluster
    rng: random.Random
    options: list[str] = field(default_factory=list, kw_only=True)
    # The data that the source has now.
    model: Contents = field(default_factory=dict, init=False)

    keyspace = "target"
    # Whether the import fails within --timeout if the node is down. The others retry for a minute.
    obeys_timeout = True
    # Whether two runs may overlap, because they write the same values.
    is_idempotent = True

    @abstractmethod
    def source(self) -> str:
        """The source's argument."""

    @abstractmethod
    def change_source(self) -> None:
        """Gives the source, and the model, other data. An import deletes no keys, so the new data has the old keys."""

    def arguments(self) -> list[str]:
        return ["-k", self.keyspace, "import", self.source(), *self.options]

    def stdin(self) -> Path | None:
        return None

    def server(self) -> Server | None:
        """The server that kvctl reads from."""
        return None

    def recreate_target(self) -> None:
        self.cluster.recreate(self.keyspace, self.rng.choice(["--hash", "--range"]))

    def empty_target(self) -> None:
        self.recreate_target()

    def target(self) -> Contents:
        return self.cluster.contents(self.keyspace)

    def can_change(self) -> bool:
        """Whether an import of other data replaces all that an earlier one wrote."""
        return not {"--if-absent", "--add"}.intersection(self.options)

    def follows_changes(self) -> bool:
        """Whether the import also promises the changes that are made while it runs."""
        return bool({"--follow", "--cut-over"}.intersection(self.options))

    def after_attempt(self, has_succeeded: bool) -> None:  # noqa: B027
        """Runs after each import, also a failed one."""


@dataclass
class FileImporter(Importer):
    """An import of a file, which is always replaced by a rename."""

    name: str

    def path(self) -> Path:
        return self.cluster.directory / self.name

    def source(self) -> str:
        return str(self.path())

    @abstractmethod
    def write(self, path: Path) -> None:
        """Writes new data to the file and to the model."""

    def change_source(self) -> None:
        new = self.path().with_stem("new")
        self.write(new)
        new.replace(self.path())

    def empty_target(self) -> None:
        """Also ages the file, so that `fetch_again` changes its modification time by an hour."""
        super().empty_target()
        an_hour_ago = time.time() - 3600
        os.utime(self.path(), (an_hour_ago, an_hour_ago))

    def fetch_again(self) -> None:
        """Replaces the file with a newer one that has the same bytes."""
        Path(shutil.copy(self.path(), self.path().with_stem("new"))).replace(self.path())


@dataclass
class PlainFile(FileImporter):
    """A text or SQLite file."""

    writer: Callable[[Path, Contents], None]
    keys: int = KEYS
    value_bytes: int = 8
    can_expire: bool = True

    def write(self, path: Path) -> None:
        self.model = generate(self.rng, self.keys, self.value_bytes, self.can_expire)
        self.writer(path, self.model)


class StandardInput(PlainFile):
    """A file that kvctl cannot open by name."""

    def source(self) -> str:
        return "-"

    def stdin(self) -> Path:
        return self.path()


class EtcdSnapshot(FileImporter):
    """A snapshot in etcd's format. An etcd keyspace writes it, because the gate has no etcd."""

    def etcd(self, keyspace: str) -> closing[Client]:
        return closing(Client(f"{self.cluster.node.host}:{self.cluster.etcd_ports[keyspace]}"))

    def write(self, path: Path) -> None:
        self.model = generate(self.rng, KEYS, can_expire=False)
        puts = [{"request_put": {"key": key.encode(), "value": value.encode()}} for key, value, _ in rows(self.model)]
        with self.etcd(ETCD_KEYSPACES[0]) as store:
            store.await_ready()
            for at in range(0, len(puts), 128):
                store.call("Txn", success=puts[at : at + 128])
            path.write_bytes(b"".join(piece.blob for piece in store.send("Snapshot", request_of("Snapshot"))))


class EtcdMigration(EtcdSnapshot):
    """An import into an etcd keyspace, which is complete only if etcd clients can read it."""

    keyspace = ETCD_KEYSPACES[1]
    obeys_timeout = False

    def recreate_target(self) -> None:
        self.cluster.recreate(self.keyspace, "--etcd")

    def target(self) -> Contents:
        with self.etcd(self.keyspace) as store:
            try:
                kvs = store.call("Range", **ALL_KEYS).kvs
            except StatusError as error:
                return {"the etcd port": Entry(str(error))}
        return {kv.key.decode(): Entry(kv.value.decode()) for kv in kvs}


@dataclass
class PostgresTable(Importer):
    """A table that no mirror wrote."""

    postgres: Postgres

    def source(self) -> str:
        return self.postgres.url

    def server(self) -> Server:
        return self.postgres

    def change_source(self) -> None:
        self.model = generate(self.rng, KEYS)
        lines = "".join(f"{key},{value},{expires_ms or ''}\n" for key, value, expires_ms in rows(self.model))
        # DELETE, because TRUNCATE would wait for an import that is being held.
        self.postgres.sql(
            f"CREATE TABLE IF NOT EXISTS {self.keyspace} (key text, value text, expires_ms bigint);"
            f"BEGIN; DELETE FROM {self.keyspace}; COPY {self.keyspace} FROM STDIN CSV;\n{lines}\\.\nCOMMIT;"
        )


# Replaces the strings of a database. Each is followed by a key that has expired but is not deleted yet.
FILL_STRINGS = """
redis.call('FLUSHDB')
for at, row in ipairs(cjson.decode(ARGV[1])) do
    redis.call('SET', row[1], row[2])
    if row[3] ~= cjson.null then redis.call('PEXPIREAT', row[1], string.format('%d', row[3])) end
    if at % 4 == 0 then redis.call('SET', 'expired:' .. at, '', 'PX', 1) end
end
"""


@dataclass
class RedisDump(FileImporter):
    """The strings of an RDB file, of which some expired after its modification time."""

    redis: Redis

    def write(self, path: Path) -> None:
        self.model = generate(self.rng, KEYS)
        self.redis.client().eval(FILL_STRINGS, 0, json.dumps(rows(self.model)))
        self.redis.client().save()
        shutil.copy(self.redis.directory / "dump.rdb", path)


# Changes both databases, but not their numbers of keys: the cut-over compares those, and would notice a lost change.
CHANGE_DATABASES = """
local round = redis.call('INCR', 'round')
for number = 0, round == 1 and 1500 or 200 do
    redis.call('SET', 'key:' .. number, ARGV[1] .. number)
    if number % 50 == 0 then redis.call('PEXPIREAT', 'key:' .. number, string.format('%d', 4102444800000 + round)) end
end
redis.call('SELECT', 1)
for number = 0, round == 1 and 250 or 50 do
    redis.call('RPUSH', 'list:' .. number, ARGV[1], round)
    redis.call('LTRIM', 'list:' .. number, -10, -1)
    redis.call('HSET', 'hash:' .. number, round % 5, ARGV[1])
end
redis.call('DEL', 'key:' .. round - 1)
redis.call('SET', 'key:' .. round, ARGV[1])
"""


READ_COMMANDS = {"key": ["GET"], "round": ["GET"], "list": ["LRANGE", "0", "-1"], "hash": ["HGETALL"]}


def read_databases(client_of: Callable[[int], redis.Redis]) -> Contents:
    contents = {}
    for database in DATABASES:
        with client_of(database) as client:
            keys = sorted(set(client.scan_iter(count=5000)))
            pipeline = client.pipeline(transaction=False)
            for key in keys:
                name, *words = READ_COMMANDS[key.partition(":")[0]]
                pipeline.execute_command(name, key, *words)
                pipeline.pexpiretime(key)
            replies = pipeline.execute()
        for key, value, expires_ms in zip(keys, replies[::2], replies[1::2], strict=True):
            contents[f"{database}/{key}"] = Entry(json.dumps(value, sort_keys=True), expires_ms)
    return contents


@dataclass
class LiveRedis(Importer):
    """An import of a server into the Redis databases. Lists show a command that is applied twice."""

    redis: Redis

    obeys_timeout = False
    is_idempotent = False

    def source(self) -> str:
        return f"redis://{self.redis.relay.address}"

    def arguments(self) -> list[str]:
        return ["import", self.source(), *self.options]

    def stdin(self) -> Path:
        """The line that ends --follow."""
        path = self.cluster.directory / "enter"
        path.write_text("\n")
        return path

    def server(self) -> Server | None:
        return self.redis

    def change_source(self) -> None:
        """Writes as an application does, which gives up if a cut-over has paused the server."""
        with self.redis.client() as client:
            application = client.connection_pool.get_connection()
            application.send_command("EVAL", CHANGE_DATABASES, 0, self.rng.randbytes(4).hex())
            wait_for(
                lambda: application.can_read() or client.info()["blocked_clients"], "Redis to run or block a write"
            )
        self.model = read_databases(self.redis.client)

    def recreate_target(self) -> None:
        self.recreate_database(self.rng.choice(DATABASES))

    def empty_target(self) -> None:
        for database in DATABASES:
            self.recreate_database(database)

    def recreate_database(self, database: int) -> None:
        def is_created() -> bool:
            # A running import may create the database first, with one shard.
            with suppress(AssertionError):
                self.cluster.control("keyspace", "create", f"redis{database}", f"--shards={self.cluster.shards}")
            with suppress(redis.RedisError), self.cluster.redis(database) as client:
                return client.dbsize() is not None
            return False

        self.cluster.delete(f"redis{database}")
        wait_for(is_created, f"database {database}")

    def target(self) -> Contents:
        return read_databases(self.cluster.redis)

    def after_attempt(self, has_succeeded: bool) -> None:
        if has_succeeded:
            self.redis.client().client_unpause()


@dataclass
class TypedDump(FileImporter, LiveRedis):
    """An import of an RDB file into the Redis databases."""

    def server(self) -> None:
        return None

    def write(self, path: Path) -> None:
        LiveRedis.change_source(self)
        self.redis.client().save()
        shutil.copy(self.redis.directory / "dump.rdb", path)
