"""Uses several clients from greenlets, and forks: `under_gevent.py ENDPOINT patch-first|import-first`."""

import sys

import gevent
from gevent import monkey


def main(endpoint: str, prefix: str) -> None:
    import os
    import subprocess

    import kv_client as kv
    from fakes import LIMITS, PATIENT, relax_pings

    def count(client: kv.Client) -> None:
        with client.lock(prefix):
            entry = client.get(f"{prefix}/count")
            client.put(f"{prefix}/count", str(int(entry.value) + 1 if entry else 1))

    relax_pings()
    with kv.Client(endpoint, **LIMITS) as first, first.watch(key=f"{prefix}/end") as watch:
        waiting = gevent.spawn(watch.poll, PATIENT)
        with kv.Client(endpoint, **LIMITS) as second:
            gevent.joinall([gevent.spawn(count, client) for client in [first, second] * 3], raise_error=True)
        # gevent starts a subprocess with os.fork.
        subprocess.run(["true"], check=True)
        if (pid := os.fork()) == 0:
            waiting.kill()
            count(first)
            os._exit(0)
        assert os.waitpid(pid, 0)[1] == 0
        first.put(f"{prefix}/end", "1")
        assert [event.value for event in waiting.get()] == [b"1"]
        assert first.increment(f"{prefix}/count", 0).value == 7
    print("done")


if __name__ == "__main__":
    if sys.argv[2] == "import-first":
        __import__("kv_client")
    monkey.patch_all()
    main(*sys.argv[1:])
