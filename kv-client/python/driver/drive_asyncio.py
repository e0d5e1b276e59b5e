"""The driver of `AsyncClient`: a task for each request."""

import asyncio
import json
import sys

import kv_client as kv
from obey import CallerError, Driver, Json, got

LINE_BYTES_MAX = 1 << 28


class Running:
    """A transaction in a task."""

    run: kv.AsyncTransaction

    def __init__(self, keys: kv.AsyncKeyspace, options: Json) -> None:
        self._news: asyncio.Queue[Json | Exception] = asyncio.Queue()
        self._fails: asyncio.Queue[bool] = asyncio.Queue()
        self._task = asyncio.create_task(self._transact(keys, options))

    async def _function(self, run: kv.AsyncTransaction) -> None:
        self.run = run
        self._news.put_nowait({"state": "running"})
        if await self._fails.get():
            raise CallerError

    async def _transact(self, keys: kv.AsyncKeyspace, options: Json) -> None:
        try:
            await keys.transaction(self._function, **options)
            self._news.put_nowait({"state": "committed", "version": str(self.run.version)})
        except Exception as error:
            self._news.put_nowait({"state": "failed"} if isinstance(error, CallerError) else error)

    def end(self, fail: bool) -> None:
        self._fails.put_nowait(fail)

    async def state(self) -> Json:
        if isinstance(news := await self._news.get(), Exception):
            raise news
        return news


async def main() -> None:
    driver, lines = Driver(kv.AsyncClient, Running), asyncio.StreamReader(LINE_BYTES_MAX)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    tasks: set[asyncio.Task[None]] = set()

    async def answer(line: bytes) -> None:
        print(json.dumps(await driver.answer(json.loads(line))), flush=True)

    async for line in lines:
        tasks.add(task := asyncio.create_task(answer(line)))
        task.add_done_callback(tasks.discard)
    for client in list(driver.clients.values()):
        await got(client.close())


if __name__ == "__main__":
    asyncio.run(main())
