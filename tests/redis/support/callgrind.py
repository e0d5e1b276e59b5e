"""Runs processes under Valgrind's callgrind, and reads their instructions, allocations and system calls."""

import re
import shutil
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from nodes import run

# The entry points of malloc and jemalloc, which Valkey links with a prefix.
ALLOCATES = re.compile(r"(je_)?(malloc|calloc|realloc|mallocx|rallocx|posix_memalign|aligned_alloc)(_with_usize)?('\d+)?")
# Outside Valgrind, reading a clock is no system call.
READS_CLOCK = re.compile(r"clock_gettime|gettimeofday|^time\b|getcpu")
# Callgrind counts one instruction for each byte that `rep movsb` or `rep stosb` handles, so glibc must use its loops.
VARIABLES = {"GLIBC_TUNABLES": ":".join(f"glibc.cpu.x86_rep_{name}_threshold={1 << 30}" for name in ("movsb", "stosb"))}


@dataclass
class Counts:
    """The work of processes in user space."""

    instructions: int = 0
    allocations: int = 0
    system_calls: int = 0


def command(directory: Path, toggled: Sequence[str] = ()) -> list[str]:
    """The words that run a program under callgrind. It counts nothing until `start_counting`.

    `toggled` has patterns of functions during which counting is off, or on again if it was off.
    """
    toggles = [f"--toggle-collect={pattern}" for pattern in toggled]
    options = ["--collect-atstart=yes", "--instr-atstart=no", "--collect-systime=yes", "--compress-strings=no"]
    files = [f"--callgrind-out-file={directory}/%p", f"--log-file={directory}/valgrind-%p.log"]
    return [shutil.which("valgrind") or "valgrind", "--tool=callgrind", "--fair-sched=yes", *toggles, *options, *files]


def start_counting(pids: Sequence[int]) -> None:
    run("callgrind_control", "--instr=on", *map(str, pids))


def reset(pids: Sequence[int]) -> None:
    run("callgrind_control", "--zero", *map(str, pids))


def dump(pids: Sequence[int], directory: Path) -> list[Path]:
    """Returns a file for each process, with its counts since the last reset."""
    run("callgrind_control", "--dump", *map(str, pids))
    return [max(directory.glob(f"{pid}.*"), key=lambda file: int(file.suffix[1:])) for pid in pids]


def parse(lines: Iterable[str]) -> Counts:
    """Sums the lines of dumps. A line of costs has a position, then instructions, then system calls."""
    counts = Counts()
    function = callee = ""
    is_call = False
    for line in lines:
        name, _, value = line.rstrip("\n").partition("=")
        if name == "fn":
            function = value
        elif name == "cfn":
            callee = value
        elif name == "calls":
            is_call = True
            if ALLOCATES.fullmatch(callee) and not ALLOCATES.fullmatch(function):
                counts.allocations += int(value.split()[0])
        elif line[:1] in "0123456789+-*" and line.strip():
            # The line after a call repeats the costs of the callee.
            if not is_call:
                instructions, system_calls = [*map(int, line.split()[1:3]), 0, 0][:2]
                counts.instructions += instructions
                counts.system_calls += 0 if READS_CLOCK.search(function) else system_calls
            is_call = False
    return counts
