"""The emulated clock, the nodes' counters, and the processes that run by that clock.

Not here: slowing a process down (slow_motion.c).
"""

import mmap
import os
import shutil
import struct
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, NamedTuple

from emulation import BenchmarkError

SYNC_MICROSECONDS = 250
# The slowdown between two loads. At full speed, the nodes would compete for the real cores and hold elections.
FAST_FORWARD_SLOWDOWN = 2
# A new pace begins after this real time, in which every waiting thread has woken up once.
NOTICE_SECONDS = 0.2
# The data is kept in memory if this much is free there.
MEMORY_DIRECTORY, MEMORY_BYTES_MIN = Path("/dev/shm"), 4 << 30

# The layout of the shared page, in words of eight bytes. It must match slow_motion.c.
PAGE_BYTES = 8192
WALL_OFFSET, SYNC_TIME, PACE_BEFORE, PACE_AFTER, COUNTERS, WORDS_PER_NODE = 0, 1, 2, 5, 8, 8


class Pace(NamedTuple):
    """From the real time `real_ns` on, the emulated clock advances from `emulated_ns` at 1/slowdown."""

    real_ns: int
    emulated_ns: int
    slowdown: int

    def at(self, real_ns: int) -> int:
        return self.emulated_ns + (real_ns - self.real_ns) // self.slowdown


class Counters(NamedTuple):
    """The totals of one node. `lost_ns` is the emulated time in which its threads had no real core."""

    cpu_ns: int
    lost_ns: int
    sends: int


class Reading(NamedTuple):
    """The counters of all nodes at one emulated time."""

    seconds: float
    nodes: Sequence[Counters]


def compile_library(directory: Path) -> Path:
    library, source = directory / "slow_motion.so", Path(__file__).with_name("slow_motion.c")
    flags = ["-std=gnu23", "-O2", "-Wall", "-Wextra", "-shared", "-fPIC"]
    try:
        subprocess.run(["cc", *flags, "-o", library, source, "-ldl"], check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise BenchmarkError(f"cannot compile {source.name}, which needs a C23 compiler as cc: {error}") from error
    return library


class Machines:
    """The machines of one cluster. They run at full speed until `slow_down` is called."""

    def __init__(self, library: Path, cleanup: ExitStack) -> None:
        """`cleanup` kills the processes and removes their data."""
        has_room = MEMORY_DIRECTORY.is_dir() and shutil.disk_usage(MEMORY_DIRECTORY).free > MEMORY_BYTES_MIN
        scratch = tempfile.TemporaryDirectory(prefix="kv-bench-", dir=MEMORY_DIRECTORY if has_room else None)
        self.directory = Path(cleanup.enter_context(scratch))
        self._cleanup, self._nodes = cleanup, 0
        page = self.directory / "page"
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("KV_")}
        self._environment |= {"LD_PRELOAD": str(library), "SLOW_MOTION_PAGE": str(page)}
        with page.open("w+b") as file:
            file.truncate(PAGE_BYTES)
            self._page = mmap.mmap(file.fileno(), PAGE_BYTES)
        now = time.monotonic_ns()
        self._pace = Pace(now, now, 1)
        self._store(WALL_OFFSET, [time.time_ns() - now])
        self._store(SYNC_TIME, [SYNC_MICROSECONDS * 1000])
        self._store(PACE_BEFORE, self._pace)
        self._store(PACE_AFTER, self._pace)

    def _store(self, first_word: int, values: Sequence[int]) -> None:
        """Writes whole words in order. A new pace thus shows its future start before its other fields change."""
        words = memoryview(self._page).cast("q")
        for index, value in enumerate(values, first_word):
            words[index] = value

    def slow_down(self, slowdown: int) -> None:
        """From the return on, an emulated second takes this many real seconds."""
        start = time.monotonic_ns() + int(NOTICE_SECONDS * 1e9)
        self._store(PACE_BEFORE, self._pace)
        self._pace = Pace(start, self._pace.at(start), slowdown)
        self._store(PACE_AFTER, self._pace)
        time.sleep(NOTICE_SECONDS * 1.25)

    @contextmanager
    def fast_forward(self) -> Iterator[None]:
        """Speeds the clock up for work that is not measured."""
        slowdown = self._pace.slowdown
        self.slow_down(FAST_FORWARD_SLOWDOWN)
        yield
        self.slow_down(slowdown)

    def now(self) -> float:
        """The emulated time in seconds."""
        return self._pace.at(time.monotonic_ns()) / 1e9

    def sleep(self, emulated_seconds: float) -> None:
        time.sleep(emulated_seconds * self._pace.slowdown)

    def read(self) -> Reading:
        offsets = (8 * (COUNTERS + WORDS_PER_NODE * node) for node in range(self._nodes))
        return Reading(self.now(), [Counters(*struct.unpack_from("3q", self._page, offset)) for offset in offsets])

    def start_node(self, command: Sequence[str], log: Path) -> subprocess.Popen[str]:
        """Starts a process with a core for each thread, a disk, and counters."""
        slot = {"SLOW_MOTION_SLOT": str(self._nodes)}
        self._nodes += 1
        with log.open("w") as file:
            return self._start(command, slot, file)

    def start_client(self, command: Sequence[str]) -> subprocess.Popen[str]:
        """Starts a process that has the emulated clock, but computes at full speed."""
        return self._start(command, {}, subprocess.PIPE)

    def _start(self, command: Sequence[str], variables: dict[str, str], output: IO[str] | int) -> subprocess.Popen[str]:
        environment = self._environment | variables
        process = subprocess.Popen(
            command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output, text=True, process_group=0
        )
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        return process
