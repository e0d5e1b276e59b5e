"""The model of a transfer's data, and the file formats that hold it."""

import base64
import csv
import json
import random
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

# In the year 2100.
EXPIRES_MS = 4_102_444_800_000
COLUMNS = ("key", "value", "expires_ms")


class Entry(NamedTuple):
    """A value, and its expiry time if it has one."""

    value: str
    expires_ms: int | None = None


Contents = dict[str, Entry]


def generate(rng: random.Random, keys: int, value_bytes: int = 8, can_expire: bool = True) -> Contents:
    """Returns the same keys each time, with new values and in a new order. Some of them expire."""
    return {
        f"key:{number}": Entry(
            rng.randbytes(value_bytes // 2).hex(), EXPIRES_MS + number if can_expire and number % 50 == 0 else None
        )
        for number in rng.sample(range(keys), keys)
    }


def difference(found: Contents, expected: Contents) -> str:
    kinds = {
        "missing": expected.keys() - found.keys(),
        "unexpected": found.keys() - expected.keys(),
        "different": {key for key in found.keys() & expected.keys() if found[key] != expected[key]},
    }
    examples = sorted(set().union(*kinds.values()))[:2]
    counts = ", ".join(f"{len(keys)} {kind}" for kind, keys in kinds.items())
    shown = [f"{key} is {found.get(key)!s:.80} instead of {expected.get(key)!s:.80}" for key in examples]
    return "; ".join([f"of {len(expected)} keys: {counts}", *shown])


def rows(contents: Contents) -> list[tuple[str, str, int | None]]:
    return [(key, *entry) for key, entry in contents.items()]


def objects(contents: Contents) -> list[str]:
    return [
        f'{{"key": "{key}", "value": "{value}", "expires_ms": {expires_ms or "null"}}}'
        for key, value, expires_ms in rows(contents)
    ]


def write_json_lines(path: Path, contents: Contents) -> None:
    path.write_text("\n".join(objects(contents)))


def write_json_array(path: Path, contents: Contents) -> None:
    """Several entries share each line."""
    entries = objects(contents)
    path.write_text("[" + ",\n".join(", ".join(entries[at : at + 7]) for at in range(0, len(entries), 7)) + "]")


def write_json_object(path: Path, contents: Contents) -> None:
    path.write_text(json.dumps({key: entry.value for key, entry in contents.items()}, indent=1))


def write_etcd_json(path: Path, contents: Contents) -> None:
    def encoded(text: str) -> str:
        return base64.b64encode(text.encode()).decode()

    kvs = [{"key": encoded(key), "value": encoded(entry.value)} for key, entry in contents.items()]
    path.write_text(json.dumps({"header": {"revision": 2, "raft_term": 2}, "kvs": kvs}, separators=(",", ":")))


def write_table(path: Path, contents: Contents) -> None:
    with path.open("w", newline="") as file:
        csv.writer(file, delimiter="\t" if path.suffix == ".tsv" else ",").writerows([COLUMNS, *rows(contents)])


def write_sqlite(path: Path, contents: Contents) -> None:
    with closing(sqlite3.connect(path)) as database, database:
        database.execute(f"CREATE TABLE entries ({', '.join(COLUMNS)})")
        database.executemany("INSERT INTO entries VALUES (?, ?, ?)", rows(contents))
