"""Fails if the project's builds compile a third-party crate in more than one variant (docs/adr/0008).

    python3 scripts/variants.py GRAPH...

Each GRAPH is the output of a cargo command with `--unit-graph`, and its file name describes the build. The script also
prints how many units each build adds to the builds before it.
"""

import json
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class Unit:
    """One run of the compiler or of a build script. Cargo reuses a unit only if all of these fields are equal."""

    package: str
    target: str
    mode: str
    features: tuple[str, ...]
    profile: str
    # The hashes of the units that it depends on.
    dependencies: frozenset[int]

    @property
    def is_third_party(self) -> bool:
        return not self.package.startswith("path+")

    @property
    def name(self) -> str:
        return self.package.rpartition("#")[2]


def units_of(graph: dict[str, Any]) -> set[tuple[Unit, bool]]:
    """Returns each unit, and whether it runs on the build machine, as build scripts and macros do."""
    units: dict[int, Unit] = {}
    found: set[tuple[Unit, bool]] = set()

    def visit(index: int, for_host: bool) -> Unit:
        entry = graph["units"][index]
        is_build_tool = entry["target"]["kind"] in (["proc-macro"], ["custom-build"]) and entry["mode"] == "build"
        for_host = for_host or is_build_tool
        if index not in units or (units[index], for_host) not in found:
            dependencies = frozenset(hash(visit(each["index"], for_host)) for each in entry["dependencies"])
            # The profile's name is left out: `test` inherits everything from `dev`, and cargo shares their units.
            profile = json.dumps(entry["profile"] | {"name": ""}, sort_keys=True)
            target = f"{entry['target']['kind'][0]} {entry['target']['name']}"
            units[index] = Unit(entry["pkg_id"], target, entry["mode"], tuple(entry["features"]), profile, dependencies)
            found.add((units[index], for_host))
        return units[index]

    for root in graph["roots"]:
        visit(root, False)
    return found


def second_variants(builds: dict[str, set[tuple[Unit, bool]]]) -> list[str]:
    """Describes each third-party library that a build compiles differently from an earlier build."""
    first: dict[tuple[str, bool], tuple[str, set[Unit]]] = {}
    faults: list[tuple[bool, str]] = []
    for build, units in builds.items():
        for unit, for_host in units:
            if not unit.is_third_party or unit.target.startswith("custom-build"):
                continue
            earlier, variants = first.setdefault((unit.package, for_host), (build, set()))
            if earlier == build:
                variants.add(unit)
            elif unit not in variants:
                cause = difference(min(variants, key=lambda variant: variant.features), unit)
                faults.append(
                    (cause is None, f"{unit.name}: {earlier} and {build} differ in {cause or 'a dependency'}")
                )
    return [text for _, text in sorted(faults)]


def difference(one: Unit, other: Unit) -> str | None:
    """Names the cause of a second variant, unless the cause is in a dependency."""
    if one.features != other.features:
        return f"the features {', '.join(sorted(set(one.features) ^ set(other.features)))}"
    return "the profile" if one.profile != other.profile else None


def main(paths: list[Path]) -> int:
    builds = {path.stem: units_of(json.loads(path.read_text())) for path in paths}
    built: set[Unit] = set()
    for name, units in builds.items():
        added = {unit for unit, _ in units} - built
        built |= added
        print(f"{name}: {len(added)} new units, of which {sum(unit.is_third_party for unit in added)} are third-party")
    faults = second_variants(builds)
    if faults:
        print("These third-party crates would be compiled twice:", *faults, sep="\n  ", file=sys.stderr)
        print(
            "Enable such a feature in the [dependencies] of tests/Cargo.toml, so that every build has it.",
            file=sys.stderr,
        )
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main([Path(argument) for argument in sys.argv[1:]]))
