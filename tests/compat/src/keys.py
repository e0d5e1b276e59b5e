"""Keys: a release's exported tenant keys and backup keys decrypt its backups in another cluster.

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
EXIT_REFUSED = 1


def check(version: Version) -> Iterator[Finding]:
    for release, directory in records(features.EXPORTS):
        expected = json.loads(directory.with_name(features.EXPECTED).read_text())
        exports = shlex.quote(str(directory))
        passphrase = f"--passphrase-file {exports}/{features.PASSPHRASE}"
        # Each row: the import command, its file, a description of the keys, and the keyspace that needs them.
        imports = [
            ("encryption import-keys", features.BACKUP_KEYS, "backup keys", "orders"),
            ("tenant keys import", features.TENANT_KEYS, "tenant keys", "private"),
        ]
        with running(version, secure=True) as cluster:
            with tarfile.open(directory.with_name(features.ARCHIVE)) as tar:
                tar.extractall(cluster.home.parent, [file for file in tar if file.name.startswith("backups/")])
            for command, export, keys, keyspace in imports:
                faults = refusal_faults(cluster, keyspace, command)
                yield f"{release}: {keyspace} is not restored without the {keys}", faults
                cluster.json(f"{command} {exports}/{export} {passphrase}")
                for what, faults in features.restore(cluster, TARGET, [keyspace], expected):
                    yield f"{release}: with the {keys}, {what}", faults


def refusal_faults(cluster: Cluster, keyspace: str, import_command: str) -> list[str]:
    """The restore must be refused for lack of keys. Other refusals have the same reason, but not the same remedy."""
    done = cluster.run(f"kvctl -o json backup restore {TARGET} --only {keyspace} --dry-run")
    if done.returncode != EXIT_REFUSED:
        return [f"the restore exits with {done.returncode} instead of {EXIT_REFUSED}: {done.stderr.strip()}"]
    error = json.loads(done.stderr)["error"]
    if error["reason"] != "REFUSED" or f"kvctl {import_command}" not in error["message"] + error.get("hint", ""):
        return [f"the restore fails for another reason than missing keys: {error}"]
    return []
