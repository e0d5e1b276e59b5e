"""Keys: a release's exported tenant keys and backup keys open its backups in another cluster.

The exports, their passphrase and the backups are made with the fixture of `features`, and exist only for it.
"""

import json
import shlex
import tarfile
from collections.abc import Iterator

import features
from cluster import Cluster, running
from version import Finding, Version, records

TARGET = '"$SCRATCH/backups"'


def check(version: Version) -> Iterator[Finding]:
    for release, directory in records(features.EXPORTS):
        expected = json.loads(directory.with_name(features.EXPECTED).read_text())
        exports = shlex.quote(str(directory))
        passphrase = f"--passphrase-file {exports}/{features.PASSPHRASE}"
        # Each import, and the keyspace that needs it.
        imports = {
            f"encryption import-keys {exports}/{features.BACKUP_KEYS}": ("backup keys", "orders"),
            f"tenant keys import {exports}/{features.TENANT_KEYS}": ("tenant keys", "private"),
        }
        with running(version, secure=True) as cluster:
            with tarfile.open(directory.with_name(features.ARCHIVE)) as tar:
                tar.extractall(cluster.home.parent, [file for file in tar if file.name.startswith("backups/")])
            for command, (keys, keyspace) in imports.items():
                yield f"{release}: {keyspace} is not restored without the {keys}", refusal_faults(cluster, keyspace)
                cluster.json(f"{command} {passphrase}")
                for what, faults in features.restore(cluster, TARGET, [keyspace], expected):
                    yield f"{release}: with the {keys}, {what}", faults


def refusal_faults(cluster: Cluster, keyspace: str) -> list[str]:
    done = cluster.run(f"kvctl -o json backup restore {TARGET} --only {keyspace} --dry-run")
    return ["the restore succeeds"] if done.returncode == 0 else []
