"""Scenarios: commands and REST calls keep their exit codes or statuses, their response fields and their metrics.

A scenario is a file in scenarios/ that runs on a new cluster, line by line:

    kvctl -o json put a 1                                        a shell command
    PUT /v1/keyspaces/default/keys/a 'If-Match: "$version"' 2    a REST call, with its headers and its body
    eventually kvctl -o json doctor                              repeated until it matches the record

`$name` stands for the field of that name in the latest response that had one, and REST calls send `$token` if there is
one. The record of a release holds its own copy of the lines, so editing a scenario changes only later records.

Add lines at the end: a release whose lines begin with those of an earlier release shares one run with it.
"""

import json
import re
import shlex
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import zip_longest
from pathlib import Path
from string import Template
from typing import Any

from cluster import NODES, Cluster, running
from version import HANG_SECONDS, KIT, Finding, Version, records

# The directory of the scenarios below tests/compat, and of their records in a release.
SCENARIOS = "scenarios"

# Scenarios that run on a secure cluster.
SECURE = {"secure", "rest"}

# Scenarios after which the metrics are recorded.
WITH_METRICS = {"basic", "secure"}

EVENTUALLY = "eventually "
POLL_SECONDS = 0.2
SETTLE_SECONDS = 1

# Fields whose values are recorded, not only their types. `value` counts only beside a `key`.
WORDS = {"kind", "outcome", "problem", "reason", "severity", "change", "security", "type", "mode", "origin"}
RESULTS = {"format", "key", "key_base64", "reply", "succeeded", "existed", "applied", "deleted", "dry_run"}
VALUES = {"value", "value_base64"}

# A reason of several words is prose, which may be rewritten. Notes and gaps depend on the machine and its load.
# A webhook's origin has one of the run's ports.
NOT_RECORDED = r"\.reason .* |^\.origin http|^\.notes\.\[\]\.kind |^\.gaps\."

# Response headers that must stay.
HEADERS = ("ETag", "X-Request-Id", "Allow", "WWW-Authenticate")

TYPES = {dict: "object", list: "list", str: "text", bool: "boolean", int: "number", float: "number", type(None): "null"}

# The line as `run`, its `exit_code` or HTTP `status`, and `fields`: the types at each path of its documents.
Answer = dict[str, Any]


@dataclass
class Session:
    """One run of a scenario."""

    cluster: Cluster
    latest: dict[str, str] = field(default_factory=dict)
    wait_seconds: float = HANG_SECONDS

    def answer(self, line: str) -> Answer:
        command = Template(line.removeprefix(EVENTUALLY)).safe_substitute(self.latest)
        if re.match(r"[A-Z]+ /", command):
            status, documents = self.call(*shlex.split(command))
            ending = {"status": status}
        else:
            done = self.cluster.run(command)
            documents = parse(done.stdout or done.stderr)
            ending = {"exit_code": done.returncode}
        found: dict[str, set[str]] = {}
        for document in documents:
            self.latest |= dict(reversed(list(scalars(document))))
            for path, kind in fields(document):
                found.setdefault(path, set()).add(kind)
        return {"run": line, **ending, "fields": {path: sorted(kinds) for path, kinds in found.items()}}

    def call(self, method: str, path: str, *words: str) -> tuple[int, list[object]]:
        """The status of a REST call, and the documents of its response. The first document describes the headers."""
        headers = {"Authorization": f"Bearer {self.latest['token']}"} if "token" in self.latest else {}
        body = None
        for word in words:
            if header := re.fullmatch(r"([\w-]+): (.*)", word):
                headers[header[1]] = header[2]
            else:
                body = word.encode()
                if word.startswith("{"):
                    headers.setdefault("Content-Type", "application/json")
        target = f"{path}{'&' if '?' in path else '?'}timeout={HANG_SECONDS}s"
        with self.cluster.connect(NODES[0]) as connection:
            connection.request(method, target, body, headers)
            response = connection.getresponse()
            media_type = response.headers.get_content_type()
            if media_type == "text/event-stream":
                events = (json.loads(line[5:]) for line in response if line.startswith(b"data:"))
                # Only a watch with a limit ends.
                documents = list(events) if "limit=" in path else [next(events)]
            else:
                text = response.read().decode()
                documents = parse(text) if media_type.endswith("json") else [{"raw": {"reply": text}}]
        present = {name: response.headers[name] for name in HEADERS if name in response.headers}
        return response.status, [{"headers": {"type": media_type, **present}}, *documents]

    def await_no_faults(self, find_faults: Callable[[], list[str]]) -> list[str]:
        """The faults that remain after waiting. Once one wait has failed, the later ones do not wait."""
        deadline = time.monotonic() + self.wait_seconds
        while (faults := find_faults()) and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
        if faults:
            self.wait_seconds = 0
        return faults


def check(name: str, version: Version) -> Iterator[Finding]:
    found = dict(records(f"{SCENARIOS}/{name}.json"))
    lines = {release: [answer["run"] for answer in json.loads(file.read_text())] for release, file in found.items()}
    # Each release joins the longest run that begins with its lines.
    runs: dict[tuple[str, ...], dict[str, Path]] = {}
    for release, own in lines.items():
        longest = max((other for other in lines.values() if other[: len(own)] == own), key=len)
        runs.setdefault(tuple(longest), {})[release] = found[release]
    for files in runs.values():
        with running(version, secure=name in SECURE) as cluster:
            for what, faults in replay(Session(cluster), list(files.values())):
                yield f"{' '.join(files)}: {what}", faults


def replay(session: Session, files: list[Path]) -> Iterator[Finding]:
    def find_faults(line: str, recorded: Sequence[Answer]) -> list[str]:
        now = session.answer(line)
        return list(dict.fromkeys(fault for then in recorded for fault in changed(then, now)))

    for answers in zip_longest(*(json.loads(file.read_text()) for file in files)):
        recorded = [answer for answer in answers if answer]
        line = recorded[0]["run"]
        attempt = partial(find_faults, line, recorded)
        yield line, session.await_no_faults(attempt) if line.startswith(EVENTUALLY) else attempt()
    lists = [file.with_suffix(".metrics") for file in files]
    expected = {metric for file in lists if file.exists() for metric in file.read_text().splitlines()}
    if expected:
        gone = session.await_no_faults(lambda: sorted(expected - metrics(session.cluster)))
        yield "/metrics", [f"{metric} is gone" for metric in gone]


def record(name: str, version: Version, release: Path) -> None:
    """Runs the scenario on two clusters and records only the fields common to both, which omits random values."""
    (release / SCENARIOS).mkdir(exist_ok=True)
    answers, samples = observe(version, name)
    other_answers, other_samples = observe(version, name)
    common = [intersect(*both) for both in zip(answers, other_answers, strict=True)]
    write_answers(release / SCENARIOS / f"{name}.json", common)
    if name in WITH_METRICS:
        (release / SCENARIOS / f"{name}.metrics").write_text("\n".join(sorted(samples & other_samples)) + "\n")


def observe(version: Version, name: str) -> tuple[list[Answer], set[str]]:
    """Runs a scenario, and returns its responses and the metrics afterwards."""
    lines = [line for line in (KIT / SCENARIOS / name).read_text().splitlines() if line and not line.startswith("#")]
    with running(version, secure=name in SECURE) as cluster:
        session = Session(cluster)
        answers = []
        for line in lines:
            if line.startswith(EVENTUALLY):
                time.sleep(SETTLE_SECONDS)
            answers.append(session.answer(line))
        return answers, metrics(cluster)


def intersect(first: Answer, second: Answer) -> Answer:
    if ending(first) != ending(second):
        raise RuntimeError(f"`{first['run']}` ended with {ending(first)} and then with {ending(second)}")
    others = second["fields"]
    paths = [path for path in first["fields"] if path in others and not re.search(NOT_RECORDED, path)]
    return first | {"fields": {path: sorted({*first["fields"][path], *others[path]}) for path in paths}}


def write_answers(file: Path, answers: list[Answer]) -> None:
    """Writes the responses as JSON, with one line for each field."""
    text = json.dumps(answers, indent=1)
    file.write_text(
        re.sub(r'\[\s+("\w+"(?:,\s+"\w+")*)\s+\]', lambda kinds: f"[{' '.join(kinds[1].split())}]", text) + "\n"
    )


def parse(text: str) -> list[object]:
    """The JSON documents that a text begins with."""
    documents = []
    while text.startswith("{"):
        document, end = json.JSONDecoder().raw_decode(text)
        documents.append(document)
        text = text[end:].lstrip()
    return documents


def scalars(value: object) -> Iterator[tuple[str, str]]:
    """The strings and numbers of a document with the names of their fields, outer fields first."""
    if isinstance(value, dict):
        yield from ((name, str(item)) for name, item in value.items() if isinstance(item, str | int))
    for item in value.values() if isinstance(value, dict) else value if isinstance(value, list) else ():
        yield from scalars(item)


def fields(value: object, path: str = "") -> Iterator[tuple[str, str]]:
    """Each path in a document with the type found there. The items of a list share one path."""
    yield path, TYPES[type(value)]
    if isinstance(value, list):
        for item in value:
            yield from fields(item, f"{path}.[]")
    elif isinstance(value, dict):
        is_entry = "key" in value or "key_base64" in value
        for name, item in value.items():
            yield from fields(item, f"{path}.{name}")
            if (name in WORDS | RESULTS or (is_entry and name in VALUES)) and not isinstance(item, dict | list):
                yield f"{path}.{name} {item}", "text"


def ending(answer: Answer) -> str:
    return f"status {answer['status']}" if "status" in answer else f"exit code {answer['exit_code']}"


def changed(then: Answer, now: Answer) -> Iterator[str]:
    """Reports a changed exit code or status, and missing or retyped fields. Null matches every type."""
    if ending(then) != ending(now):
        yield f"it ends with {ending(now)}, not {ending(then)}"
    for path, kinds in then["fields"].items():
        others = set(now["fields"].get(path, ())) - {"null", *kinds}
        if path not in now["fields"]:
            yield f"{path} is gone"
        elif others and kinds != ["null"]:
            yield f"{path} is {' or '.join(sorted(others))}, not {' or '.join(kinds)}"


def metrics(cluster: Cluster) -> set[str]:
    """The name and the labels of each sample, and the type of each metric, over all nodes."""
    found = set()
    for node in NODES:
        with cluster.connect(node) as connection:
            connection.request("GET", "/metrics")
            text = connection.getresponse().read().decode()
        samples = re.findall(r"^(\w+)(?:\{(.*)\})? ", text, re.M)
        found |= {" ".join([name, *sorted(re.findall(r'(\w+)="', labels))]) for name, labels in samples}
        found |= set(re.findall(r"^# (TYPE \w+ \w+)", text, re.M))
    return found
