"""An awaitable context manager, so that both `await client.lock(...)` and `async with client.lock(...)` work."""

from collections.abc import Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from typing import Any


class Opening[T: AbstractAsyncContextManager[Any, None]](Coroutine[Any, Any, T]):
    """A coroutine, so that tasks can be made of it, whose result is closed at the end of an `async with`."""

    def __init__(self, begin: Coroutine[Any, Any, T]) -> None:
        self._begin = begin

    def __await__(self) -> Generator[Any, None, T]:
        return self._begin.__await__()

    def send(self, value: object) -> object:
        return self._begin.send(value)

    def throw(self, *error: Any) -> object:  # noqa: ANN401 - as the coroutine takes it
        return self._begin.throw(*error)

    def close(self) -> None:
        self._begin.close()

    async def __aenter__(self) -> T:
        self._opened = await self._begin
        return self._opened

    async def __aexit__(self, *_: object) -> None:
        await self._opened.__aexit__(None, None, None)
