"""Reads and assigns the public types of e55afe38. It is type-checked, and never run."""

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractAsyncContextManager
from datetime import timedelta
from os import PathLike
from typing import Literal, Protocol, TypeVar

from kv_client import (
    AlreadyExistsError, Among, AsyncClient, AsyncConsumer, AsyncDelivery, AsyncElection, AsyncKeyspace,
    AsyncLeaderWatch, AsyncLease, AsyncLock, AsyncTransaction, AsyncWatch, Claim, Client, ClosedError, Condition,
    Consumer, ConsumerListing, ConsumerPartition, ConsumerState, Data, DeadlineExceededError, Delete, Deleted, Delivery,
    Election, Entry, Event, Hook, Incremented, InvalidRequestError, Keyspace, KeyspaceInfo, KeyspaceKind,
    KeyspaceNotFoundError, KvError, Leader, LeaderWatch, Lease, Lock, LockBusyError, LockMode, Outcome,
    PartialDeleteError, PermissionDeniedError, PositionCollectedError, Put, RangeDeleted, Read, RequestInfo, Seconds,
    Snapshot, Stale, Tls, Transaction, UnauthenticatedError, UnreachableError, VERSION, Watch, Written, __version__,
)

T = TypeVar("T")
TokenProvider = Callable[[], str | Awaitable[str]]
T_co = TypeVar("T_co", covariant=True)


class Opening(Awaitable[T_co], AbstractAsyncContextManager[T_co], Protocol):
    """The client does not export this type."""


class HasId(Protocol):
    @property
    def id(self) -> int: ...


def read_already_exists_error(today: AlreadyExistsError) -> tuple[str]:
    return (today.reason,)


def catch_already_exists_error(today: AlreadyExistsError) -> KvError:
    return today


def read_among(today: Among) -> tuple[int]:
    return (today.most,)


def make_among(most: int) -> Among:
    return Among(most)


def read_async_client(today: AsyncClient) -> tuple[str | None]:
    return (today.cluster_id,)


class ReleasedAsyncClientConstructor(Protocol):
    def __call__(
        self, endpoints: str | Iterable[str], *, keyspace: str = ..., timeout: Seconds = ...,
        attempt_timeout: Seconds = ..., connect_timeout: Seconds = ..., compression: bool = ...,
        cluster_id: str | None = ..., tls: Tls | None = ..., token: str | None = ...,
        token_file: str | os.PathLike[str] | None = ..., token_provider: TokenProvider | None = ...,
        user: str | None = ..., password: str | None = ..., hooks: Iterable[Hook] = ...,
    ) -> AsyncClient: ...


async_client_constructor: ReleasedAsyncClientConstructor = AsyncClient


def async_client_as_keyspace(today: AsyncClient) -> AsyncKeyspace:
    return today


class ReleasedAsyncClient(Protocol):
    def keyspace(self, name: str) -> AsyncKeyspace: ...
    async def create_keyspace(
        self, name: str, *, kind: KeyspaceKind = ..., shards: int | None = ..., split_keys: Iterable[Data] = ...,
        replicas: int | None = ..., retention: Seconds = ..., if_not_exists: bool = ..., timeout: Seconds | None = ...,
    ) -> AsyncKeyspace: ...
    async def keyspaces(self, *, timeout: Seconds | None = ...) -> list[KeyspaceInfo]: ...
    async def delete_keyspace(self, name: str, *, timeout: Seconds | None = ...) -> bool: ...
    async def connect(self) -> None: ...
    async def close(self) -> None: ...
    async def __aenter__(self) -> AsyncClient: ...


def call_async_client(today: AsyncClient) -> ReleasedAsyncClient:
    return today


class ReleasedAsyncConsumer(Protocol):
    async def receive(self, timeout: Seconds | None = ...) -> AsyncDelivery | None: ...
    async def leave(self) -> None: ...
    def __aiter__(self) -> AsyncIterator[AsyncDelivery]: ...
    async def __aenter__(self) -> AsyncConsumer: ...


def call_async_consumer(today: AsyncConsumer) -> ReleasedAsyncConsumer:
    return today


def read_async_delivery(today: AsyncDelivery) -> tuple[list[Event], int, bool]:
    return (today.events, today.partition, today.is_held)


class ReleasedAsyncDelivery(Protocol):
    def release(self) -> None: ...
    async def acknowledge(
        self, operations: Iterable[Put | Delete] = ..., *, when: Iterable[Condition] = ...,
        timeout: Seconds | None = ...,
    ) -> Written: ...
    async def transaction(
        self, function: Callable[[AsyncTransaction], Awaitable[T]], *, timeout: Seconds | None = ...,
    ) -> T: ...
    async def __aenter__(self) -> AsyncDelivery: ...


def call_async_delivery(today: AsyncDelivery) -> ReleasedAsyncDelivery:
    return today


class ReleasedAsyncElection(Protocol):
    def campaign(self, value: str, *, ttl: Seconds = ..., wait: Seconds | None = ...) -> Opening[AsyncLock]: ...
    async def leader(self, *, timeout: Seconds | None = ...) -> Leader | None: ...
    def observe(self) -> AsyncLeaderWatch: ...


def call_async_election(today: AsyncElection) -> ReleasedAsyncElection:
    return today


class ReleasedAsyncKeyspace(Protocol):
    async def get(self, key: Data, *, read: Read = ..., timeout: Seconds | None = ...) -> Entry | None: ...
    async def get_many(
        self, keys: Iterable[Data], *, read: Read = ..., timeout: Seconds | None = ...,
    ) -> list[Entry | None]: ...
    def scan(
        self, prefix: Data = ..., *, start: Data = ..., end: Data = ..., pattern: Data = ..., limit: int | None = ...,
        page_size: int = ..., keys_only: bool = ..., reverse: bool = ..., read: Read = ...,
        timeout: Seconds | None = ...,
    ) -> AsyncIterator[Entry]: ...
    async def count(
        self, prefix: Data = ..., *, start: Data = ..., end: Data = ..., pattern: Data = ..., read: Read = ...,
        timeout: Seconds | None = ...,
    ) -> int: ...
    async def put(
        self, key: Data, value: Data, *, ttl: Seconds | None = ..., lease: HasId | int | None = ...,
        timeout: Seconds | None = ...,
    ) -> int: ...
    async def delete(self, key: Data, *, timeout: Seconds | None = ...) -> Deleted: ...
    async def delete_range(
        self, start: Data, end: Data, *, dry_run: bool = ..., timeout: Seconds | None = ...,
    ) -> RangeDeleted: ...
    async def delete_prefix(
        self, prefix: Data, *, dry_run: bool = ..., timeout: Seconds | None = ...,
    ) -> RangeDeleted: ...
    async def delete_all(self, *, dry_run: bool = ..., timeout: Seconds | None = ...) -> RangeDeleted: ...
    async def increment(
        self, key: Data, delta: int = ..., *, ttl: Seconds | None = ..., lease: HasId | int | None = ...,
        timeout: Seconds | None = ...,
    ) -> Incremented: ...
    async def compare_and_set(
        self, condition: Condition, value: Data | None, *, ttl: Seconds | None = ..., lease: HasId | int | None = ...,
        timeout: Seconds | None = ...,
    ) -> Written: ...
    async def batch(
        self, operations: Iterable[Put | Delete], *, when: Iterable[Condition] = ..., timeout: Seconds | None = ...,
    ) -> Written: ...
    async def expire(self, key: Data, ttl: Seconds | None, *, timeout: Seconds | None = ...) -> bool: ...
    async def time_to_live(self, key: Data, *, read: Read = ..., timeout: Seconds | None = ...) -> float | None: ...
    async def snapshot(self, keep: Seconds = ..., *, timeout: Seconds | None = ...) -> Snapshot: ...
    async def transaction(
        self, function: Callable[[AsyncTransaction], Awaitable[T]], *, timeout: Seconds | None = ...,
    ) -> T: ...
    def watch(
        self, *, key: Data | None = ..., prefix: Data = ..., start: Data = ..., end: Data = ..., keys_only: bool = ...,
        previous: bool = ..., after: bytes | None = ..., after_version: int | Snapshot | None = ...,
        timeout: Seconds | None = ...,
    ) -> Opening[AsyncWatch]: ...
    def lease(self, ttl: Seconds = ..., *, owner: str | None = ...) -> Opening[AsyncLease]: ...
    def lock(
        self, name: str, *, mode: LockMode = ..., wait: Seconds | None = ..., ttl: Seconds = ...,
        owner: str | None = ...,
    ) -> Opening[AsyncLock]: ...
    async def claims(self, name: str, *, timeout: Seconds | None = ...) -> list[Claim]: ...
    def election(self, name: str) -> AsyncElection: ...
    def consumer(
        self, name: str, *, prefix: Data | None = ..., partitions: int = ..., after: bytes | None = ...,
        owner: str | None = ..., ttl: Seconds = ..., batch_size: int = ...,
    ) -> Opening[AsyncConsumer]: ...
    async def consumers(self) -> list[ConsumerListing]: ...
    async def consumer_state(self, name: str) -> ConsumerState | None: ...
    async def reset_consumer(self, name: str, *, after: bytes | None = ...) -> bool: ...
    async def delete_consumer(self, name: str) -> bool: ...


def call_async_keyspace(today: AsyncKeyspace) -> ReleasedAsyncKeyspace:
    return today


class ReleasedAsyncLeaderWatch(Protocol):
    def close(self) -> None: ...
    def __aiter__(self) -> AsyncLeaderWatch: ...
    async def __anext__(self) -> Leader | None: ...
    async def __aenter__(self) -> AsyncLeaderWatch: ...


def call_async_leader_watch(today: AsyncLeaderWatch) -> ReleasedAsyncLeaderWatch:
    return today


def read_async_lease(today: AsyncLease) -> tuple[int, Condition, bool]:
    return (today.id, today.guard, today.is_alive)


class ReleasedAsyncLease(Protocol):
    async def wait_lost(self, timeout: Seconds | None = ...) -> bool: ...
    async def revoke(self) -> None: ...
    async def __aenter__(self) -> AsyncLease: ...


def call_async_lease(today: AsyncLease) -> ReleasedAsyncLease:
    return today


def read_async_lock(today: AsyncLock) -> tuple[int, Condition, bool]:
    return (today.token, today.guard, today.is_held)


class ReleasedAsyncLock(Protocol):
    async def wait_lost(self, timeout: Seconds | None = ...) -> bool: ...
    async def release(self) -> None: ...
    async def __aenter__(self) -> AsyncLock: ...


def call_async_lock(today: AsyncLock) -> ReleasedAsyncLock:
    return today


def read_async_transaction(today: AsyncTransaction) -> tuple[int | None]:
    return (today.version,)


class ReleasedAsyncTransaction(Protocol):
    def put(self, key: Data, value: Data, *, ttl: Seconds | None = ..., lease: HasId | int | None = ...) -> None: ...
    def delete(self, key: Data) -> None: ...
    async def get(self, key: Data) -> Entry | None: ...
    async def scan(
        self, prefix: Data = ..., *, start: Data = ..., end: Data = ..., limit: int | None = ...,
    ) -> list[Entry]: ...


def call_async_transaction(today: AsyncTransaction) -> ReleasedAsyncTransaction:
    return today


def read_async_watch(today: AsyncWatch) -> tuple[bytes]:
    return (today.position,)


class ReleasedAsyncWatch(Protocol):
    def close(self) -> None: ...
    async def poll(self, timeout: Seconds) -> list[Event] | None: ...
    def __aiter__(self) -> AsyncWatch: ...
    async def __anext__(self) -> list[Event]: ...
    async def __aenter__(self) -> AsyncWatch: ...


def call_async_watch(today: AsyncWatch) -> ReleasedAsyncWatch:
    return today


def read_claim(today: Claim) -> tuple[str, LockMode, int, bool]:
    return (today.owner, today.mode, today.token, today.holds)


def make_claim(owner: str, mode: LockMode, token: int, holds: bool) -> Claim:
    return Claim(owner, mode, token, holds)


def read_client(today: Client) -> tuple[str | None]:
    return (today.cluster_id,)


class ReleasedClientConstructor(Protocol):
    def __call__(
        self, endpoints: str | Iterable[str], *, keyspace: str = ..., timeout: Seconds = ...,
        attempt_timeout: Seconds = ..., connect_timeout: Seconds = ..., compression: bool = ...,
        cluster_id: str | None = ..., tls: Tls | None = ..., token: str | None = ...,
        token_file: str | os.PathLike[str] | None = ..., token_provider: TokenProvider | None = ...,
        user: str | None = ..., password: str | None = ..., hooks: Iterable[Hook] = ...,
    ) -> Client: ...


client_constructor: ReleasedClientConstructor = Client


def client_as_keyspace(today: Client) -> Keyspace:
    return today


class ReleasedClient(Protocol):
    def keyspace(self, name: str) -> Keyspace: ...
    def create_keyspace(
        self, name: str, *, kind: KeyspaceKind = ..., shards: int | None = ..., split_keys: Iterable[Data] = ...,
        replicas: int | None = ..., retention: Seconds = ..., if_not_exists: bool = ..., timeout: Seconds | None = ...,
    ) -> Keyspace: ...
    def keyspaces(self, *, timeout: Seconds | None = ...) -> list[KeyspaceInfo]: ...
    def delete_keyspace(self, name: str, *, timeout: Seconds | None = ...) -> bool: ...
    def connect(self) -> None: ...
    def close(self) -> None: ...
    def __enter__(self) -> Client: ...


def call_client(today: Client) -> ReleasedClient:
    return today


def read_closed_error(today: ClosedError) -> tuple[str]:
    return (today.reason,)


def catch_closed_error(today: ClosedError) -> KvError:
    return today


def read_condition(today: Condition) -> tuple[Data, Data | None, int | None, bool | None]:
    return (today.key, today.value, today.version, today.exists)


def make_condition(key: Data, value: Data | None, version: int | None, exists: bool | None) -> Condition:
    Condition(key)
    return Condition(key, value=value, version=version, exists=exists)


class ReleasedConsumer(Protocol):
    def receive(self, timeout: Seconds | None = ...) -> Delivery | None: ...
    def leave(self) -> None: ...
    def __iter__(self) -> Iterator[Delivery]: ...
    def __enter__(self) -> Consumer: ...


def call_consumer(today: Consumer) -> ReleasedConsumer:
    return today


def read_consumer_listing(today: ConsumerListing) -> tuple[str, bytes, int]:
    return (today.name, today.prefix, today.partitions)


def make_consumer_listing(name: str, prefix: bytes, partitions: int) -> ConsumerListing:
    return ConsumerListing(name, prefix, partitions)


def read_consumer_partition(today: ConsumerPartition) -> tuple[Claim | None, int | None, bool]:
    return (today.reader, today.waiting, today.is_lost)


def make_consumer_partition(reader: Claim | None, waiting: int | None, is_lost: bool) -> ConsumerPartition:
    return ConsumerPartition(reader, waiting, is_lost)


def read_consumer_state(today: ConsumerState) -> tuple[bytes, list[Claim], list[ConsumerPartition]]:
    return (today.prefix, today.members, today.partitions)


def make_consumer_state(prefix: bytes, members: list[Claim], partitions: list[ConsumerPartition]) -> ConsumerState:
    return ConsumerState(prefix, members, partitions)


def read_data(today: Data) -> str | bytes | bytearray | memoryview:
    return today


def assign_data(released: str | bytes | bytearray | memoryview) -> Data:
    return released


def read_deadline_exceeded_error(today: DeadlineExceededError) -> tuple[str]:
    return (today.reason,)


def catch_deadline_exceeded_error(today: DeadlineExceededError) -> KvError:
    return today


def read_delete(today: Delete) -> tuple[Data]:
    return (today.key,)


def make_delete(key: Data) -> Delete:
    return Delete(key)


def read_deleted(today: Deleted) -> tuple[bool, int, bool]:
    return (today.existed, today.version, today.deleted)


def make_deleted(existed: bool, version: int) -> Deleted:
    return Deleted(existed, version)


class ReleasedDeleted(Protocol):
    def __bool__(self) -> bool: ...


def call_deleted(today: Deleted) -> ReleasedDeleted:
    return today


def read_delivery(today: Delivery) -> tuple[list[Event], int, bool]:
    return (today.events, today.partition, today.is_held)


class ReleasedDelivery(Protocol):
    def release(self) -> None: ...
    def acknowledge(
        self, operations: Iterable[Put | Delete] = ..., *, when: Iterable[Condition] = ...,
        timeout: Seconds | None = ...,
    ) -> Written: ...
    def transaction(self, function: Callable[[Transaction], T], *, timeout: Seconds | None = ...) -> T: ...
    def __enter__(self) -> Delivery: ...


def call_delivery(today: Delivery) -> ReleasedDelivery:
    return today


class ReleasedElection(Protocol):
    def campaign(self, value: str, *, ttl: Seconds = ..., wait: Seconds | None = ...) -> Lock: ...
    def leader(self, *, timeout: Seconds | None = ...) -> Leader | None: ...
    def observe(self) -> LeaderWatch: ...


def call_election(today: Election) -> ReleasedElection:
    return today


def read_entry(today: Entry) -> tuple[bytes, bytes, int, str]:
    return (today.key, today.value, today.version, today.text)


def make_entry(key: bytes, value: bytes, version: int) -> Entry:
    return Entry(key, value, version)


def read_event(today: Event) -> tuple[bytes, bytes | None, int, Entry | None]:
    return (today.key, today.value, today.version, today.previous)


def make_event(key: bytes, value: bytes | None, version: int, previous: Entry | None) -> Event:
    Event(key, value, version)
    return Event(key, value, version, previous)


class ReleasedHook(Protocol):
    def on_start(self, request: RequestInfo) -> None: ...
    def on_retry(self, request: RequestInfo, error: KvError) -> None: ...
    def on_end(self, request: RequestInfo, error: BaseException | None) -> None: ...


def call_hook(today: Hook) -> ReleasedHook:
    return today


def read_incremented(today: Incremented) -> tuple[int, int]:
    return (today.value, today.version)


def make_incremented(value: int, version: int) -> Incremented:
    return Incremented(value, version)


def read_invalid_request_error(today: InvalidRequestError) -> tuple[str]:
    return (today.reason,)


def catch_invalid_request_error(today: InvalidRequestError) -> KvError:
    return today


class ReleasedKeyspace(Protocol):
    def get(self, key: Data, *, read: Read = ..., timeout: Seconds | None = ...) -> Entry | None: ...
    def get_many(
        self, keys: Iterable[Data], *, read: Read = ..., timeout: Seconds | None = ...,
    ) -> list[Entry | None]: ...
    def scan(
        self, prefix: Data = ..., *, start: Data = ..., end: Data = ..., pattern: Data = ..., limit: int | None = ...,
        page_size: int = ..., keys_only: bool = ..., reverse: bool = ..., read: Read = ...,
        timeout: Seconds | None = ...,
    ) -> Iterator[Entry]: ...
    def count(
        self, prefix: Data = ..., *, start: Data = ..., end: Data = ..., pattern: Data = ..., read: Read = ...,
        timeout: Seconds | None = ...,
    ) -> int: ...
    def put(
        self, key: Data, value: Data, *, ttl: Seconds | None = ..., lease: HasId | int | None = ...,
        timeout: Seconds | None = ...,
    ) -> int: ...
    def delete(self, key: Data, *, timeout: Seconds | None = ...) -> Deleted: ...
    def delete_range(
        self, start: Data, end: Data, *, dry_run: bool = ..., timeout: Seconds | None = ...,
    ) -> RangeDeleted: ...
    def delete_prefix(self, prefix: Data, *, dry_run: bool = ..., timeout: Seconds | None = ...) -> RangeDeleted: ...
    def delete_all(self, *, dry_run: bool = ..., timeout: Seconds | None = ...) -> RangeDeleted: ...
    def increment(
        self, key: Data, delta: int = ..., *, ttl: Seconds | None = ..., lease: HasId | int | None = ...,
        timeout: Seconds | None = ...,
    ) -> Incremented: ...
    def compare_and_set(
        self, condition: Condition, value: Data | None, *, ttl: Seconds | None = ..., lease: HasId | int | None = ...,
        timeout: Seconds | None = ...,
    ) -> Written: ...
    def batch(
        self, operations: Iterable[Put | Delete], *, when: Iterable[Condition] = ..., timeout: Seconds | None = ...,
    ) -> Written: ...
    def expire(self, key: Data, ttl: Seconds | None, *, timeout: Seconds | None = ...) -> bool: ...
    def time_to_live(self, key: Data, *, read: Read = ..., timeout: Seconds | None = ...) -> float | None: ...
    def snapshot(self, keep: Seconds = ..., *, timeout: Seconds | None = ...) -> Snapshot: ...
    def transaction(self, function: Callable[[Transaction], T], *, timeout: Seconds | None = ...) -> T: ...
    def watch(
        self, *, key: Data | None = ..., prefix: Data = ..., start: Data = ..., end: Data = ..., keys_only: bool = ...,
        previous: bool = ..., after: bytes | None = ..., after_version: int | Snapshot | None = ...,
        timeout: Seconds | None = ...,
    ) -> Watch: ...
    def lease(self, ttl: Seconds = ..., *, owner: str | None = ...) -> Lease: ...
    def lock(
        self, name: str, *, mode: LockMode = ..., wait: Seconds | None = ..., ttl: Seconds = ...,
        owner: str | None = ...,
    ) -> Lock: ...
    def claims(self, name: str, *, timeout: Seconds | None = ...) -> list[Claim]: ...
    def election(self, name: str) -> Election: ...
    def consumer(
        self, name: str, *, prefix: Data | None = ..., partitions: int = ..., after: bytes | None = ...,
        owner: str | None = ..., ttl: Seconds = ..., batch_size: int = ...,
    ) -> Consumer: ...
    def consumers(self) -> list[ConsumerListing]: ...
    def consumer_state(self, name: str) -> ConsumerState | None: ...
    def reset_consumer(self, name: str, *, after: bytes | None = ...) -> bool: ...
    def delete_consumer(self, name: str) -> bool: ...


def call_keyspace(today: Keyspace) -> ReleasedKeyspace:
    return today


def read_keyspace_info(today: KeyspaceInfo) -> tuple[str, KeyspaceKind, int, int, int]:
    return (today.name, today.kind, today.shards, today.replicas, today.retention)


def make_keyspace_info(name: str, kind: KeyspaceKind, shards: int, replicas: int, retention: int) -> KeyspaceInfo:
    return KeyspaceInfo(name, kind, shards, replicas, retention)


def read_keyspace_kind(today: KeyspaceKind) -> Literal["hash", "range"]:
    return today


def assign_keyspace_kind(released: Literal["hash", "range"]) -> KeyspaceKind:
    return released


def read_keyspace_not_found_error(today: KeyspaceNotFoundError) -> tuple[str]:
    return (today.reason,)


def catch_keyspace_not_found_error(today: KeyspaceNotFoundError) -> KvError:
    return today


def read_kv_error(today: KvError) -> tuple[str, Outcome]:
    return (today.reason, today.outcome)


def catch_kv_error(today: KvError) -> Exception:
    return today


def read_leader(today: Leader) -> tuple[str, int]:
    return (today.value, today.token)


def make_leader(value: str, token: int) -> Leader:
    return Leader(value, token)


class ReleasedLeaderWatch(Protocol):
    def close(self) -> None: ...
    def __iter__(self) -> LeaderWatch: ...
    def __next__(self) -> Leader | None: ...
    def __enter__(self) -> LeaderWatch: ...


def call_leader_watch(today: LeaderWatch) -> ReleasedLeaderWatch:
    return today


def read_lease(today: Lease) -> tuple[int, Condition, bool]:
    return (today.id, today.guard, today.is_alive)


class ReleasedLease(Protocol):
    def wait_lost(self, timeout: Seconds | None = ...) -> bool: ...
    def revoke(self) -> None: ...
    def __enter__(self) -> Lease: ...


def call_lease(today: Lease) -> ReleasedLease:
    return today


def read_lock(today: Lock) -> tuple[int, Condition, bool]:
    return (today.token, today.guard, today.is_held)


class ReleasedLock(Protocol):
    def wait_lost(self, timeout: Seconds | None = ...) -> bool: ...
    def release(self) -> None: ...
    def __enter__(self) -> Lock: ...


def call_lock(today: Lock) -> ReleasedLock:
    return today


def read_lock_busy_error(today: LockBusyError) -> tuple[str]:
    return (today.reason,)


def catch_lock_busy_error(today: LockBusyError) -> KvError:
    return today


def read_lock_mode(today: LockMode) -> Literal["exclusive", "shared"] | Among:
    return today


def assign_lock_mode(released: Literal["exclusive", "shared"] | Among) -> LockMode:
    return released


def read_outcome(today: Outcome) -> Literal[Outcome.NOT_APPLIED, Outcome.UNKNOWN]:
    return today


def read_partial_delete_error(today: PartialDeleteError) -> tuple[int]:
    return (today.deleted,)


def catch_partial_delete_error(today: PartialDeleteError) -> KvError:
    return today


def read_permission_denied_error(today: PermissionDeniedError) -> tuple[str]:
    return (today.reason,)


def catch_permission_denied_error(today: PermissionDeniedError) -> KvError:
    return today


def read_position_collected_error(today: PositionCollectedError) -> tuple[str]:
    return (today.reason,)


def catch_position_collected_error(today: PositionCollectedError) -> KvError:
    return today


def read_put(today: Put) -> tuple[Data, Data, Seconds | None, HasId | int | None]:
    return (today.key, today.value, today.ttl, today.lease)


def make_put(key: Data, value: Data, ttl: Seconds | None, lease: HasId | int | None) -> Put:
    Put(key, value)
    return Put(key, value, ttl=ttl, lease=lease)


def read_range_deleted(today: RangeDeleted) -> tuple[int, bool, int]:
    return (today.deleted, today.atomic, today.version)


def make_range_deleted(deleted: int, atomic: bool, version: int) -> RangeDeleted:
    return RangeDeleted(deleted, atomic, version)


def read_read(today: Read) -> Literal["linearizable", "lease"] | Stale | Snapshot:
    return today


def assign_read(released: Literal["linearizable", "lease"] | Stale | Snapshot) -> Read:
    return released


def read_request_info(today: RequestInfo) -> tuple[str, str, int, str, float, str | None]:
    return (today.operation, today.keyspace, today.attempts, today.address, today.duration, today.traceparent)


def make_request_info(
    operation: str, keyspace: str, attempts: int, address: str, duration: float, traceparent: str | None,
) -> RequestInfo:
    RequestInfo(operation, keyspace)
    return RequestInfo(operation, keyspace, attempts, address, duration, traceparent)


def read_seconds(today: Seconds) -> float | timedelta:
    return today


def assign_seconds(released: float | timedelta) -> Seconds:
    return released


def read_snapshot(today: Snapshot) -> tuple[int]:
    return (today.at,)


def make_snapshot(at: int) -> Snapshot:
    return Snapshot(at)


def read_stale(today: Stale) -> tuple[Seconds | None]:
    return (today.max_age,)


def make_stale(max_age: Seconds | None) -> Stale:
    Stale()
    return Stale(max_age)


def read_tls(today: Tls) -> tuple[str | bytes | None, str | bytes | None, str | bytes | None]:
    return (today.ca, today.certificate, today.key)


def make_tls(ca: str | bytes | None, certificate: str | bytes | None, key: str | bytes | None) -> Tls:
    Tls()
    return Tls(ca, certificate=certificate, key=key)


def read_transaction(today: Transaction) -> tuple[int | None]:
    return (today.version,)


class ReleasedTransaction(Protocol):
    def put(self, key: Data, value: Data, *, ttl: Seconds | None = ..., lease: HasId | int | None = ...) -> None: ...
    def delete(self, key: Data) -> None: ...
    def get(self, key: Data) -> Entry | None: ...
    def scan(
        self, prefix: Data = ..., *, start: Data = ..., end: Data = ..., limit: int | None = ...,
    ) -> list[Entry]: ...


def call_transaction(today: Transaction) -> ReleasedTransaction:
    return today


def read_unauthenticated_error(today: UnauthenticatedError) -> tuple[str]:
    return (today.reason,)


def catch_unauthenticated_error(today: UnauthenticatedError) -> KvError:
    return today


def read_unreachable_error(today: UnreachableError) -> tuple[str]:
    return (today.reason,)


def catch_unreachable_error(today: UnreachableError) -> KvError:
    return today


version: str = VERSION


def read_watch(today: Watch) -> tuple[bytes]:
    return (today.position,)


class ReleasedWatch(Protocol):
    def close(self) -> None: ...
    def poll(self, timeout: Seconds) -> list[Event] | None: ...
    def __iter__(self) -> Watch: ...
    def __next__(self) -> list[Event]: ...
    def __enter__(self) -> Watch: ...


def call_watch(today: Watch) -> ReleasedWatch:
    return today


def read_written(today: Written) -> tuple[bool, int, int | None, Entry | None]:
    return (today.applied, today.version, today.failed_condition, today.current)


def make_written(applied: bool, version: int, failed_condition: int | None, current: Entry | None) -> Written:
    Written(applied)
    return Written(applied, version, failed_condition, current)


class ReleasedWritten(Protocol):
    def __bool__(self) -> bool: ...


def call_written(today: Written) -> ReleasedWritten:
    return today


version_attribute: str = __version__
