"""Compares a recorded response of a release with the response of the current build."""

import hashlib
import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from version import Finding

# Longer values are compared by checksum.
VALUE_CHARACTERS = 1000

# Lists of keys and replies of Redis commands, in which an additional item is also a fault.
STORED_DATA = (".entries", ".reply")


def shorten(entry: dict[str, Any]) -> dict[str, Any]:
    for name in ("value", "value_base64", "reply"):
        value = entry.get(name)
        if isinstance(value, str) and len(value) > VALUE_CHARACTERS:
            entry[name] = f"sha256 {hashlib.sha256(value.encode()).hexdigest()}"
    return entry


def write_expected(file: Path, answers: Mapping[str, object]) -> None:
    """Writes a release's responses as JSON, with one line for each subject."""
    lines = (f"{json.dumps(what)}:{json.dumps(answer, separators=(',', ':'))}" for what, answer in answers.items())
    file.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def compare_with_expected(release: str, file: Path, answers: Iterable[tuple[str, object]]) -> Iterator[Finding]:
    """Compares the current build's responses with those that `write_expected` has recorded."""
    found = dict(answers)
    for what, expected in json.loads(file.read_text()).items():
        yield f"{release}: {what}", list(lost(expected, found[what]))


def without(names: Collection[str], value: object) -> object:
    """The value without fields of these names, at any depth."""
    if isinstance(value, dict):
        return {name: without(names, item) for name, item in value.items() if name not in names}
    return [without(names, item) for item in value] if isinstance(value, list) else value


def lost(then: object, now: object, path: str = "") -> Iterator[str]:
    """Yields the parts of `then` that `now` lacks or changed. Additions are allowed, except in stored data."""
    if isinstance(then, dict) and isinstance(now, dict):
        for name, value in then.items():
            if name in now:
                yield from lost(value, now[name], f"{path}.{name}")
            else:
                yield f"{path}.{name} is gone"
    elif isinstance(then, list) and isinstance(now, list) and len(then) != len(now):
        yield from (f"{path} lacks {item}" for item in then if not any(is_kept(item, other) for other in now))
        if path.startswith(STORED_DATA):
            yield from (f"{path} also has {item}" for item in now if not any(is_kept(other, item) for other in then))
    elif isinstance(then, list) and isinstance(now, list):
        for number, (before, after) in enumerate(zip(then, now, strict=True)):
            yield from lost(before, after, f"{path}[{number}]")
    elif then != now:
        yield f"{path} is {now!r}, not {then!r}"


def is_kept(then: object, now: object) -> bool:
    return then == now or not any(lost(then, now))
