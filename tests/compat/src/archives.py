"""Archives: a target that two archivers of a release have written, one of which was paused around a backup.

The paused archiver has stored the writes of its pause in a segment that ends before the backup. Only releases up to
0.1.1 can be recorded, because the check expects the gap that their pruning leaves.

Not here: the archives of later releases (standby).
"""

import json
import shutil
import signal
import subprocess
import tarfile
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from nodes import until

from cluster import Cluster, anonymous, running
from version import Finding, Version, records

ARCHIVE = "archives.tar.xz"
EXPECTED = "archives.json"
KEYSPACE = "shop"

# Releases up to 0.1.1 read and keep the last five segments that begin before a backup.
OVERTAKING_SEGMENTS = 5
INTERVAL_SECONDS = 5


def check(version: Version) -> Iterator[Finding]:
    for release, file in records(EXPECTED):
        expected = json.loads(file.read_text())
        last_write = max(expected["written_ms"].values())
        with running(version) as cluster:
            target = cluster.home.parent / "target"
            with tarfile.open(file.with_name(ARCHIVE)) as tar:
                tar.extractall(target.parent)
            yield f"{release}: both archivers", faults(cluster, expected, "both", last_write)
            for name in expected["after_death"]:
                (target / name).unlink()
            yield f"{release}: the other archiver has died", faults(cluster, expected, "died", last_write)
            cluster.json(f"backup prune {target} --keep 0s")
            yield f"{release}: pruning keeps the paused segment", faults(cluster, expected, "pruned", last_write)

            shutil.rmtree(target)
            with tarfile.open(file.with_name(ARCHIVE)) as tar:
                tar.extractall(target.parent)
            for name in {*expected["after_death"], *expected["pruned"]}:
                (target / name).unlink()
            found = faults(cluster, expected, "gap", 0)
            if not any("has a gap" in warning for warning in cluster.json(f"backup verify {target}")["warnings"]):
                found.append("verify names no gap")
            yield f"{release}: the gap that the release's pruning has left is named", found


def faults(cluster: Cluster, expected: dict[str, Any], copy: str, at_least_ms: int) -> list[str]:
    """Restores the last listed time and the latest state, and compares both with the writes up to that time."""
    target = cluster.home.parent / "target"
    listed = cluster.json(f"backup list {target}")["clusters"][0]["restorable"]
    until_ms = next(one["until_ms"] for one in listed if one["keyspace"] == KEYSPACE)
    found = [] if until_ms >= at_least_ms else [f"the list ends at {until_ms}, before the write at {at_least_ms}"]
    written = {key for key, ms in expected["written_ms"].items() if ms <= until_ms}
    for name, at in ((f"{copy}-listed", rfc3339(until_ms)), (f"{copy}-latest", "latest")):
        done = cluster.run(f"kvctl backup restore {target} --only {KEYSPACE} --rename {KEYSPACE}={name} --at {at}")
        if done.returncode != 0:
            found.append(f"the restore at {at} fails: {done.stderr.strip()}")
            continue
        entries = json.loads(cluster.must(f"kvctl -o json -k {name} scan --prefix order --limit 1000"))["entries"]
        if differing := written ^ {entry["key"] for entry in entries}:
            found.append(f"at {at}, these keys differ: {sorted(differing)}")
    return found


def rfc3339(ms: int) -> str:
    return f"{datetime.fromtimestamp(ms // 1000, UTC):%Y-%m-%dT%H:%M:%S}.{ms % 1000:03}Z"


def record(version: Version, release: Path) -> None:
    with running(version) as cluster:
        target = cluster.home.parent / "target"
        cluster.json(f"keyspace create {KEYSPACE} --range --split p --retention 1h")
        written_ms: dict[str, int] = {}

        def write_until(segments: int) -> None:
            """Writes to the first shard until there are so many segments with changes."""
            while len(segments_of(target)) < segments:
                key = f"order{len(written_ms):03}"
                written_ms[key] = int(cluster.json(f"-k {KEYSPACE} put {key} paid")["version"]) >> 16
                time.sleep(0.5)

        cluster.json(f"backup create {target} --only {KEYSPACE}")
        with archiver(cluster, target) as paused:
            write_until(1)
            writer = segments_of(target)[0].name.split("-")[1]
            with archiver(cluster, target):
                write_until(4)
                pause_at_barrier(cluster, paused, target, writer)
                write_until(len(segments_of(target)) + OVERTAKING_SEGMENTS)
                cluster.json(f"backup create {target} --only {KEYSPACE}")
                write_until(len(segments_of(target)) + 1)
                before_death = set(target.rglob("*"))
                write_until(len(segments_of(target)) + 2)
                paused.send_signal(signal.SIGCONT)
                write_until(len(segments_of(target)) + 5)
                time.sleep(3 * INTERVAL_SECONDS)
        with tarfile.open(release / ARCHIVE, "w:xz", preset=9) as tar:
            tar.add(target, target.name, filter=anonymous)
        files = set(segments_of(target)[0].parent.iterdir())
        cluster.json(f"backup prune {target} --keep 0s")
        names = {
            "after_death": (file for file in files - before_death if writer not in file.name),
            "pruned": (file for file in files if not file.exists()),
        }
        expected = {what: sorted(str(file.relative_to(target)) for file in some) for what, some in names.items()}
        (release / EXPECTED).write_text(json.dumps(expected | {"written_ms": written_ms}) + "\n")


def segments_of(target: Path, writer: str = "") -> list[Path]:
    return sorted(target.glob(f"archive/*/[0-9]*/*{writer}-*0001"))


def archiver(cluster: Cluster, target: Path) -> AbstractContextManager[subprocess.Popen[bytes]]:
    return cluster.background("backup", "archive", str(target), "--only", KEYSPACE)


def pause_at_barrier(cluster: Cluster, process: subprocess.Popen[bytes], target: Path, writer: str) -> None:
    """Stops an archiver between taking a barrier and ending its segment.

    A node reports a quiet shard's progress at most every 2 s, so a barrier that follows a write to it stays open.
    """
    for _ in range(10):
        count = len(segments_of(target, writer))
        cluster.json(f"-k {KEYSPACE} put busy 1")

        def has_closed(count: int = count) -> None:
            assert len(segments_of(target, writer)) > count

        until(has_closed)
        barrier = segments_of(target, writer)[-1].stat().st_mtime + INTERVAL_SECONDS
        time.sleep(max(0, barrier - 0.3 - time.time()))
        cluster.json(f"-k {KEYSPACE} put quiet 1")
        time.sleep(max(0, barrier + 0.5 - time.time()))
        if len(segments_of(target, writer)) == count + 1:
            process.send_signal(signal.SIGSTOP)
            return
    raise RuntimeError("no barrier stayed open")
