"""Standby: a release's stopped primary and its standby, with the target of the primary's backup schedule.

The schedule has taken a full and an incremental backup, and has archived all writes. The standby lacks the last ones.
The build under test restores the target, continues the schedule and the replication, and then switches over.

Each generation of writes leaves other values, so the contents of a copy show its point in time.

Not here: the archives of releases up to 0.1.1, whose segments have no links (archives).
"""

import json
import shutil
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from subprocess import Popen
from typing import Any

from nodes import until

from answers import compare_with_expected, lost, without, write_expected
from archives import rfc3339
from cluster import Cluster, running
from etcd_data import RETENTION
from storage import Answer, exactly
from storage_fixture import require
from version import HANG_SECONDS, Finding, Version, records

# In the directory of a release: the two clusters, and their recorded responses.
PRIMARY_ARCHIVE = "standby-primary.tar.xz"
STANDBY_ARCHIVE = "standby.tar.xz"
EXPECTED = "standby.json"

# The catalog stores the schedule's target, so its path is the same in every run. It is a link into the standby's
# directory. The reservation of the standby's ports keeps other runs from using the link.
BACKUP_FOLDER = Path("/tmp/kv-compat-schedules")

# In the standby's directory: the schedule's target, a pruned copy of it, a backup of the standby, and the time of each
# generation in the keyspace `shop`.
TARGET, PRUNED, OWN_BACKUP, TIMES = "schedules/nightly", "pruned", "own-backup", "times.json"

# Replication has a checkpoint in `shop`. It must compare all keys of `sessions`, which has no retention.
KEYSPACES = ("sessions", "shop")

# The last generation in the full backup, in the incremental backup, in the standby and in the archive, and the
# generation that the build under test writes.
IN_FULL, IN_INCREMENTAL, IN_STANDBY, IN_ARCHIVE, NEW = range(1, 6)

SCHEDULE_FIELDS = ("name", "target", "keyspaces", "first_ms", "every_seconds", "full_every_seconds", "archive")

# The fields of a replication state that depend on the time of the check.
TIMES_OF_STATE = {"timestamp", "as_of_ms", "behind_ms"}

EXIT_REFUSED = 1


def check(version: Version) -> Iterator[Finding]:
    for release, file in records(EXPECTED):
        yield from compare_with_expected(release, file, answers(version, file.parent))


def record(version: Version, release: Path) -> None:
    with running(version, for_archive=True, is_standby=True) as standby:
        (standby.home / TARGET).parent.mkdir()
        with linked(standby), running(version, for_archive=True, backup_folder=BACKUP_FOLDER) as primary:
            fill(primary, standby)
            primary.must("scripts/cluster down")
            primary.pack(release / PRIMARY_ARCHIVE)
        pruned = shutil.copytree(standby.home / TARGET, standby.home / PRUNED)
        standby.json(f"backup prune {pruned} --keep 0s")
        require(any(pruned.rglob("note-*")), "pruning has left no note")
        standby.must("scripts/cluster down")
        standby.pack(release / STANDBY_ARCHIVE)
    found = dict(answers(version, release))
    known = {
        **{f"the standby has {keyspace}": contents_at(IN_STANDBY) for keyspace in KEYSPACES},
        **{f"the archive restores generation {n}": contents_at(n) for n in range(IN_INCREMENTAL, NEW)},
        "the standby refuses writes": EXIT_REFUSED,
        "a backup of the standby has its state": exactly(["following"]),
        "the pruned archive restores the last write": contents_at(IN_ARCHIVE),
        "the schedule's next backup is incremental": True,
        "the archive continues without a gap": exactly([False]),
        "the continued archive restores a new write": contents_at(NEW),
        "the old primary refuses writes": EXIT_REFUSED,
    }
    if faults := [f"{what}: {fault}" for what, answer in known.items() for fault in lost(answer, found[what])]:
        raise RuntimeError(f"the release does not continue its own copies: {faults}")
    write_expected(release / EXPECTED, found)


def fill(primary: Cluster, standby: Cluster) -> None:
    primary.json(f"keyspace create shop --range --split m --retention {RETENTION}")
    primary.json("keyspace create sessions")
    times = {IN_FULL: write(primary, IN_FULL)}
    options = f"--every 1d --full-every {RETENTION} --archive --only shop"
    primary.json(f"backup schedule create nightly {BACKUP_FOLDER}/nightly {options}")
    primary.json("backup schedule run nightly")
    times[IN_INCREMENTAL] = write(primary, IN_INCREMENTAL)
    await_archive(standby, times[IN_INCREMENTAL])
    require(primary.json("backup schedule run nightly")["base"], "the second backup is not incremental")
    with replicator(primary, standby) as process:
        await_standby(standby, IN_INCREMENTAL)
        times[IN_STANDBY] = write(primary, IN_STANDBY)
        await_standby(standby, IN_STANDBY)
        # After a graceful stop, the next replicator need not wait for this one.
        process.terminate()
        process.wait(HANG_SECONDS)
    standby.json(f"backup create {standby.home / OWN_BACKUP} --only shop")
    times[IN_ARCHIVE] = write(primary, IN_ARCHIVE)
    await_archive(standby, times[IN_ARCHIVE])
    (standby.home / TIMES).write_text(json.dumps(times))


def answers(version: Version, release: Path) -> Iterator[Answer]:
    with running(version, release / STANDBY_ARCHIVE, is_standby=True) as standby:
        # The schedule writes to its target as soon as the primary runs.
        yield from stored(standby)
        with linked(standby), running(version, release / PRIMARY_ARCHIVE, backup_folder=BACKUP_FOLDER) as primary:
            yield from continued_schedule(primary, standby)
            yield from continued_replication(primary, standby)


def stored(standby: Cluster) -> Iterator[Answer]:
    """The responses that depend only on the release's files."""
    yield "the standby has its state", without({"behind_ms"}, standby.json("replicate status"))
    for keyspace in KEYSPACES:
        yield f"the standby has {keyspace}", contents(standby, keyspace)
    yield "the standby refuses writes", standby.run("kvctl -k shop put a local").returncode
    (backup,) = standby.json(f"backup list {standby.home / OWN_BACKUP}")["backups"]
    yield "a backup of the standby has its state", exactly([keyspace["standby"] for keyspace in backup["keyspaces"]])
    yield "the archive has its restorable times", restorable(standby)
    times = json.loads((standby.home / TIMES).read_text())
    for generation in range(IN_INCREMENTAL, NEW):
        copy = restore(standby, TARGET, rfc3339(times[str(generation)]), f"generation-{generation}")
        yield f"the archive restores generation {generation}", copy
    yield "the pruned archive restores the last write", restore(standby, PRUNED, "latest", "pruned")


def continued_schedule(primary: Cluster, standby: Cluster) -> Iterator[Answer]:
    (schedule,) = primary.json("backup schedule list")["schedules"]
    yield "the schedule has its settings", {field: schedule[field] for field in SCHEDULE_FIELDS}
    yield "the schedule's next backup is incremental", bool(primary.json("backup schedule run nightly")["base"])
    written_ms = write(primary, NEW)
    await_archive(standby, written_ms)
    gaps = [period["ends_in_gap"] for period in restorable(standby)["periods"]]
    yield "the archive continues without a gap", exactly([any(gaps)])
    yield "the continued archive restores a new write", restore(standby, TARGET, rfc3339(written_ms), "continued")


def continued_replication(primary: Cluster, standby: Cluster) -> Iterator[Answer]:
    with replicator(primary, standby):
        await_standby(standby, NEW)
        switched = standby.json(f"replicate switchover --from {','.join(primary.endpoints())} --only shop")
    yield "the standby takes over in a switchover", without(TIMES_OF_STATE, switched)
    promoted = standby.json("replicate promote --only sessions --yes")
    yield "the standby takes over in a failover", without(TIMES_OF_STATE, promoted)
    for keyspace in KEYSPACES:
        standby.json(f"-k {keyspace} put a promoted")
        yield f"the new primary writes to {keyspace}", contents(standby, keyspace)
    yield "the old primary refuses writes", primary.run("kvctl -k shop put a late").returncode


@contextmanager
def linked(standby: Cluster) -> Iterator[None]:
    """Makes `BACKUP_FOLDER` lead into the standby's directory. A killed run leaves only a dangling link."""
    try:
        BACKUP_FOLDER.unlink(missing_ok=True)
    except PermissionError as error:
        raise RuntimeError(f"a killed run of another user has left {BACKUP_FOLDER}: remove that link") from error
    BACKUP_FOLDER.symlink_to((standby.home / TARGET).parent)
    try:
        yield
    finally:
        BACKUP_FOLDER.unlink()


def replicator(primary: Cluster, standby: Cluster) -> AbstractContextManager[Popen[bytes]]:
    source = ",".join(primary.endpoints())
    return standby.background("replicate", "run", "--from", source, "--only", ",".join(KEYSPACES))


def write(primary: Cluster, generation: int) -> int:
    """Writes a generation to both shards of `shop`, and to `sessions`. Returns its time in `shop`, in milliseconds."""
    lines = f"put a {generation}\nput z {generation}\nput only/{generation} 1\ndel only/{generation - 1}"
    primary.json("-k sessions txn -", text=lines)
    return int(primary.json("-k shop txn -", text=lines)["version"]) >> 16


def contents_at(generation: int) -> object:
    return exactly([["a", str(generation)], [f"only/{generation}", "1"], ["z", str(generation)]])


def contents(cluster: Cluster, keyspace: str) -> object:
    entries = cluster.json(f"-k {keyspace} scan --user-keys-only")["entries"]
    return exactly(sorted([entry["key"], entry["value"]] for entry in entries))


def restore(standby: Cluster, target: str, at: str, name: str) -> object:
    """Restores `shop` under another name, and returns its contents."""
    standby.json(f"backup restore {standby.home / target} --only shop --rename shop={name} --at {at}")
    return contents(standby, name)


def restorable(standby: Cluster) -> dict[str, Any]:
    """The times of `shop` that the schedule's target restores."""
    (source,) = standby.json(f"backup list {standby.home / TARGET}")["clusters"]
    shop: dict[str, Any] = next(one for one in source["restorable"] if one["keyspace"] == "shop")
    return shop


def await_archive(standby: Cluster, written_ms: int) -> None:
    def has_passed() -> None:
        # A scheduled backup that is newer than the last archive segment is listed as a separate restorable period until
        # the archiver writes its next segment. Only the first period shows the archiver's progress.
        period = restorable(standby)["periods"][0]
        assert period["until_ms"] > written_ms, f"the archive has not passed {written_ms}: {period}"

    until(has_passed)


def await_standby(standby: Cluster, generation: int) -> None:
    def is_following() -> None:
        states = {one["name"]: one["state"] for one in standby.json("replicate status")["keyspaces"]}
        assert states == dict.fromkeys(KEYSPACES, "following"), f"the standby is not following: {states}"

    def has_arrived() -> None:
        is_following()
        for keyspace in KEYSPACES:
            assert contents(standby, keyspace) == contents_at(generation), f"{keyspace} lacks generation {generation}"
        # A comparison may have begun meanwhile, and have written all keys without finishing.
        is_following()

    until(has_arrived)
