"""Executes the driver commands of kv-client/spec through the public API of either client.

The ops are coroutines for both. With the blocking client they never suspend, and each runs in a thread of its own.
"""

import inspect
import math
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any, Protocol, cast

import kv_client as kv

Json = dict[str, Any]
Keys = kv.Keyspace | kv.AsyncKeyspace

COUNT_OPTIONS = ("prefix", "start", "end", "pattern", "user_keys_only", "read", "timeout_ms")
SCAN_OPTIONS = (*COUNT_OPTIONS, "limit", "keys_only", "reverse")


class CallerError(Exception):
    """What a transaction's function fails with when it is told to."""


class Running(Protocol):
    """A transaction whose function waits until it is told to end."""

    @property
    def run(self) -> kv.Transaction | kv.AsyncTransaction: ...

    def end(self, fail: bool) -> None: ...

    async def state(self) -> Json:
        """Waits until the function is called, or the transaction has ended."""


async def got[T](result: Awaitable[T] | T) -> T:
    return cast("T", await result if inspect.isawaitable(result) else result)


async def all_of(entries: Iterator[kv.Entry] | AsyncIterator[kv.Entry]) -> list[kv.Entry]:
    return list(entries) if isinstance(entries, Iterator) else [found async for found in entries]


def raw(text: str) -> bytes:
    return text.encode("latin-1")


def entry(found: kv.Entry | None) -> Json | None:
    if found is None:
        return None
    return {"key": found.key.decode("latin-1"), "value": found.value.decode("latin-1"), "version": str(found.version)}


def event(told: kv.Event) -> Json:
    key, value = told.key.decode("latin-1"), None if told.value is None else told.value.decode("latin-1")
    return {"key": key, "value": value, "version": str(told.version), "previous": entry(told.previous)}


def leader(found: kv.Leader | None) -> Json:
    return {"leader": found and {"value": found.value, "token": str(found.token)}}


def keyspace(info: kv.KeyspaceInfo) -> Json:
    settings = {"shards": info.shards, "replicas": info.replicas, "retention_ms": info.retention * 1000}
    return {"name": info.name, "kind": info.kind, **settings}


def written(result: kv.Written) -> Json:
    if result:
        return {"applied": True, "version": str(result.version)}
    return {"applied": False, "failed_condition": result.failed_condition, "current": entry(result.current)}


def options(request: Json, *names: str) -> Json:
    """Those of these fields that are there, as the client takes them."""
    found: Json = {}
    for name in names:
        if (value := request.get(name)) is None:
            continue
        if name.endswith("_ms"):
            found[name.removesuffix("_ms")] = value / 1000
        else:
            found[name] = CONVERTED[name](value) if name in CONVERTED else value
    return found


def read(told: Json) -> kv.Read:
    if told["mode"] == "stale":
        return kv.Stale(told.get("max_ms", 0) / 1000 or None)
    return kv.Snapshot(int(told["at"])) if told["mode"] == "snapshot" else cast("kv.Read", told["mode"])


CONVERTED: dict[str, Callable[[Any], object]] = {
    **dict.fromkeys(("key", "value", "prefix", "start", "end", "pattern"), raw),
    **dict.fromkeys(("version", "after_version", "delta", "min", "max"), int),
    "read": read,
    "split_keys": lambda keys: list(map(raw, keys)),
    "after": bytes.fromhex,
    "mode": lambda mode: kv.Among(int(mode.removeprefix("among:"))) if mode.startswith("among:") else mode,
}


def condition(told: Json) -> kv.Condition:
    return kv.Condition(**options(told, "key", "value", "version", "exists"))


def operation(fields: Json) -> kv.Operation:
    if fields.get("delta") is not None:
        return kv.Add(**options(fields, "key", "delta", "min", "max", "ttl_ms"))
    if fields.get("value") is None:
        return kv.Delete(raw(fields["key"]))
    return kv.Put(**options(fields, "key", "value", "ttl_ms"))


class Driver:
    """What was made, by the names that the caller gave it, and a method for each op."""

    def __init__(self, kind: type[kv.Client | kv.AsyncClient], begin: Callable[[Any, Json], Running]) -> None:
        self.clients: dict[str, kv.Client | kv.AsyncClient] = {}
        self._kind = kind
        self._begin = begin
        self._transactions: dict[str, Running] = {}
        self._watches: dict[str, kv.Watch | kv.AsyncWatch] = {}
        self._observers: dict[str, kv.LeaderWatch | kv.AsyncLeaderWatch] = {}
        self._consumers: dict[str, kv.Consumer | kv.AsyncConsumer] = {}
        self._deliveries: dict[str, kv.Delivery | kv.AsyncDelivery] = {}
        self._leases: dict[str, kv.Lease | kv.AsyncLease] = {}
        self._locks: dict[str, kv.Lock | kv.AsyncLock] = {}

    async def answer(self, request: Json) -> Json:
        op = "within" if request.get("txn") and request["op"] != "begin" else request["op"]
        try:
            return {"id": request["id"], "ok": await getattr(self, op)(request) or {}}
        except kv.KvError as error:
            told = {"reason": error.reason, "outcome": error.outcome.value, "message": str(error)}
        except Exception as error:
            told = {"reason": "BROKEN", "outcome": "UNKNOWN", "message": repr(error)}
        return {"id": request["id"], "error": told}

    def _keys(self, request: Json) -> Keys:
        return self.clients[request["client"]].keyspace(request.get("keyspace") or "default")

    async def connect(self, request: Json) -> Json:
        times = ("timeout_ms", "connect_timeout_ms", "attempt_timeout_ms")
        given = options(request, *times, "compression", "cluster_id", "token_file", "user", "password")
        shows = {"certificate": request.get("certificate"), "key": request.get("private_key")}
        tls = kv.Tls(request["ca"], **shows) if request.get("ca") else None
        client = self._kind(request["endpoints"], tls=tls, token=request.get("bearer"), **given)
        self.clients[request["client"]] = client
        await got(client.connect())
        return {"cluster_id": client.cluster_id}

    async def close(self, request: Json) -> None:
        await got(self.clients[request["client"]].close())

    async def create_keyspace(self, request: Json) -> None:
        settings = ("kind", "shards", "split_keys", "replicas", "retention_ms", "without_fast_failover")
        given = options(request, "name", *settings, "if_not_exists", "timeout_ms")
        created: object = self.clients[request["client"]].create_keyspace(**given)
        await got(created)

    async def keyspaces(self, request: Json) -> Json:
        listed = await got(self.clients[request["client"]].keyspaces(**options(request, "timeout_ms")))
        return {"keyspaces": list(map(keyspace, listed))}

    async def delete_keyspace(self, request: Json) -> Json:
        given = options(request, "name", "timeout_ms")
        return {"existed": await got(self.clients[request["client"]].delete_keyspace(**given))}

    async def get(self, request: Json) -> Json:
        return {"entry": entry(await got(self._keys(request).get(**options(request, "key", "read", "timeout_ms"))))}

    async def get_many(self, request: Json) -> Json:
        keys, given = map(raw, request["keys"]), options(request, "read", "timeout_ms")
        return {"entries": list(map(entry, await got(self._keys(request).get_many(keys, **given))))}

    async def scan(self, request: Json) -> Json:
        given = options(request, *SCAN_OPTIONS, "page_size")
        return {"entries": list(map(entry, await all_of(self._keys(request).scan(**given))))}

    async def scan_page(self, request: Json) -> Json:
        page = await got(self._keys(request).scan_page(**options(request, *SCAN_OPTIONS, "cursor")))
        return {"entries": list(map(entry, page.entries)), "cursor": page.cursor}

    async def count(self, request: Json) -> Json:
        given = options(request, *COUNT_OPTIONS)
        return {"count": await got(self._keys(request).count(**given))}

    async def delete_range(self, request: Json) -> Json:
        keys = self._keys(request)
        given = options(request, "dry_run", "timeout_ms")
        prefix, start, end = (raw(request.get(bound) or "") for bound in ("prefix", "start", "end"))
        if request.get("all"):
            result = await got(keys.delete_all(**given))
        elif prefix:
            result = await got(keys.delete_prefix(prefix, **given))
        else:
            result = await got(keys.delete_range(start, end, **given))
        return {"deleted": result.deleted, "atomic": result.atomic, "version": str(result.version)}

    async def increment(self, request: Json) -> Json:
        result = await got(self._keys(request).increment(**options(request, "key", "delta", "ttl_ms", "timeout_ms")))
        return {"value": str(result.value), "version": str(result.version)}

    async def put(self, request: Json) -> Json:
        lease = self._leases[request["lease"]] if request.get("lease") else None
        given = options(request, "key", "value", "ttl_ms", "timeout_ms")
        return {"version": str(await got(self._keys(request).put(lease=lease, **given)))}

    async def delete(self, request: Json) -> Json:
        deleted = await got(self._keys(request).delete(**options(request, "key", "timeout_ms")))
        return {"version": str(deleted.version), "deleted": deleted.deleted}

    async def compare_and_set(self, request: Json) -> Json:
        given = {"value": None} | options(request, "value", "ttl_ms", "timeout_ms")
        answer = written(await got(self._keys(request).compare_and_set(condition(request["condition"]), **given)))
        answer.pop("failed_condition", None)
        return answer

    async def batch(self, request: Json) -> Json:
        when = list(map(condition, request.get("conditions", ())))
        if request.get("guard"):
            when.append(self._locks[request["guard"]].guard)
        operations, given = map(operation, request.get("operations", ())), options(request, "timeout_ms")
        try:
            result = await got(self._keys(request).batch(operations, when=when, **given))
        except kv.OutOfBoundsError as error:
            fields = {"key": error.key.decode("latin-1"), "operation": error.operation, "current": str(error.current)}
            return {"applied": False, "message": str(error), **fields}
        return written(result) | ({"values": list(map(str, result.values))} if result else {})

    async def expire(self, request: Json) -> Json:
        given: Json = {"ttl": None} | options(request, "key", "ttl_ms", "timeout_ms")
        return {"exists": await got(self._keys(request).expire(**given))}

    async def time_to_live(self, request: Json) -> Json:
        left = await got(self._keys(request).time_to_live(**options(request, "key", "read", "timeout_ms")))
        return {"exists": left is not None, "ttl_ms": None if left is None or left == math.inf else round(left * 1000)}

    async def snapshot(self, request: Json) -> Json:
        return {"at": str((await got(self._keys(request).snapshot(**options(request, "keep_ms", "timeout_ms")))).at)}

    async def begin(self, request: Json) -> Json:
        running = self._transactions[request["txn"]] = self._begin(self._keys(request), options(request, "timeout_ms"))
        return await running.state()

    async def within(self, request: Json) -> Json:
        running = self._transactions[request["txn"]]
        match request["op"]:
            case "get":
                return {"entry": entry(await got(running.run.get(raw(request["key"]))))}
            case "scan":
                found = await got(running.run.scan(**options(request, "prefix", "start", "end", "limit", "reverse")))
                return {"entries": list(map(entry, found))}
            case "put":
                lease = self._leases[request["lease"]] if request.get("lease") else None
                running.run.put(lease=lease, **options(request, "key", "value", "ttl_ms", "keep_ttl"))
            case "add":
                running.run.add(**options(request, "key", "delta", "min", "max", "ttl_ms"))
            case "require":
                running.run.require(self._required(request))
            case "delete":
                running.run.delete(raw(request["key"]))
            case _:
                running.end(bool(request.get("fail")))
                state = await running.state()
                if state["state"] != "running":
                    del self._transactions[request["txn"]]
                return state
        return {}

    def _required(self, request: Json) -> kv.Condition:
        if request.get("guard"):
            return self._locks[request["guard"]].guard
        return self._leases[request["lease"]].guard if request.get("lease") else condition(request["condition"])

    async def watch(self, request: Json) -> Json:
        given = options(
            request, "key", "prefix", "start", "end", "keys_only", "previous", "after", "after_version", "timeout_ms"
        )
        watch = self._watches[request["watch"]] = cast(
            "kv.Watch | kv.AsyncWatch", await got(self._keys(request).watch(**given))
        )
        return {"position": watch.position.hex()}

    async def next(self, request: Json) -> Json:
        watch = self._watches[request["watch"]]
        events = next(watch, None) if isinstance(watch, kv.Watch) else await anext(watch, None)
        return {"events": events and list(map(event, events)), "position": watch.position.hex()}

    async def stop(self, request: Json) -> None:
        (self._observers.get(request["watch"]) or self._watches[request["watch"]]).close()

    async def lease(self, request: Json) -> Json:
        lease = cast("kv.Lease | kv.AsyncLease", await got(self._keys(request).lease(request["ttl_ms"] / 1000)))
        self._leases[request["lease"]] = lease
        return {"lease_id": f"{lease.id:016x}"}

    async def revoke(self, request: Json) -> None:
        await got(self._leases[request["lease"]].revoke())

    async def lock(self, request: Json) -> Json:
        given = options(request, "name", "mode", "owner", "ttl_ms", "wait_ms")
        try:
            lock = cast("kv.Lock | kv.AsyncLock", await got(self._keys(request).lock(**given)))
        except kv.LockBusyError:
            return {"token": None}
        self._locks[request["lock"]] = lock
        return {"token": str(lock.token)}

    async def release(self, request: Json) -> None:
        await got(self._locks[request["lock"]].release())

    async def claims(self, request: Json) -> Json:
        def claim(told: kv.Claim) -> Json:
            mode = f"among:{told.mode.most}" if isinstance(told.mode, kv.Among) else told.mode
            return {"owner": told.owner, "mode": mode, "token": str(told.token), "holds": told.holds}

        found = await got(self._keys(request).claims(**options(request, "name", "timeout_ms")))
        return {"claims": list(map(claim, found))}

    async def lost(self, request: Json) -> None:
        kept = self._locks[request["lock"]] if request.get("lock") else self._leases[request["lease"]]
        await got(kept.wait_lost())

    async def campaign(self, request: Json) -> Json:
        campaign = (
            self._keys(request).election(request["name"]).campaign(request["value"], **options(request, "ttl_ms"))
        )
        lock = self._locks[request["lock"]] = cast("kv.Lock | kv.AsyncLock", await got(campaign))
        return {"token": str(lock.token)}

    async def leader(self, request: Json) -> Json:
        return leader(await got(self._keys(request).election(request["name"]).leader(**options(request, "timeout_ms"))))

    async def observe(self, request: Json) -> None:
        self._observers[request["watch"]] = self._keys(request).election(request["name"]).observe()

    async def next_leader(self, request: Json) -> Json:
        observer = self._observers[request["watch"]]
        return leader(next(observer, None) if isinstance(observer, kv.LeaderWatch) else await anext(observer, None))

    async def consume(self, request: Json) -> None:
        joining = self._keys(request).consumer(**options(request, "name", "prefix", "partitions", "ttl_ms"))
        self._consumers[request["consumer"]] = cast("kv.Consumer | kv.AsyncConsumer", await got(joining))

    async def receive(self, request: Json) -> Json:
        name = request["consumer"]
        if previous := self._deliveries.pop(name, None):
            previous.release()
        delivery = cast("kv.Delivery | kv.AsyncDelivery | None", await got(self._consumers[name].receive()))
        if delivery is None:
            return {"events": None}
        self._deliveries[name] = delivery
        return {"events": list(map(event, delivery.events)), "attempt": delivery.attempt}

    async def acknowledge(self, request: Json) -> None:
        await got(self._deliveries.pop(request["consumer"]).acknowledge())

    async def leave(self, request: Json) -> None:
        await got(self._consumers[request["consumer"]].leave())

    async def threads(self, _request: Json) -> Json:
        return {"threads": threading.active_count()}

    async def version(self, _request: Json) -> Json:
        return {"version": kv.VERSION}
