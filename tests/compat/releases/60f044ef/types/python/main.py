"""Reads and assigns the public types that 0.1.1 (60f044ef) added or changed. It is type-checked, and never run."""

from collections.abc import Iterable
from typing import Protocol

from kv_client import (
    Add, AsyncClient, AsyncDelivery, AsyncKeyspace, Client, Condition, Data, Delete, Delivery, Entry, Keyspace,
    KeyspaceKind, KvError, Operation, OutOfBoundsError, Put, Seconds, Snapshot, Written,
)


class HasId(Protocol):
    @property
    def id(self) -> int: ...


def read_add(today: Add) -> tuple[Data, int, int | None, int | None, Seconds | None, HasId | int | None]:
    return (today.key, today.delta, today.min, today.max, today.ttl, today.lease)


def make_add(
    key: Data, delta: int, min: int | None, max: int | None, ttl: Seconds | None, lease: HasId | int | None,
) -> Add:
    Add(key, delta)
    return Add(key, delta, min=min, max=max, ttl=ttl, lease=lease)


class ReleasedAsyncClient(Protocol):
    async def create_keyspace(
        self, name: str, *, kind: KeyspaceKind = ..., shards: int | None = ..., split_keys: Iterable[Data] = ...,
        replicas: int | None = ..., retention: Seconds = ..., without_fast_failover: bool = ...,
        if_not_exists: bool = ..., timeout: Seconds | None = ...,
    ) -> AsyncKeyspace: ...


def call_async_client(today: AsyncClient) -> ReleasedAsyncClient:
    return today


class ReleasedAsyncDelivery(Protocol):
    async def acknowledge(
        self, operations: Iterable[Operation] = ..., *, when: Iterable[Condition] = ..., timeout: Seconds | None = ...,
    ) -> Written: ...


def call_async_delivery(today: AsyncDelivery) -> ReleasedAsyncDelivery:
    return today


class ReleasedAsyncKeyspace(Protocol):
    async def batch(
        self, operations: Iterable[Operation], *, when: Iterable[Condition] = ..., timeout: Seconds | None = ...,
    ) -> Written: ...
    async def release_snapshot(self, snapshot: Snapshot, *, timeout: Seconds | None = ...) -> None: ...


def call_async_keyspace(today: AsyncKeyspace) -> ReleasedAsyncKeyspace:
    return today


class ReleasedClient(Protocol):
    def create_keyspace(
        self, name: str, *, kind: KeyspaceKind = ..., shards: int | None = ..., split_keys: Iterable[Data] = ...,
        replicas: int | None = ..., retention: Seconds = ..., without_fast_failover: bool = ...,
        if_not_exists: bool = ..., timeout: Seconds | None = ...,
    ) -> Keyspace: ...


def call_client(today: Client) -> ReleasedClient:
    return today


class ReleasedDelivery(Protocol):
    def acknowledge(
        self, operations: Iterable[Operation] = ..., *, when: Iterable[Condition] = ..., timeout: Seconds | None = ...,
    ) -> Written: ...


def call_delivery(today: Delivery) -> ReleasedDelivery:
    return today


class ReleasedKeyspace(Protocol):
    def batch(
        self, operations: Iterable[Operation], *, when: Iterable[Condition] = ..., timeout: Seconds | None = ...,
    ) -> Written: ...
    def release_snapshot(self, snapshot: Snapshot, *, timeout: Seconds | None = ...) -> None: ...


def call_keyspace(today: Keyspace) -> ReleasedKeyspace:
    return today


def read_operation(today: Operation) -> Put | Delete | Add:
    return today


def assign_operation(released: Put | Delete | Add) -> Operation:
    return released


def read_out_of_bounds_error(today: OutOfBoundsError) -> tuple[str, bytes, int, int]:
    return (today.reason, today.key, today.operation, today.current)


def catch_out_of_bounds_error(today: OutOfBoundsError) -> KvError:
    return today


def read_snapshot(today: Snapshot) -> tuple[int, int]:
    return (today.at, today.pin_id)


def make_snapshot(at: int, pin_id: int) -> Snapshot:
    Snapshot(at)
    return Snapshot(at, pin_id=pin_id)


def read_written(today: Written) -> tuple[bool, int, int | None, Entry | None, tuple[int, ...]]:
    return (today.applied, today.version, today.failed_condition, today.current, today.values)


def make_written(
    applied: bool, version: int, failed_condition: int | None, current: Entry | None, values: tuple[int, ...],
) -> Written:
    Written(applied)
    return Written(applied, version, failed_condition, current, values)
