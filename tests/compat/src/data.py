"""Data: a release's data directories still open, with every key, version, snapshot and session reply."""

import json
import os
import shutil
import signal
import time
from base64 import b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import client
from answers import lost, without
from caller import Caller
from cluster import Cluster, running
from version import HANG_SECONDS, Finding, Version, records

# In the directory of a release: archives of data directories, each beside the responses recorded from it.
ARCHIVES = "data"

CATALOG = "kv.admin.v1.AdminService/GetCatalog"

# A request with a session, and its response.
Write = dict[str, Any]

# Fields that a cluster may change by itself at any time.
VOLATILE = {"actions", "cursor", "epoch", "nextShardId", "shards"}

ODD_KEYS = {
    b"empty": b"",
    b"large": b"0123456789abcdef" * 65536,
    b"k" * 4096: b"the longest key",
    b"\x00": b"\x00\x01\x02",
    b"\xff": b"\xff\xfe",
    b"row": b"1",
    b"row\x00": b"2",
    b"row\xff": b"3",
    b"row\xff\xff": b"4",
    "ключ 鍵 🔑".encode(): "значение 値 💎".encode(),
    b" \t\r\n\"'\\{}": b"\n",
}


def check(version: Version) -> Iterator[Finding]:
    for release, file in records(f"{ARCHIVES}/*.json"):
        try:
            for what, faults in compare(version, file):
                yield f"{release} {file.stem}: {what}", faults
        except RuntimeError as error:
            yield f"{release} {file.stem}: is served", str(error).splitlines()


def compare(version: Version, file: Path) -> Iterator[Finding]:
    """Starts a cluster on the archive beside `file`, and compares its responses with those recorded in `file`."""
    expected = json.loads(file.read_text())
    with running(version, file.with_suffix(".tar.xz")) as cluster:
        for command, answer in expected["answers"].items():
            yield f"kvctl {command}", list(lost(answer, cluster.json(command)))
        caller = Caller(cluster, file.parent.parent)
        yield "catalog", list(lost(expected["catalog"], caller.call(CATALOG, {})))
        faults: list[str] = []
        for write in expected["writes"]:
            write["request"]["header"]["timeoutMs"] = HANG_SECONDS * 1000
            again = caller.call(write["method"], write["request"])
            faults += lost(write["response"], again, f"{write['request']}: ")
        yield "retried writes get their original responses", faults


def record(version: Version, release: Path) -> None:
    """Records one archive after a graceful stop, and one of nodes killed just after they acknowledged writes."""
    (release / ARCHIVES).mkdir(exist_ok=True)
    stopped = release / ARCHIVES / "stopped.tar.xz"
    killed = release / ARCHIVES / "killed.tar.xz"
    with running(version, for_archive=True) as cluster:
        writes, commands = fill(cluster, Caller(cluster, release))
        cluster.must("scripts/cluster down")
        cluster.pack(stopped)
    record_answers(version, stopped, writes, commands)
    with running(version, stopped) as cluster:
        writes = write_concurrently(Caller(cluster, release))
        processes = [int(file.read_text()) for file in cluster.home.glob("node*/pid")]
        for process in processes:
            os.kill(process, signal.SIGKILL)
        while any(Path(f"/proc/{process}").exists() for process in processes):
            time.sleep(0.1)
        cluster.pack(killed)
    record_answers(version, killed, writes, ["-k ledger scan"])


def record_answers(version: Version, archive: Path, writes: list[Write], commands: list[str]) -> None:
    """Starts a cluster on the archive, and records its responses in a file beside the archive."""
    with running(version, archive) as copy:
        answers = {command: without(VOLATILE, copy.json(command)) for command in commands}
        catalog = without({"version", *VOLATILE}, Caller(copy, archive.parent.parent).call(CATALOG, {}))
    expected = {"answers": answers, "catalog": catalog, "writes": writes}
    archive.with_suffix("").with_suffix(".json").write_text(json.dumps(expected, ensure_ascii=False, indent=0) + "\n")


def fill(cluster: Cluster, caller: Caller) -> tuple[list[Write], list[str]]:
    """Writes every kind of data. Returns the writes to retry and the kvctl commands to run in later checks."""
    faults = client.run(cluster)
    if faults:
        raise RuntimeError("\n".join(faults))
    # The fourth node receives replicas, and is later drained and removed.
    cluster.must("scripts/cluster add-node")
    cluster.json("keyspace create events --range --split m --retention 3650days")
    cluster.json("keyspace create ledger --range --split 3 --split 6")
    cluster.json("keyspace create spread --shards 8")

    cluster.json("batch -", text=lines({b"user:%04d" % number: b"%d visits" % number**2 for number in range(2000)}))
    cluster.json("batch -", text=lines(ODD_KEYS))
    cluster.json("batch --atomic -", text=lines({b"{order7}:%d" % number: b"open" for number in range(9)}))
    cluster.json("-k spread batch -", text=lines({b"%d" % number: b"%x" % number for number in range(500)}))
    cluster.json("del user:0007 user:1999 {order7}:3")
    cluster.json("cas counter --absent --set 1")
    cluster.json("cas counter --expect 1 --set 2")
    for turn in range(4):
        cluster.json("-k events batch -", text=lines(dict.fromkeys([b"door", b"gate", b"window"], b"turn %d" % turn)))
        if turn == 1:
            then = cluster.json("-k events put clock noon")["version"]
    cluster.json("-k events del gate clock")

    cluster.must("kvctl node drain 4 && kvctl node remove 4 && scripts/cluster stop 4")
    shutil.rmtree(cluster.home / "node4")
    cursor = cluster.json("scan --limit 1500")["cursor"]
    commands = ["scan", f"scan --limit 1500 --cursor {cursor}", "-k spread scan", "-k history scan", "-k events scan"]
    commands += [f"-k events {what} --consistency snapshot:{then}" for what in ("scan", "get clock")]
    return write_one_of_each(caller), [*commands, "keyspace list"]


def write_one_of_each(caller: Caller) -> list[Write]:
    a, b = text(b"0:a"), text(b"0:b")
    return [
        write(caller, 0, 1, "Put", key=a, value=text(b"1")),
        write(caller, 0, 2, "CompareAndSet", condition={"key": a, "exists": False}, newValue=text(b"refused")),
        write(caller, 0, 3, "BatchWrite", operations=[{"put": {"key": b, "value": text(b"2")}}]),
        write(caller, 0, 4, "Delete", key=b),
        write(caller, 0, 5, "CompareAndSet", condition={"key": b, "exists": False}, newValue=text(b"3")),
    ]


def write_concurrently(caller: Caller) -> list[Write]:
    """Writes from eight concurrent clients."""

    def program(number: int) -> list[Write]:
        return [
            write(caller, number, turn, "Put", key=text(b"%d:%d" % (number, turn)), value=text(b"turn %d" % turn))
            for turn in range(1, 41)
        ]

    with ThreadPoolExecutor() as pool:
        return [done for writes in pool.map(program, range(1, 9)) for done in writes]


def write(caller: Caller, program: int, sequence: int, method: str, **fields: object) -> Write:
    """Sends a write with a session, and returns the request with its response."""
    session = {"clientId": text(b"%016d" % program), "sequence": sequence, "lowestUnfinished": 1}
    request = {"header": {"keyspace": "ledger", "timeoutMs": 20000, "session": session}, **fields}
    response = without({"header"}, caller.call(f"kv.v1.KvService/{method}", request))
    return {"method": f"kv.v1.KvService/{method}", "request": request, "response": response}


def lines(entries: dict[bytes, bytes]) -> str:
    """Formats entries as the input of `kvctl batch`."""
    writes = ({"key_base64": text(key), "value_base64": text(value)} for key, value in entries.items())
    return "\n".join(map(json.dumps, writes))


def text(data: bytes) -> str:
    return b64encode(data).decode()
