"""The Helm chart: every value of a release still exists, with its type and its default.

Not here: rendering a release's values, which needs Helm (tests/deploy/test_chart.py).
"""

import json
import shlex
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

import rest
from version import ROOT, Finding, Version, records

CHART = "deploy/helm/kv"
DEFAULTS = "values.yaml"
SCHEMA = "values.schema.json"

# In the directory of a release: the two files above, and values that turn on every optional part of the chart.
RECORD = "chart"
ALL_VALUES = "all-values.yaml"
SOURCES = {DEFAULTS: f"{CHART}/{DEFAULTS}", SCHEMA: f"{CHART}/{SCHEMA}", ALL_VALUES: "tests/deploy/values.yaml"}

# Beside them: KIND/NAME of each object that the release renders for those values.
OBJECTS = "objects"


def check(_: Version) -> Iterator[Finding]:
    defaults = dict(leaves(yaml.safe_load((ROOT / CHART / DEFAULTS).read_text())))
    for release, directory in records(RECORD):
        types = rest.changed_request(shapes(directory / SCHEMA), shapes(ROOT / CHART / SCHEMA))
        yield f"{release}: values and their types", list(types)
        then = leaves(yaml.safe_load((directory / DEFAULTS).read_text()))
        changed = ((name, value) for name, value in then if defaults.get(name) != value)
        yield f"{release}: defaults", [f"{name} is {defaults.get(name, 'gone')}, not {old}" for name, old in changed]


def record(version: Version, release: Path) -> None:
    """Copies the files from the release's commit, and renders its chart, which needs Helm."""
    (release / RECORD).mkdir(exist_ok=True)
    for name, source in SOURCES.items():
        (release / RECORD / name).write_text(output(version, f"git show {release.name}:{source}"))
    values = shlex.quote(str(release / RECORD / ALL_VALUES))
    with tempfile.TemporaryDirectory(prefix="kv-compat-") as scratch:
        chart = shlex.quote(scratch)
        output(version, f"git archive {release.name}:{CHART} | tar --extract --directory {chart}")
        objects = yaml.safe_load_all(output(version, f"helm template kv {chart} --namespace=test --values={values}"))
    names = sorted(f"{one['kind']}/{one['metadata']['name']}\n" for one in objects)
    (release / RECORD / OBJECTS).write_text("".join(names))


def output(version: Version, line: str) -> str:
    done = version.run(line)
    if done.returncode != 0:
        raise RuntimeError(f"`{line}` ended with {done.returncode}: {done.stderr.strip()}")
    return done.stdout


def shapes(file: Path) -> rest.Shapes:
    """Values are compared like the body of a request: the chart may accept more, and may not require more."""
    schema = json.loads(file.read_text())
    found: rest.Shapes = {}
    rest.collect(schema, schema, ("values",), found)
    return found


def leaves(values: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Each default as JSON, by its dotted name. Lists and empty maps are single values."""
    for name, value in values.items():
        if isinstance(value, dict) and value:
            yield from leaves(value, f"{prefix}{name}.")
        else:
            yield prefix + name, json.dumps(value, sort_keys=True)
