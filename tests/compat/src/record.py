"""Records the behaviour of a released version, so that later versions can be checked against it."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import apply
import archives
import chart
import cookbook
import data
import etcd_data
import features
import public_types
import replay
import rest
import scenario
import standby
import storage
import usage
import wire
from version import RELEASES, Version, parser

# In this order: the data fixtures are written with the recorded schema.
PARTS: dict[str, Callable[[Version, Path], None]] = {
    "types": public_types.record,
    "wire": wire.record,
    "help": usage.record,
    "cli": partial(scenario.record, "basic"),
    "cli-secure": partial(scenario.record, "secure"),
    "outage": partial(scenario.record, "outage"),
    "rest": rest.record,
    "data": data.record,
    "features": features.record,
    "etcd": etcd_data.record,
    "storage": storage.record,
    "replay": replay.record,
    "archives": archives.record,
    "standby": standby.record,
    "apply": apply.record,
    "chart": chart.record,
    "cookbook": cookbook.record,
}


def main() -> None:
    options = parser("record", __doc__)
    options.add_argument("commit", help="the short commit hash of the release, which names its directory")
    options.add_argument("parts", nargs="*", metavar="PART", help=f"only these of {', '.join(PARTS)}")
    chosen = options.parse_args()
    unknown = [part for part in chosen.parts if part not in PARTS]
    if unknown:
        options.error(f"there is no part {unknown[0]}, only {', '.join(PARTS)}")
    if not chosen.commit.isalnum():
        options.error(f"{chosen.commit} is not a commit hash")
    version = Version.chosen(chosen)
    if version.run(f"git cat-file -e {chosen.commit}^{{commit}}").returncode != 0:
        options.error(f"this clone does not hold commit {chosen.commit}")
    release = RELEASES / chosen.commit
    release.mkdir(exist_ok=True)
    for part, record in PARTS.items():
        if part in (chosen.parts or PARTS):
            print(f"recording {part}", flush=True)
            record(version, release)


if __name__ == "__main__":
    main()
