"""Summarises an LCOV file by crate, without test code: coverage_report.py LCOV_FILE [RECORDS_FILE].

Runs in the root of the source tree. llvm-cov's own summary counts the unit tests inside a source file as covered lines.
"""

import json
import re
import sys
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path

GAPS_PER_CRATE = 10
TEST_MODULE = r'^#\[cfg\((?:all\()?test\b.*\n(?:#\[path = "(?P<path>.*)"\]\n)?(?:pub\S* )?mod (?P<name>\w+)'
# As rustfmt lays it out, an item ends with the first line of its own indentation that ends in one of ; , }
TEST_ITEM = r"^( *)#\[cfg\((?:all\()?test\b.*\n(?:.*\n)*?\1(?:\S.*)?[;,}]$"

# Whether each line with code has run, by line number.
Lines = dict[int, bool]


def read_lcov(text: str) -> dict[Path, Lines]:
    files: dict[Path, Lines] = {}
    lines: Lines = {}
    for record in text.splitlines():
        if record.startswith("SF:"):
            lines = files.setdefault(Path(record[3:]).resolve(), {})
        elif record.startswith("DA:"):
            number, count = record[3:].split(",")[:2]
            lines[int(number)] = count != "0"
    return files


def test_modules(source: Path) -> Iterator[Path]:
    """Yields the files and directories of the modules that `source` declares only for tests."""
    directory = source.parent if source.stem in ("lib", "main", "mod") else source.with_suffix("")
    for module in re.finditer(TEST_MODULE + ";", source.read_text(), re.MULTILINE):
        file = source.parent / module["path"] if module["path"] else directory / f"{module['name']}.rs"
        yield from (file, file.with_suffix(""))


def without_inline_tests(text: str, lines: Lines) -> Lines:
    """Drops the module of unit tests, which is the last item of a file, and the test-only items before it."""
    module = re.search(TEST_MODULE + " {", text, re.MULTILINE)
    last = text.count("\n", 0, module.start() if module else None)
    tests: set[int] = set()
    for item in re.finditer(TEST_ITEM, text, re.MULTILINE):
        tests.update(range(text.count("\n", 0, item.start()) + 1, text.count("\n", 0, item.end()) + 2))
    return {number: has_run for number, has_run in lines.items() if number <= last and number not in tests}


def crate_of(source: Path) -> str:
    directory = next(parent for parent in source.parents if (parent / "Cargo.toml").exists())
    return str(tomllib.loads((directory / "Cargo.toml").read_text())["package"]["name"])


def product_lines(files: dict[Path, Lines]) -> dict[Path, Lines]:
    # kv-spec is the test harness of the client libraries.
    sources = [source for source in Path().glob("kv-*/**/src/**/*.rs") if crate_of(source) != "kv-spec"]
    tests = {path for source in sources for path in test_modules(source)}
    # The entry points of the fuzz targets, which cannot be `cfg(test)` because another crate calls them.
    tests.update(source for source in sources if source.stem == "fuzzing")
    return {
        source: without_inline_tests(source.read_text(), files[source.resolve()])
        for source in sources
        if source.resolve() in files and tests.isdisjoint([source, *source.parents])
    }


def gaps(files: dict[Path, Lines]) -> Iterator[tuple[int, str]]:
    """Yields the length and the location of each stretch of lines that has not run."""
    for source, lines in files.items():
        for has_run, stretch in groupby(sorted(lines), key=lines.get):
            if not has_run:
                numbers = list(stretch)
                yield len(numbers), f"{source}:{numbers[0]}-{numbers[-1]}"


def main(lcov_file: str, records_file: str | None = None) -> None:
    files = product_lines(read_lcov(Path(lcov_file).read_text()))
    crates: dict[str, dict[Path, Lines]] = defaultdict(dict)
    for source, lines in files.items():
        crates[crate_of(source)][source] = lines
    if not crates:
        sys.exit(f"{lcov_file} names no source file below {Path.cwd()}")

    records = []
    print(f"{'crate':<12}{'lines':>8}{'covered':>9}")
    for name, sources in sorted(crates.items()):
        results = [has_run for lines in sources.values() for has_run in lines.values()]
        print(f"{name:<12}{len(results):>8,}{sum(results) / len(results):>9.1%}")
        records.append({"kind": "coverage", "name": name, "lines": len(results), "lines_covered": sum(results)})
    for name, sources in sorted(crates.items()):
        if longest := sorted(gaps(sources), reverse=True)[:GAPS_PER_CRATE]:
            print(f"\nThe longest stretches of {name} that no test ran:")
            for length, location in longest:
                print(f"{length:>4}  {location}")
    if records_file:
        Path(records_file).write_text("".join(json.dumps(record) + "\n" for record in records))


if __name__ == "__main__":
    main(*sys.argv[1:])
