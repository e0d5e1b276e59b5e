"""The methods of kv.v1.KvService, called like a generated client does: through one node, without routes."""

import itertools
import os
from collections.abc import Callable

from google.protobuf import message_factory

from completeness.common import KEYS, PAGE_SIZE, Level, all_pages, check_count, check_keys, retried
from etcd_api import Client, Message, StatusError, compile_schema
from tiers import HANG_SECONDS

(SCHEMA,) = compile_schema(["kv/v1/kv.proto"])
METHODS = SCHEMA.services_by_name["KvService"].methods_by_name
CONSISTENCIES = set(SCHEMA.enum_types_by_name["Consistency"].values_by_name) - {"CONSISTENCY_UNSPECIFIED"}
TIMEOUT_MS = 1000 * min(HANG_SECONDS, 60)


class Keyspace:
    """Calls methods on one keyspace."""

    def __init__(self, client: Client, name: str, *, is_ordered: bool) -> None:
        """Sends nothing."""
        self.client, self.name, self.is_ordered = client, name, is_ordered
        self.header: dict[str, object] = {"keyspace": name, "timeout_ms": TIMEOUT_MS}
        self.client_id, self.sequence = os.urandom(16), 0

    def send(self, method: str, **fields: object) -> list[Message]:
        request = message_factory.GetMessageClass(METHODS[method].input_type)(**fields).SerializeToString()
        responses = self.client.send_bytes(f"/kv.v1.KvService/{method}", request)
        return [message_factory.GetMessageClass(METHODS[method].output_type).FromString(one) for one in responses]

    def read(self, method: str, **fields: object) -> Message:
        return retried(lambda: self.send(method, header=self.header, **fields)[0])

    def write(self, method: str, **fields: object) -> Message:
        """Applies the write once. A retry keeps its sequence, unless the write was aborted."""

        def attempt() -> Message:
            session = {"client_id": self.client_id, "sequence": self.sequence, "lowest_unfinished": self.sequence}
            try:
                return self.send(method, header={**self.header, "session": session}, **fields)[0]
            except StatusError as error:
                self.sequence += error.code == "ABORTED"
                raise

        self.sequence += 1
        return retried(attempt)

    def fill(self) -> None:
        puts = [{"put": {"key": key.encode(), "value": key.encode()}} for key in KEYS]
        assert self.write("BatchWrite", operations=puts).succeeded

    def check_empty(self) -> None:
        check_keys(self.scan(), [])

    def scan(self, **fields: object) -> list[str]:
        def read_page(cursor: bytes) -> tuple[list[str], bytes]:
            page = self.read("Scan", page_size=PAGE_SIZE, cursor=cursor, **fields)
            return keys_of(page), page.cursor

        return all_pages(read_page, b"")


def keys_of(response: Message) -> list[str]:
    return [entry.key.decode() for entry in response.entries]


def scan(space: Keyspace, level: Level) -> None:
    check_keys(space.scan(read=level.options))


def scan_with_filters(space: Keyspace, level: Level) -> None:
    found = space.scan(read=level.options, prefix=b"key", pattern=b"*7", keys_only=True, reverse=space.is_ordered)
    check_keys(found, [key for key in KEYS if key.endswith("7")])


def count(space: Keyspace, level: Level) -> None:
    def read_page(cursor: bytes) -> tuple[list[int], bytes]:
        page = space.read("Scan", page_size=PAGE_SIZE, cursor=cursor, count_only=True, read=level.options)
        return [page.count], page.cursor

    check_count(sum(all_pages(read_page, b"")))


def scan_stream(space: Keyspace, level: Level) -> None:
    request = {"header": space.header, "page_size": PAGE_SIZE, "read": level.options}
    responses = retried(lambda: space.send("ScanStream", scan=request))
    check_keys([key for response in responses for key in keys_of(response.page)])


def pipelined_scan(space: Keyspace, level: Level) -> None:
    def read_page(cursor: bytes) -> tuple[list[str], bytes]:
        request = {"header": space.header, "page_size": PAGE_SIZE, "cursor": cursor, "read": level.options}
        responses = space.send("Pipeline", calls=[{"id": 1, "scan": request}])
        (reply,) = [reply for response in responses for reply in response.replies]
        assert reply.HasField("scan"), reply
        return keys_of(reply.scan), reply.scan.cursor

    check_keys(all_pages(lambda cursor: retried(lambda: read_page(cursor)), b""))


def batch_get(space: Keyspace, level: Level) -> None:
    """Only one key is certain to stay in one shard."""
    for key in KEYS[::PAGE_SIZE]:
        check_keys(keys_of(space.read("BatchGet", keys=[key.encode()], read=level.options)), [key])


def list_routes(space: Keyspace, _: Level) -> None:
    shards = space.read("ListRoutes").shards
    assert all(left.end == right.start for left, right in itertools.pairwise(shards)), shards
    # The encoded keys of a keyspace have one prefix.
    assert len(shards[0].start) == 4 and len(shards[-1].end) in (0, 4), shards


def delete_range(space: Keyspace) -> None:
    def delete_all(*, dry_run: bool) -> int:
        def step(cursor: bytes) -> tuple[list[int], bytes]:
            response = space.write("DeleteRange", prefix=b"key", cursor=cursor, dry_run=dry_run)
            return [response.deleted], response.cursor

        return sum(all_pages(step, b""))

    check_count(delete_all(dry_run=True))
    check_count(delete_all(dry_run=False))


def batch_delete(method: str) -> Callable[[Keyspace], None]:
    """The count is not checked: a retry after a split or merge does not know it."""

    def delete(space: Keyspace) -> None:
        operations = [{"delete": {"key": key.encode()}} for key in KEYS]
        assert space.write(method, conditions=[{"key": b"absent", "exists": False}], operations=operations).succeeded

    return delete


READS: dict[str, list[Callable[[Keyspace, Level], None]]] = {
    "Scan": [scan, scan_with_filters, count],
    "ScanStream": [scan_stream],
    "Pipeline": [pipelined_scan],
    "BatchGet": [batch_get],
    "ListRoutes": [list_routes],
}
DELETIONS: dict[str, Callable[[Keyspace], None]] = {
    "DeleteRange": delete_range,
    "BatchWrite": batch_delete("BatchWrite"),
    "Transact": batch_delete("Transact"),
}
# They use one key, or none. TakeSnapshot supplies a level of the reads, and the storms check watches.
OTHERS = {"Get", "Put", "Delete", "Increment", "CompareAndSet", "TakeSnapshot", "ReleaseSnapshot", "Watch"}
