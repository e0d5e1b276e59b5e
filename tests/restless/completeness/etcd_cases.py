"""The methods of the etcd API."""

from collections.abc import Callable

from completeness.common import KEYS, PAGE_SIZE, all_pages, check_count, check_keys, retried
from etcd_api import Client, Message, request_of

# The keys that stay, and the keys that the deletions use.
KEPT = {"key": b"key", "range_end": b"kez"}
SCRATCH = {"key": b"tmp/", "range_end": b"tmp0"}
# etcd's limit for a transaction.
OPERATIONS_MAX = 128


def fill(client: Client, prefix: str = "", lease: int = 0) -> int:
    """Returns the revision that has all keys."""
    puts = [{"request_put": {"key": f"{prefix}{key}".encode(), "lease": lease}} for key in KEYS]
    starts = range(0, len(puts), OPERATIONS_MAX)
    return int([client.call("Txn", success=puts[at : at + OPERATIONS_MAX]) for at in starts][-1].header.revision)


def levels(revision: int) -> list[dict[str, object]]:
    return [{}, {"serializable": True}, {"revision": revision}, {"revision": revision, "serializable": True}]


def read(client: Client, method: str, **fields: object) -> list[Message]:
    return retried(lambda: client.send(method, request_of(method, **fields)))


def keys_of(response: Message) -> list[str]:
    return [entry.key.decode() for entry in response.kvs]


def range_in_pages(client: Client, level: dict[str, object]) -> None:
    def read_page(after: bytes) -> tuple[list[str], bytes]:
        (page,) = read(client, "Range", **{**KEPT, "key": after or KEPT["key"]}, limit=PAGE_SIZE, **level)
        return keys_of(page), page.kvs[-1].key + b"\0" if page.more else b""

    check_keys(all_pages(read_page, b""))
    check_count(read(client, "Range", **KEPT, count_only=True, **level)[0].count)


def range_stream(client: Client, level: dict[str, object]) -> None:
    check_keys([key for part in read(client, "RangeStream", **KEPT, **level) for key in keys_of(part.range_response)])


def range_in_txn(client: Client, level: dict[str, object]) -> None:
    (response,) = read(client, "Txn", success=[{"request_range": {**KEPT, **level}}])
    check_keys(keys_of(response.responses[0].response_range))


def delete_range(client: Client, _: int) -> None:
    check_count(client.call("DeleteRange", **SCRATCH).deleted)


def delete_in_txn(client: Client, _: int) -> None:
    response = client.call("Txn", success=[{"request_delete_range": SCRATCH}])
    check_count(response.responses[0].response_delete_range.deleted)


def list_attached_keys(client: Client, lease: int) -> None:
    (response,) = read(client, "LeaseTimeToLive", ID=lease, keys=True)
    check_keys([key.decode().removeprefix("tmp/") for key in response.keys])


def list_leases(client: Client, lease: int) -> None:
    assert lease in [one.ID for one in read(client, "LeaseLeases")[0].leases]


def revoke(client: Client, lease: int) -> None:
    client.call("LeaseRevoke", ID=lease)


def check_deletion(client: Client, delete: Callable[[Client, int], None]) -> None:
    lease = client.call("LeaseGrant", TTL=3600).ID
    fill(client, "tmp/", lease)
    for check in LEASE_READS.values():
        check(client, lease)
    delete(client, lease)
    check_count(read(client, "Range", **SCRATCH, count_only=True)[0].count, 0)


READS = {"Range": range_in_pages, "RangeStream": range_stream, "Txn": range_in_txn}
LEASE_READS = {"LeaseTimeToLive": list_attached_keys, "LeaseLeases": list_leases}
DELETIONS = {"DeleteRange": delete_range, "Txn": delete_in_txn, "LeaseRevoke": revoke}
# They use one key, or none. The etcd comparison checks watches, compactions and the order of locks.
OTHERS = {"Put", "Compact", "Watch", "LeaseGrant", "LeaseKeepAlive", "MemberList", "Alarm", "Status", "Defragment"}
OTHERS |= {"Snapshot", "Authenticate", "AuthStatus", "Lock", "Unlock", "Campaign", "Proclaim", "Leader", "Observe"}
OTHERS |= {"Resign"}
