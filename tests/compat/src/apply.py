"""Apply: a release's files for `kvctl apply` still make the recorded changes, and then show no difference.

The files are applied to one new secure cluster in the order of their names, with --prune if the name contains "prune".
The passwords exist only for that cluster.
"""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from answers import lost
from cluster import Cluster, running
from version import KIT, Finding, Version, records

# The directory of the input files below tests/compat, and of their copies in a release.
FILES = "apply"

# In the directory of a release: the changes that each file made.
CHANGES = "apply.json"

# The placeholder for the nodes' `backup_folder` setting.
SCHEDULED = "@SCHEDULED@"

PASSWORD = "only for this fixture"


def check(version: Version) -> Iterator[Finding]:
    for release, file in records(CHANGES):
        with running(version, secure=True) as cluster:
            for name, expected in json.loads(file.read_text()).items():
                source = file.with_name(FILES) / name
                changes = apply(cluster, source)
                faults = list(lost(expected, changes))
                if len(changes) != len(expected):
                    faults.append(f"it makes {len(changes)} changes, not {len(expected)}")
                yield f"{release}: {name} makes the same changes", faults
                remaining = apply(cluster, source, "--dry-run")
                yield f"{release}: {name} then shows no difference", [json.dumps(change) for change in remaining]


def record(version: Version, release: Path) -> None:
    shutil.copytree(KIT / FILES, release / FILES, dirs_exist_ok=True)
    with running(version, secure=True) as cluster:
        changes = {file.name: apply(cluster, file) for file in sorted((release / FILES).iterdir())}
    (release / CHANGES).write_text(json.dumps(changes, indent=1) + "\n")


def apply(cluster: Cluster, source: Path, options: str = "") -> dict[str, Any]:
    """The changes that kvctl reports, by action, kind and name. Their order and that of their fields may change."""
    variables = cluster.variables()
    scratch, scheduled = Path(variables["SCRATCH"]), variables["KV_BACKUP_FOLDER"]
    (scratch / "password").write_text(PASSWORD)
    (scratch / source.name).write_text(source.read_text().replace(SCHEDULED, scheduled))
    if "prune" in source.name:
        options += " --prune --yes"
    output = cluster.must(f'WEB_PASSWORD="{PASSWORD}" kvctl -o json apply "$SCRATCH/{source.name}" {options}')
    return {
        "{action} {kind} {name}".format(**change): {field.pop("field"): field for field in change["fields"]}
        for change in json.loads(output.replace(scheduled, SCHEDULED))["changes"]
    }
