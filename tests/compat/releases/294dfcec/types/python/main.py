"""Reads and assigns the public types that 0.1.2 added or changed. It is type-checked, and never run."""

from collections.abc import AsyncIterator, Iterator
from datetime import datetime
from typing import Protocol

from kv_client import (
    AsyncDelivery, AsyncKeyspace, AsyncTransaction, Condition, Data, DeadlineExceededError, Delivery, Entry, KeyPart,
    Keyspace, Page, Read, Seconds, Transaction, key, key_prefix, split_key,
)


class HasId(Protocol):
    @property
    def id(self) -> int: ...


class ReleasedAsyncKeyspace(Protocol):
    def scan(
        self, prefix: Data = ..., *, start: Data = ..., end: Data = ..., pattern: Data = ..., limit: int | None = ...,
        page_size: int = ..., keys_only: bool = ..., reverse: bool = ..., user_keys_only: bool = ..., read: Read = ...,
        timeout: Seconds | None = ...,
    ) -> AsyncIterator[Entry]: ...
    async def scan_page(
        self, prefix: Data = ..., *, start: Data = ..., end: Data = ..., pattern: Data = ..., limit: int = ...,
        cursor: str | None = ..., keys_only: bool = ..., reverse: bool = ..., user_keys_only: bool = ...,
        read: Read = ..., timeout: Seconds | None = ...,
    ) -> Page: ...
    async def count(
        self, prefix: Data = ..., *, start: Data = ..., end: Data = ..., pattern: Data = ...,
        user_keys_only: bool = ..., read: Read = ..., timeout: Seconds | None = ...,
    ) -> int: ...


def call_async_keyspace(today: AsyncKeyspace) -> ReleasedAsyncKeyspace:
    return today


class ReleasedKeyspace(Protocol):
    def scan(
        self, prefix: Data = ..., *, start: Data = ..., end: Data = ..., pattern: Data = ..., limit: int | None = ...,
        page_size: int = ..., keys_only: bool = ..., reverse: bool = ..., user_keys_only: bool = ..., read: Read = ...,
        timeout: Seconds | None = ...,
    ) -> Iterator[Entry]: ...
    def scan_page(
        self, prefix: Data = ..., *, start: Data = ..., end: Data = ..., pattern: Data = ..., limit: int = ...,
        cursor: str | None = ..., keys_only: bool = ..., reverse: bool = ..., user_keys_only: bool = ...,
        read: Read = ..., timeout: Seconds | None = ...,
    ) -> Page: ...
    def count(
        self, prefix: Data = ..., *, start: Data = ..., end: Data = ..., pattern: Data = ...,
        user_keys_only: bool = ..., read: Read = ..., timeout: Seconds | None = ...,
    ) -> int: ...


def call_keyspace(today: Keyspace) -> ReleasedKeyspace:
    return today


class ReleasedWrites(Protocol):
    def put(
        self, key: Data, value: Data, *, ttl: Seconds | None = ..., lease: HasId | int | None = ...,
        keep_ttl: bool = ...,
    ) -> None: ...
    def add(
        self, key: Data, delta: int, *, min: int | None = ..., max: int | None = ..., ttl: Seconds | None = ...,
        lease: HasId | int | None = ...,
    ) -> None: ...
    def require(self, condition: Condition) -> None: ...


class ReleasedAsyncTransaction(ReleasedWrites, Protocol):
    async def scan(
        self, prefix: Data = ..., *, start: Data = ..., end: Data = ..., limit: int | None = ..., reverse: bool = ...,
    ) -> list[Entry]: ...


def call_async_transaction(today: AsyncTransaction) -> ReleasedAsyncTransaction:
    return today


class ReleasedTransaction(ReleasedWrites, Protocol):
    def scan(
        self, prefix: Data = ..., *, start: Data = ..., end: Data = ..., limit: int | None = ..., reverse: bool = ...,
    ) -> list[Entry]: ...


def call_transaction(today: Transaction) -> ReleasedTransaction:
    return today


def read_delivery(today: Delivery | AsyncDelivery) -> int:
    return today.attempt


def catch_deadline_exceeded_error(today: DeadlineExceededError) -> TimeoutError:
    return today


def read_key_part(today: KeyPart) -> str | int | datetime:
    return today


def assign_key_part(released: str | int | datetime) -> KeyPart:
    return released


def call_ordered_keys(parts: list[KeyPart], joined: Data) -> tuple[str, str, list[str]]:
    return (key(*parts), key_prefix(*parts), split_key(joined))


def read_page(today: Page) -> tuple[list[Entry], str | None]:
    return (today.entries, today.cursor)


def make_page(entries: list[Entry], cursor: str | None) -> Page:
    Page(entries, cursor)
    return Page(entries=entries, cursor=cursor)
