"""The scenarios of the Lock and Election services. As in etcd_scenarios.py, they state no expected response.

The keys show when a response is due: a call waits while an older key has its prefix. Each step awaits the due
responses before the next write, so even their revisions are comparable.
"""

import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from etcd_api import ALL_KEYS, Message, Responses
from etcd_scenarios import HOUR
from etcd_session import Scenario, Session, Watcher, over_json, poll
from request_generator import INT64_MAX, INT64_MIN, Fields
from transcript import render

# The prefix of the first name covers the keys of the second, but not those of the third.
NAMES = [b"a", b"a/b", b"a\xff"]
VALUES = [b"", b"1", b"2"]


@dataclass
class Contender:
    """A call of Lock or Campaign, with a lease of its own."""

    method: str
    name: bytes
    lease: int
    revision: int
    # None after the response.
    call: Responses | None
    has_waited: bool = False

    @property
    def key(self) -> bytes:
        return b"%s/%x" % (self.name, self.lease)

    def leader_key(self) -> Fields:
        return {"name": self.name, "key": self.key, "rev": self.revision, "lease": self.lease}


@dataclass
class Observer:
    """A call of Observe."""

    call: Responses
    leader: Message = None


class Contest:
    """Draws the steps of contenders and observers. Locks and elections share their names."""

    def __init__(self, session: Session, seed: int) -> None:
        """Sends nothing yet."""
        self.session = session
        self.random = random.Random(seed)
        self.leases = itertools.count(9)
        self.contenders: list[Contender] = []
        self.observers: dict[bytes, Observer] = {}

    def await_write(self) -> None:
        client = self.session.store.clients[0]
        poll(lambda: client.call("Range", key=b"a").header.revision > self.session.revision, "the service's write")

    def join(self, method: str, name: bytes) -> None:
        lease = next(self.leases) * self.random.choice([1, -1, 1 << 48])
        self.session.call("LeaseGrant", ID=lease, TTL=HOUR)
        value = {"value": self.random.choice(VALUES)} if method == "Campaign" else {}
        call = self.session.start(method, name=name, lease=lease, **value)
        self.contenders.append(Contender(method, name, lease, self.session.revision + 1, call))
        self.await_write()

    def observe(self, name: bytes) -> None:
        if name in self.observers:
            self.observers[name].call.close()
        self.observers[name] = Observer(self.session.start("Observe", name=name))

    def leave(self, contender: Contender) -> None:
        # A waiting candidate that loses its key is a case of test_service_differences.py.
        if contender.call and (contender.method == "Campaign" or self.random.random() < 0.5):
            self.session.transcript.covered.add(f"{contender.method}: cancelled")
            contender.call.close()
            contender.call = None
            self.await_write()
        elif self.random.random() < 0.4:
            self.session.call("LeaseRevoke", ID=contender.lease)
        elif contender.method == "Lock":
            self.session.call("Unlock", key=contender.key)
        else:
            self.session.call("Resign", leader=contender.leader_key())

    def repeat(self, holder: Contender) -> None:
        value = {"value": self.random.choice(VALUES)} if holder.method == "Campaign" else {}
        self.session.call(holder.method, name=holder.name, lease=holder.lease, **value)

    def settle(self) -> list[Contender]:
        """Records the responses that are due, and returns the contenders that still have their keys."""
        found = {kv.key: kv for kv in self.session.call("Range", **ALL_KEYS, sort_target="CREATE").kvs}
        first = {name: next((found[key] for key in found if key.startswith(name + b"/")), None) for name in NAMES}
        for one in self.contenders:
            oldest = first[one.name]
            if one.call and not (oldest and oldest.create_revision < one.revision):
                self.session.receive(one.call)
                one.call.close()
                one.call = None
            elif one.call and one.key in found:
                assert one.call.responses.empty(), f"{one} did not wait: {one.call.receive()}"
                one.has_waited = True
                self.session.transcript.covered.add(f"{one.method}: blocked")
        for name, observer in self.observers.items():
            if first[name] and first[name] != observer.leader:
                self.session.receive(observer.call)
            observer.leader = first[name]
        return [one for one in self.contenders if one.key in found]

    def step(self) -> None:
        present = self.settle()
        # test_service_differences.py repeats a call that has waited, and changes the key of a waiting call.
        prompt = [one for one in present if not one.has_waited]
        holders = [one for one in present if not one.call]
        gone = [one for one in self.contenders if one not in present]
        call, choice = self.session.call, self.random.choice
        actions: dict[Callable[[], object], float] = {
            lambda: self.join(choice(["Lock", "Campaign"]), choice(NAMES)): 10 - len(present),
            lambda: self.leave(choice(present)): len(present) * 0.7,
            lambda: self.repeat(choice(prompt)): bool(prompt),
            lambda: call("Proclaim", leader=choice(holders).leader_key(), value=choice(VALUES)): 2 * bool(holders),
            lambda: call("Proclaim", leader=choice(gone).leader_key()): bool(gone),
            lambda: call("Leader", name=choice(NAMES)): 1,
            lambda: self.observe(choice(NAMES)): 1,
        }
        self.random.choices(list(actions), list(actions.values()))[0]()


def generated_locks(seed: int, steps: int, session: Session) -> None:
    watcher = Watcher(session)
    watcher.create(**ALL_KEYS, prev_kv=True)
    contest = Contest(session, seed)
    for _ in range(steps):
        contest.step()
    while present := contest.settle():
        contest.leave(present[0])
    watcher.finish()


def lock_arguments(session: Session) -> None:
    for lease in (1, INT64_MAX, INT64_MIN):
        session.call("LeaseGrant", ID=lease, TTL=HOUR)
    for method in ("Lock", "Campaign"):
        for name, lease in [(b"", 1), (b"a/", INT64_MAX), (b"\xff\0", INT64_MIN), (b"unknown lease", 2)]:
            session.call(method, name=name, lease=lease)
            session.call("Leader", name=name)
        session.call("DeleteRange", **ALL_KEYS, prev_kv=True)

    session.call("Put", key=b"plain")
    for key in (b"", b"missing", b"plain"):
        session.call("Unlock", key=key)
    won = session.call("Campaign", name=b"a", lease=1, value=b"first").leader
    leader = {"name": won.name, "key": won.key, "rev": won.rev, "lease": won.lease}
    changes: list[Fields] = [{"rev": 1}, {"rev": 0}, {"key": b""}, {"key": b"b"}, {"key": b"b", "rev": 0}]
    changes += [{"lease": 2}, {"lease": INT64_MAX}, {"name": b"other"}, {}]
    for method in ("Proclaim", "Resign"):
        session.call(method)
        for change in changes:
            session.call(method, leader=leader | change)
            session.call("Range", **ALL_KEYS)

    # Without a lease, the server grants one with an id of its own choice.
    for method in ("Lock", "Campaign"):
        client = session.store.clients[0]
        client.call(method, name=b"unleased")
        kv = client.call("Leader", name=b"unleased").kv
        granted = client.call("LeaseTimeToLive", ID=kv.lease).grantedTTL
        session.transcript.add(f"{method} without a lease", render([kv.key == b"unleased/%x" % kv.lease, granted]))
        client.call("LeaseRevoke", ID=kv.lease)


def foreign_key(session: Session) -> None:
    """An ordinary key of the prefix blocks waiters, also after a compaction and a change of its value."""
    contest = Contest(session, 0)
    session.call("Put", key=b"a/plain")
    contest.join("Lock", b"a")
    contest.settle()
    session.call("Compact", revision=session.revision)
    session.call("Put", key=b"a/plain", value=b"changed")
    contest.join("Campaign", b"a")
    contest.settle()
    session.call("DeleteRange", key=b"a/plain")
    while present := contest.settle():
        contest.leave(present[0])


RECORDED: dict[str, Scenario] = {
    "lock_arguments": lock_arguments,
    "foreign_key": foreign_key,
    "locks_seed": partial(generated_locks, 0, 100),
    "json_locks_seed": partial(over_json, 1, partial(generated_locks, 1, 50)),
}
