"""The driver of `Client`: a thread for each request."""

import json
import queue
import sys
import threading

import kv_client as kv
from obey import CallerError, Driver, Json


class Running:
    """A transaction in a thread."""

    run: kv.Transaction

    def __init__(self, keys: kv.Keyspace, options: Json) -> None:
        self._news: queue.Queue[Json | Exception] = queue.Queue()
        self._fails: queue.Queue[bool] = queue.Queue()
        threading.Thread(target=self._transact, args=(keys, options), daemon=True).start()

    def _function(self, run: kv.Transaction) -> None:
        self.run = run
        self._news.put({"state": "running"})
        if self._fails.get():
            raise CallerError

    def _transact(self, keys: kv.Keyspace, options: Json) -> None:
        try:
            keys.transaction(self._function, **options)
            self._news.put({"state": "committed", "version": str(self.run.version)})
        except Exception as error:
            self._news.put({"state": "failed"} if isinstance(error, CallerError) else error)

    def end(self, fail: bool) -> None:
        self._fails.put(fail)

    async def state(self) -> Json:
        if isinstance(news := self._news.get(), Exception):
            raise news
        return news


def main() -> None:
    driver, printing = Driver(kv.Client, Running), threading.Lock()

    def answer(line: bytes) -> None:
        try:
            driver.answer(json.loads(line)).send(None)
        except StopIteration as end:
            with printing:
                print(json.dumps(end.value), flush=True)

    for line in sys.stdin.buffer:
        threading.Thread(target=answer, args=(line,), daemon=True).start()
    # No thread is to be caught printing when the interpreter ends.
    printing.acquire()


if __name__ == "__main__":
    main()
