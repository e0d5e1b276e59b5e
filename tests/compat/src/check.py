"""Checks that a build is compatible with the programs, scripts and data of released versions, part by part."""

import sys
import time
from collections.abc import Callable, Iterator
from functools import partial

import apply
import archives
import chart
import client
import cookbook
import data
import etcd_data
import features
import keys
import public_types
import replay
import rest
import scenario
import standby
import storage
import usage
import wire
from version import Finding, Version, parser

PARTS: dict[str, Callable[[Version], Iterator[Finding]]] = {
    "wire": wire.check,
    "help": usage.check,
    "cli": partial(scenario.check, "basic"),
    "cli-secure": partial(scenario.check, "secure"),
    "rest": rest.check,
    "data": data.check,
    "features": features.check,
    "keys": keys.check,
    "etcd": etcd_data.check,
    "storage": storage.check,
    "replay": replay.check,
    "archives": archives.check,
    "standby": standby.check,
    "apply": apply.check,
    "chart": chart.check,
    "outage": partial(scenario.check, "outage"),
    "client": client.check,
    **{f"types-{language}": partial(public_types.check, language) for language in cookbook.SOURCES},
    **{f"cookbook-{language}": partial(cookbook.check, language) for language in cookbook.SOURCES},
}
FAULTS_SHOWN = 20


def main() -> bool:
    options = parser("check", __doc__)
    options.add_argument("parts", nargs="*", metavar="PART", help=f"only these of {', '.join(PARTS)}")
    chosen = options.parse_args()
    unknown = [part for part in chosen.parts if part not in PARTS]
    if unknown:
        options.error(f"there is no part {unknown[0]}, only {', '.join(PARTS)}")
    version = Version.chosen(chosen)
    passed = failed = 0
    for part in chosen.parts or PARTS:
        began = time.monotonic()
        for what, faults in findings(part, version):
            print(f"{'FAILED' if faults else 'passed'}  {part}: {what}", flush=True)
            for fault in faults[:FAULTS_SHOWN]:
                print(f"        {fault}")
            if len(faults) > FAULTS_SHOWN:
                print(f"        and {len(faults) - FAULTS_SHOWN} more")
            passed, failed = passed + (not faults), failed + bool(faults)
        print(f"{part} took {time.monotonic() - began:.1f} s", flush=True)
    print(f"{passed} passed, {failed} failed")
    return failed > 0


def findings(part: str, version: Version) -> Iterator[Finding]:
    """The findings of a part. An exception that aborts the part is reported as a fault."""
    try:
        yield from PARTS[part](version)
    except Exception as error:
        yield "runs to completion", f"{type(error).__name__}: {error}".splitlines()


if __name__ == "__main__":
    sys.exit(main())
