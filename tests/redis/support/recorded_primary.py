"""Records a real primary's replication stream under the workload of support/write_commands.py, and replays it.

    PYTHONPATH=tests/python:tests/redis python -m support.recorded_primary PROGRAM

writes recordings/PRODUCT-VERSION.json.xz for the redis-server or valkey-server PROGRAM.
"""

import json
import lzma
import socketserver
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from compare import contents, groups
from support.wire import Address, Connection, Reply, redis_server
from support.write_commands import Workload, info_field
from tiers import HANG_SECONDS

RECORDINGS = Path(__file__).parents[1] / "recordings"
# Maps every byte to one character.
ENCODING = "latin-1"
END_MARK = b"0123456789" * 4
# The first lines of INFO before and after a restart. They take precedence over those of a recording.
REPLICATION_ID = f"master_replid:{END_MARK.decode()}\r\n"
RESTARTED = f"master_replid:{'f' * 40}\r\nmaster_repl_offset:0\r\n"


@dataclass
class Recording:
    """One replication session."""

    # The reply to INFO at the end.
    info: str
    # The offset of the snapshot in the replication stream.
    offset: int
    snapshot: str
    stream: str
    # The keys of the server's databases 0 and 1 at the end.
    state: dict[str, object]


def as_json(value: object) -> object:
    if isinstance(value, Reply):
        return as_json(value.items) if value.items else value.text.decode(ENCODING)
    return [as_json(item) for item in value] if isinstance(value, list | tuple) else value


def state(server: Connection) -> dict[str, object]:
    """The type, value and expiry time of each key of the selected database, with a stream's groups or fields' times."""
    found: dict[str, object] = {}
    keys = contents(server)
    expiry_times = server.call_all([("PEXPIRETIME", key) for key, *_ in keys])
    for (key, kind, value, _), expiry_time in zip(keys, expiry_times, strict=True):
        # The bytes of a HyperLogLog include a cached count and depend on its encoding.
        content = server.call("PFCOUNT", key) if value.text.startswith(b"HYLL") else value
        stream = groups(server, key) if kind.text == b"stream" else []
        fields = field_expiry_times(server, key, value) if kind.text == b"hash" else []
        found[key.decode(ENCODING)] = as_json([kind, content, expiry_time, stream or fields])
    return found


def in_databases(server: Connection, read: Callable[[Connection], dict[str, object]], *more: int) -> dict[str, object]:
    """The states of database 0, which stays selected, and of more databases, whose keys are named as in a report."""
    found: dict[str, object] = {}
    for database in more:
        server.call("SELECT", database)
        found |= {f"{key} (database {database})": value for key, value in read(server).items()}
    server.call("SELECT", 0)
    return found | read(server)


def field_expiry_times(server: Connection, key: bytes, pairs: Reply) -> list[tuple[Reply, Reply]]:
    """The fields that expire, with their times. Redis 7.0 refuses the command, and has no such fields."""
    names = pairs.items[::2]
    times = server.call("HPEXPIRETIME", key, "FIELDS", len(names), *(name.text for name in names)).items
    return [(name, at) for name, at in zip(names, times, strict=False) if at.text != b"-1"]


def has_ending_fields(server: Connection, key: bytes) -> bool:
    """Valkey hides an expired field at once, but counts it until a background job replicates its deletion."""
    pairs = server.call("HGETALL", key)
    is_ending = any(int(at.text) < time.time() * 1000 + 2 for _, at in field_expiry_times(server, key, pairs))
    return is_ending or len(pairs.items) != 2 * int(server.call("HLEN", key).text)


def settled_state(server: Connection) -> dict[str, object]:
    """The state once the workload's keys with a TTL of a millisecond have expired, and reading has deleted them."""
    deadline = time.monotonic() + HANG_SECONDS
    while any(0 <= int(ttl.text) <= 1 for ttl in server.call_all([("PTTL", key) for key in key_names(server)])):
        assert time.monotonic() < deadline, "a key does not expire"
    for hash_key in server.call("SCAN", 0, "COUNT", 1 << 30, "TYPE", "hash").items[1].items:
        while has_ending_fields(server, hash_key.text):
            assert time.monotonic() < deadline, "the server does not delete its expired fields"
    while len(key_names(server)) != int(server.call("DBSIZE").text):
        assert time.monotonic() < deadline, "the server does not delete its expired keys"
    return state(server)


def key_names(server: Connection) -> list[bytes]:
    """SCAN, unlike KEYS, deletes the expired keys that it meets."""
    return [key.text for key in server.call("SCAN", 0, "COUNT", 1 << 30).items[1].items]


def record(program: str) -> None:
    product = Path(program).name.removesuffix("-server")
    with (
        redis_server("--repl-diskless-sync", "no", program=program) as source,
        redis_server(program=program) as other,
        closing(Connection(source)) as server,
        closing(Connection(source)) as replica,
    ):
        workload = Workload(server, product, 1, other[1])
        workload.run()
        replica.call("REPLCONF", "version", "9.0.0")
        replica.send(("PSYNC", "?", "-1"))
        lines = (line for line in replica.input if line.strip())
        offset = int(next(lines).split()[2])
        snapshot = replica.input.read(int(next(lines)[1:]))
        workload.run()
        keys = in_databases(server, settled_state, 1)
        info = server.call("INFO", "server", "replication", "keyspace").text.decode()
        kept = (f"{product}_version:", "redis_version:", "role:", "master_repl_offset:", "db")
        info = "".join(line for line in info.splitlines(keepends=True) if line.startswith(kept))
        stream = replica.input.read(int(info.split("master_repl_offset:")[1].split()[0]) - offset)
        recording = Recording(info, offset, snapshot.decode(ENCODING), stream.decode(ENCODING), keys)
        path = RECORDINGS / f"{product}-{info_field(server, 'server', f'{product}_version')}.json.xz"
        path.write_bytes(lzma.compress(json.dumps(asdict(recording)).encode()))


def load(name: str) -> Recording:
    return Recording(**json.loads(lzma.decompress((RECORDINGS / f"{name}.json.xz").read_bytes())))


@contextmanager
def replay(recording: Recording, restarts_at: bytes = b"") -> Iterator[Address]:
    """A primary that sends the recording to its replica. From the command `restarts_at` on, INFO has a new history."""
    is_valkey = "valkey_version:" in recording.info
    received = set[bytes]()

    class Handler(socketserver.StreamRequestHandler):
        def commands(self) -> Iterator[list[bytes]]:
            while count := self.rfile.readline():
                yield [self.rfile.read(int(self.rfile.readline()[1:]) + 2)[:-2] for _ in range(int(count[1:]))]

        def handle(self) -> None:
            stream, may_send = recording.stream.encode(ENCODING), not is_valkey
            with suppress(ConnectionError):
                for command in self.commands():
                    received.add(command[0])
                    match command:
                        case [b"INFO", *_]:
                            text = (RESTARTED if restarts_at in received else REPLICATION_ID) + recording.info
                            self.wfile.write(f"${len(text)}\r\n{text}\r\n".encode())
                        case [b"REPLCONF", b"version", version]:
                            may_send |= version.startswith(b"9.")
                            self.wfile.write(b"+OK\r\n" if is_valkey else b"-ERR Unrecognized REPLCONF option\r\n")
                        case [b"PSYNC", *_]:
                            self.wfile.write(b"+FULLRESYNC %b %d\r\n" % (END_MARK, recording.offset))
                            # Valkey 9 disconnects a replica whose version cannot read its data.
                            if not may_send:
                                return
                            snapshot = recording.snapshot.encode(ENCODING)
                            self.wfile.write(b"$EOF:%b\r\n%b%b" % (END_MARK, snapshot, END_MARK))
                        case [b"REPLCONF", b"ACK", _]:
                            self.wfile.write(stream)
                            stream = b""
                        case _:
                            self.wfile.write(b"+OK\r\n")

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        try:
            yield ("127.0.0.1", server.server_address[1])
        finally:
            server.shutdown()


if __name__ == "__main__":
    record(sys.argv[1])
