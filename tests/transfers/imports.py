"""Interrupts an import, and follows its hints as a user would.

Invariants: after exit code 0 the target equals the model; without further faults, the hints lead to exit code 0.

Not here: the kinds of import (`importers`).
"""

import math
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from contents import Contents, difference
from faults import SIGNALLED, Fault, common_faults, draw_point, reseeded, while_suspended
from importers import FileImporter, Importer, LiveRedis
from relay import Hold, Relay
from servers import Command, wait_for
from tiers import HANG_SECONDS

# The longest chain of hints: a resume is refused, the target is refused, and the third attempt succeeds.
ATTEMPTS_MAX = 3
# The exit codes after which the manual lets a user repeat a command that gave no hint.
REPEATABLE = {3, 4, *SIGNALLED}


@dataclass(frozen=True)
class Interruption:
    """A fault during an import, and a change before the next attempt."""

    name: str
    fault: Fault
    afterwards: Callable[[], object] = lambda: None
    timeout_seconds: int = HANG_SECONDS


@dataclass(frozen=True)
class Link:
    """One direction of a relay, with the bytes of a whole import."""

    name: str
    relay: Relay
    in_replies: bool
    total_bytes: int


class ImportScenario:
    """Imports of one source, each into an empty target."""

    def __init__(self, importer: Importer, log: Callable[[str], None]) -> None:
        """Prepares nothing yet."""
        self.importer, self.log = importer, log
        self.cluster, self.rng = importer.cluster, importer.rng
        # The options that hints have added to the command.
        self.options: list[str] = []
        # The states of the source that the running attempt may have imported.
        self.acceptable: list[Contents] = []
        # Whether the running attempt may have finished before its fault.
        self.was_complete = False
        # Whether an overlapping import has reported success.
        self.must_be_complete = False
        self.hold = Hold(math.inf)

    def interruptions(self) -> list[Interruption]:
        importer, server = self.importer, self.importer.server()
        faults = common_faults(self.cluster, server)
        changes: dict[str, Callable[[], object]] = {"recreate the target": self.recreate_target}
        if importer.can_change():
            changes["change the source"] = self.change_source
        if server:
            changes["restart the server and write to it"] = self.restart_and_change_source
        if isinstance(importer, FileImporter):
            changes["fetch the file again"] = importer.fetch_again
        if importer.is_idempotent:
            faults["run a second import"] = partial(while_suspended, self.overlap)
        listed = [Interruption(name, fault) for name, fault in faults.items()]
        for name, change in changes.items():
            listed.append(Interruption(name, partial(while_suspended, change)))
            listed.append(Interruption(f"SIGTERM, then {name}", faults["SIGTERM"], change))
        if importer.obeys_timeout:
            listed.append(Interruption("stop the node", self.stop_node, timeout_seconds=1))
        return listed

    def run(self, count: int | None) -> None:
        """Injects this many different interruptions, or all."""
        self.importer.change_source()
        links = self.measure_links()
        listed = self.interruptions()
        is_finished = True
        for interruption in reseeded(self.rng, self.rng.sample(listed, count or len(listed))):
            link = self.rng.choice(links)
            point = draw_point(self.rng, link.total_bytes)
            # Otherwise the fault hits the import that the previous fault has interrupted.
            if self.rng.random() < 0.5 and not is_finished:
                is_finished = self.finish()
            is_reached = False
            while not is_reached:
                if is_finished:
                    self.begin()
                self.hold = link.relay.hold_at(point, link.in_replies)
                self.log(f"at byte {point} of {link.total_bytes} of {link.name}: {interruption.name}")
                is_reached, is_finished = self.interrupt(interruption)
                if is_finished and not is_reached:
                    point = min(point, self.hold.passed_bytes()) * 9 // 10
        if not is_finished:
            self.finish()

    def measure_links(self) -> list[Link]:
        """Runs an import without a fault."""
        self.begin()
        node, server = self.cluster.relay, self.importer.server()
        relays = [node, server.relay] if server else [node]
        counted = {relay: relay.hold_at(math.inf).counted_bytes for relay in relays}
        command = self.start()
        command.wait()
        # Requests are mostly data. Replies have similar sizes, so their bytes count the steps.
        links = [
            Link("the requests", node, False, counted[node][False]),
            Link("the replies", node, True, counted[node][True]),
        ]
        if server:
            links.append(Link("the source", server.relay, True, counted[server.relay][True]))
        assert self.conclude(command), "the import failed without a fault"
        return links

    def begin(self) -> None:
        self.log("empty the target")
        self.importer.empty_target()
        self.options = []

    def start(self, timeout_seconds: int = HANG_SECONDS) -> Command:
        self.acceptable, self.was_complete, self.must_be_complete = [self.importer.model], False, False
        return self.spawn(timeout_seconds)

    def spawn(self, timeout_seconds: int = HANG_SECONDS) -> Command:
        arguments = [f"--timeout={timeout_seconds}s", *self.importer.arguments(), *self.options]
        return Command(self.cluster, arguments, self.importer.stdin())

    def interrupt(self, interruption: Interruption) -> tuple[bool, bool]:
        """Returns whether the import reached the point, and whether it succeeded."""
        command = self.start(interruption.timeout_seconds)
        wait_for(lambda: self.hold.is_reached or command.has_ended(), "the import to reach its point")
        is_reached = self.hold.is_reached
        try:
            if is_reached:
                interruption.fault(command)
        finally:
            self.hold.release()
        has_succeeded = command.wait() == 0
        if is_reached and not has_succeeded:
            interruption.afterwards()
        return is_reached, self.conclude(command)

    def finish(self) -> bool:
        assert any(self.conclude(self.start()) for _ in range(ATTEMPTS_MAX)), "the hints do not lead to success"
        return True

    def conclude(self, command: Command) -> bool:
        """Checks the target if the command has succeeded, and otherwise follows its hint."""
        code = command.wait()
        self.log(f"kvctl {' '.join(command.arguments)}\n    exit code {code}: {command.output().strip()[-700:]}")
        if (code == 0 and not self.was_complete) or self.must_be_complete:
            self.check_target()
        self.importer.after_attempt(code == 0)
        if code != 0:
            self.follow_hint(code, command.output())
        return code == 0

    def check_target(self) -> None:
        found = self.importer.target()
        assert found in self.acceptable, f"success was reported, but {difference(found, self.acceptable[-1])}"

    def follow_hint(self, code: int, output: str) -> None:
        if "send it CLIENT UNPAUSE" in output:
            assert isinstance(self.importer, LiveRedis)
            self.importer.redis.client().client_unpause()
        if resume := re.search(r"resume with ((?:--[a-z-]+ [0-9a-f.]+ ?)+)", output):
            self.options = resume[1].split()
        elif "import the whole source again" in output:
            self.options = []
        elif re.search("start again with --overwrite|--overwrite deletes them first", output):
            self.options = ["--overwrite"]
        elif "import into a new keyspace" in output:
            self.begin()
        elif not re.search("run the import again|repeat the (same command|import)", output):
            assert code in REPEATABLE, "the error does not say how to continue"

    def note_completeness(self) -> None:
        self.was_complete = self.importer.target() == self.importer.model

    def recreate_target(self) -> None:
        self.note_completeness()
        self.importer.recreate_target()

    def change_source(self) -> None:
        if self.importer.follows_changes():
            self.acceptable = []
        self.importer.change_source()
        self.acceptable.append(self.importer.model)

    def restart_and_change_source(self) -> None:
        server = self.importer.server()
        assert server
        # The restart ends the pause of a finished cut-over.
        self.note_completeness()
        server.restart()
        if self.importer.can_change():
            self.change_source()

    def stop_node(self, command: Command) -> None:
        self.cluster.node.kill()
        self.hold.release()
        command.wait()
        self.cluster.start()

    def overlap(self) -> None:
        second = self.spawn()
        code = second.wait()
        self.log(f"the second import: exit code {code}: {second.output().strip()[-700:]}")
        if code == 0:
            self.check_target()
            self.must_be_complete = True
