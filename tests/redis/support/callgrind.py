"""Runs processes under Valgrind's callgrind, and reads their instructions, allocations and system calls."""

import re
import shutil
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from nodes import run

# The entry points of malloc and jemalloc, which Valkey links with a prefix.
ALLOCATES = re.compile(r"(je_)?(malloc|calloc|realloc|mallocx|rallocx|posix_memalign|aligned_alloc)(_with_usize)?")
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
    options = ["--collect-atstart=yes", "--instr-atstart=no", "--collect-systime=yes"]
    options += ["--dump-instr=yes", "--dump-line=no", "--compress-strings=no", "--compress-pos=no"]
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
    """Sums the lines of the dumps of one program. A line of costs has an address, then instructions, then system calls.

    The allocations are the executions of each allocating function's first instruction. Callgrind's own count of calls
    continues while counting is off.
    """
    counts = Counts()
    executions: defaultdict[str, Counter[int]] = defaultdict(Counter)
    function = ""
    is_call = allocates = reads_clock = False
    for line in lines:
        if line.startswith("fn="):
            function = line[3:].rstrip()
            allocates, reads_clock = bool(ALLOCATES.fullmatch(function)), bool(READS_CLOCK.search(function))
        # The line after a call repeats the costs of the callee.
        elif line.startswith("0x") and not is_call:
            address, instructions, system_calls = [*(int(word, 0) for word in line.split()), 0, 0][:3]
            counts.instructions += instructions
            counts.system_calls += 0 if reads_clock else system_calls
            if allocates:
                executions[function][address] += instructions
        is_call = line.startswith("calls=")
    counts.allocations = sum(by_address[min(by_address)] for by_address in executions.values())
    return counts
