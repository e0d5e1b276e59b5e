"""Records the attempts of the long tier's stages, and derives resumption and the report from these records.

The scripts call it through `proof_results` (scripts/lib/last-results.sh). Users run scripts/proof.
"""

import argparse
import subprocess
import sys
from collections.abc import Sequence
from datetime import date
from pathlib import Path

from markdown import replace_block
from proof_page import page
from proof_records import CHECK, PARTS, Part, Plan, Record, Result
from proof_store import Store, read_lines, read_parts
from proof_summary import readme_summary

RECORDS = "tests/proof"
# The mutants that existed when the pages were written, so that adding a mutant does not outdate the pages.
MUTANTS = f"{RECORDS}/mutants.txt"


def pages(root: Path) -> dict[Path, str]:
    """The text that each generated page should have."""
    parts = read_parts(root / RECORDS)
    lines = (root / RECORDS / "stages.txt").read_text().splitlines()
    stages = {name: stages for name, *stages in map(str.split, lines)}
    readme = root / "README.md"
    return {
        root / "docs/results/tests.md": page(parts, stages, read_lines(root / MUTANTS)),
        readme: replace_block(readme.read_text(), "proof", readme_summary(parts)),
    }


def age(root: Path, committed: str, commit: str, code_files: Sequence[str]) -> str:
    """The days since a commit was made and, if the clone has it, how many later commits changed the code."""
    days = (date.today() - date.fromisoformat(committed[:10])).days
    command = ["git", "rev-list", "--count", "--no-merges", f"{commit.removesuffix('-dirty')}..HEAD", "--", *code_files]
    later = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    return f"age in days: {days}" + (f", in commits: {later.stdout.strip()}" if later.returncode == 0 else "")


def status(store: Store, arguments: argparse.Namespace) -> None:
    for name in PARTS:
        part = store.read(name)
        if not part.latest:
            print(f"  {name:<12} no result")
            continue
        (committed, commit), *newer = part.tested_commits
        details = [age(arguments.root, committed, commit, arguments.code_files)]
        if newer:
            details.append(f"newer commits with results: {len(newer)}")
        if part.timed_stages:
            details.append(f"minutes after the build: {part.minutes}")
        if failed := dict.fromkeys(failure.stage for failure in part.failures):
            details.append(f"failures that stand: {' '.join(failed)}")
        print(f"  {name:<12} {part.outcome:<10} on {part.records[-1].date} at {commit}; {'; '.join(details)}")


def due(store: Store, arguments: argparse.Namespace) -> None:
    print(*(name for name in PARTS if name != CHECK and not store.read(name).passed_on(arguments.code)))


def resume(store: Store, arguments: argparse.Namespace) -> None:
    store.close(arguments.part)
    part = store.read(arguments.part)
    resumes = part.resumes(restart=arguments.restart, only=arguments.only)
    stages = part.remaining(arguments.stages, restart=arguments.restart, only=arguments.only, product=arguments.product)
    if resumes and part.outdated_stages(arguments.product):
        print("The product's code has changed, so the earlier results of the check no longer count.", file=sys.stderr)
    print(*stages, end="|")
    print(part.records[-1].seed if resumes and part.records else "")


def all_mutants(root: Path) -> set[str]:
    return {file.stem for file in root.glob("tests/mutants/*.patch")}


def unchanged_mutants(root: Path, part: Part) -> set[str]:
    """The mutants whose patch is as it was when a test caught it. A commit that the clone lacks counts as a change."""

    def is_unchanged(name: str, commit: str) -> bool:
        command = ["git", "diff", "--quiet", commit, "--", f"tests/mutants/{name}.patch"]
        return subprocess.run(command, cwd=root, capture_output=True, check=False).returncode == 0

    catches = part.catches("mutants", all_mutants(root))
    return {run.text("name") for run in catches if is_unchanged(run.text("name"), run.text("commit"))}


def begin(store: Store, arguments: argparse.Namespace) -> None:
    part = store.read(arguments.part)
    names = ("commit", "committed", "code", "product", "seed", "machine")
    conditions = {name: getattr(arguments, name) for name in names}
    attempt = Record(stage="", result=Result.PLANNED, date=date.today().isoformat(), **conditions)
    # The stage of the mutants takes hours, so it resumes at a mutant, unless --stage names it.
    keeps_catches = not arguments.only and part.resumes(restart=arguments.restart, only=[])
    mutants = all_mutants(arguments.root) if keeps_catches else set()
    if arguments.changed:
        mutants = unchanged_mutants(arguments.root, part)
    records = part.opening(attempt, Plan(arguments.stages, arguments.known, arguments.plan), mutants)
    store.append(part.name, records)
    store.logs(part.name).symlink_to(arguments.logs)
    (arguments.logs / "caught").write_text("".join(f"{run.text('name')}\n" for each in records for run in each.runs))


def end(store: Store, arguments: argparse.Namespace) -> None:
    store.end_stage(arguments.part, arguments.stage, arguments.result)


def close(store: Store, arguments: argparse.Namespace) -> None:
    store.close(arguments.part)


def publish(store: Store, _: argparse.Namespace) -> None:
    store.publish()


def report(_: Store, arguments: argparse.Namespace) -> None:
    (arguments.root / MUTANTS).write_text("".join(f"{name}\n" for name in sorted(all_mutants(arguments.root))))
    for file, text in pages(arguments.root).items():
        file.write_text(text)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("root", type=Path, help="the checkout")
    parser.add_argument("pending", type=Path, help="the directory of the records that are not published yet")
    subparsers = parser.add_subparsers(required=True)
    commands = {}
    for run, description in [
        (status, "prints each part's result"),
        (due, "prints the long parts that have not passed on this code"),
        (resume, "prints STAGES|SEED for the next attempt; the seed is empty unless it continues the last"),
        (begin, "opens an attempt, and lists the mutants that need not run again in LOGS/caught"),
        (end, "records a stage that has ended"),
        (close, "ends the open attempt"),
        (publish, "moves the records of the parts that are not running to tests/proof"),
        (report, "writes the pages"),
    ]:
        commands[run] = subparsers.add_parser(run.__name__, help=description)
        commands[run].set_defaults(run=run)
    commands[status].add_argument("code_files", nargs="+", help="pathspecs of git")
    commands[due].add_argument("code")
    for run in (resume, begin, end, close):
        commands[run].add_argument("part", choices=PARTS)
    for run in (resume, begin):
        commands[run].add_argument("--restart", action="store_true")
        commands[run].add_argument("--product", required=True, help="the hash of the sources of kv-node and kvctl")
        commands[run].add_argument("--only", type=str.split, required=True)
        commands[run].add_argument("--stages", type=str.split, required=True)
    for name in ("commit", "committed", "code", "seed", "machine"):
        commands[begin].add_argument(f"--{name}", required=True)
    commands[begin].add_argument("--changed", action="store_true", help="keeps the catches of unchanged mutants")
    commands[begin].add_argument("--logs", type=Path, required=True)
    commands[begin].add_argument("--known", type=str.split, required=True, help="all stages, and those that they need")
    commands[begin].add_argument("--plan", type=str.split, required=True, help="the stages of this attempt")
    commands[end].add_argument("stage")
    commands[end].add_argument("result", type=Result)
    return parser.parse_args()


def main() -> None:
    arguments = parse_arguments()
    try:
        arguments.run(Store(arguments.root / RECORDS, arguments.pending), arguments)
    except (OSError, ValueError) as error:
        sys.exit(f"results of the long tier: {error}")


if __name__ == "__main__":
    main()
