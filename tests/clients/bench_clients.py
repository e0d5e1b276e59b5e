"""Runs the benchmark of each language against kv and etcd alternately. scripts/clients/bench calls it."""

import json
import statistics
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from drivers import endpoints
from nodes import ROOT, Node, cluster, get, run, until

# The targets of each language's program; the last is the peer.
TARGETS = {"python": ["kv", "kv-blocking", "etcd"]} | {name: ["kv", "etcd"] for name in ("typescript", "go", "java")}
LOADS = [("put", 1), ("put", 64), ("get", 64)]
ROUNDS = 3
SECONDS = 3

Figures = dict[str, float]


@contextmanager
def etcd(beside: list[Node]) -> Iterator[list[str]]:
    """Runs an etcd member with default settings at the address of each node, on the same disk."""
    peers = ",".join(f"{node.host}=http://{node.host}:2380" for node in beside)
    with ExitStack() as cleanup:
        for node in beside:
            clients, peer = f"http://{node.host}:2379", f"http://{node.host}:2380"
            command: list[str | Path] = [
                "etcd",
                f"--name={node.host}",
                "--data-dir",
                node.directory / f"etcd-{node.host}",
            ]
            command += [f"--listen-client-urls={clients}", f"--advertise-client-urls={clients}"]
            command += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
            command += [f"--initial-cluster={peers}", "--logger=zap", "--log-level=error"]
            cleanup.callback(cleanup.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL)).kill)
        members = [f"{node.host}:2379" for node in beside]
        until(lambda: [get(f"http://{member}/health") for member in members])
        yield members


def measure(language: str, target: str, addresses: list[str], load: tuple[str, int]) -> Figures:
    arguments = [target, ",".join(addresses), *map(str, load), str(SECONDS)]
    figures: Figures = json.loads(run(ROOT / "scripts/clients" / language, "bench", *arguments).splitlines()[-1])
    print(language, target, *load, figures, file=sys.stderr)
    assert figures["errors"] == 0, "requests failed"
    return figures


def median(rounds: list[Figures], name: str) -> float:
    return statistics.median(figures[name] for figures in rounds)


def cells(rounds: list[Figures]) -> str:
    return f"{median(rounds, 'per_second'):,.0f} | {median(rounds, 'p50_ms'):.2f} | {median(rounds, 'p99_ms'):.2f}"


def rows(language: str, ours: list[str], theirs: list[str]) -> Iterator[str]:
    for load in LOADS:
        measured: dict[str, list[Figures]] = {target: [] for target in TARGETS[language]}
        for _ in range(ROUNDS):
            for target, rounds in measured.items():
                rounds.append(measure(language, target, theirs if target == "etcd" else ours, load))
        peer = measured.pop("etcd")
        for target, rounds in measured.items():
            times = [own["per_second"] / other["per_second"] for own, other in zip(rounds, peer, strict=True)]
            name, spread = language + target.removeprefix("kv"), f"{min(times):.1f} to {max(times):.1f}"
            yield f"| {name} | {load[0]}, {load[1]} | {cells(rounds)} | {cells(peer)} | {spread} |"


def main(languages: list[str]) -> None:
    if unknown := set(languages) - set(TARGETS):
        sys.exit(f"no client for {', '.join(sorted(unknown))}: name some of {', '.join(TARGETS)}")
    with cluster() as nodes, etcd(nodes) as members:
        table = [row for language in languages for row in rows(language, endpoints(nodes), members)]
    print(run("etcd", "--version").splitlines()[0], file=sys.stderr)
    print("| client | load, callers | kv /s | p50 ms | p99 ms | etcd /s | p50 ms | p99 ms | times etcd's |")
    print("|---|---|--:|--:|--:|--:|--:|--:|--:|", *table, sep="\n")


if __name__ == "__main__":
    main(sys.argv[1:] or list(TARGETS))
