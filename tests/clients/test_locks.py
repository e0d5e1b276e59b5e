"""Leases, locks and elections of each client, and of all together."""

import unittest
from concurrent.futures import Future, wait

from drivers import Handle, Json, clients, for_each_client, fresh, puts
from nodes import WAIT_SECONDS, until
from tiers import long_tier


def claims(kv: Handle, name: str) -> list[tuple[str, str, bool]]:
    return [(one["owner"], one["mode"], one["holds"]) for one in kv.call("claims", name=name)["claims"]]


def await_claims(kv: Handle, name: str, expected: list[tuple[str, str, bool]]) -> None:
    until(lambda: unittest.TestCase().assertEqual(claims(kv, name), expected))


def candidates(kv: Handle, name: str) -> list[str]:
    return kv.keys(prefix=f"lock:{{{name}}}:")


def guarded(kv: Handle, lock: Handle, key: str) -> bool:
    return bool(kv.call("batch", guard=lock.fields["lock"], conditions=[], operations=puts({key: "v"}))["applied"])


@long_tier("leases of a few seconds must be renewed in time")
class Leases(unittest.TestCase):
    """Keys that exist only while their writer renews its lease."""

    @for_each_client
    def test_a_lease_is_renewed_past_its_ttl_until_it_is_revoked(self, kv: Handle) -> None:
        # The client renews when two thirds of the TTL remain, which must outlast a stall of several seconds.
        key, timer, lease = fresh(), fresh(), kv.make("lease", ttl_ms=6000)
        kv.call("put", key=key, value="here", **lease.fields)
        # Without renewals, the lease would expire before this key, and the lease's keys a second after the lease.
        kv.call("put", key=timer, value="", ttl_ms=9000)
        until(lambda: self.assertIsNone(kv.value(timer)))
        self.assertEqual(kv.value(key), "here")
        lease.call("revoke")
        until(lambda: self.assertIsNone(kv.value(key)))

    @for_each_client
    def test_the_owner_is_notified_when_its_lease_is_lost(self, kv: Handle) -> None:
        lease = kv.make("lease", ttl_ms=4500)
        lost = lease.send("lost")
        self.assertTrue(kv.call("delete", key=f"lease:{lease.created['lease_id']}")["deleted"])
        lost.result(WAIT_SECONDS)


class Locks(unittest.TestCase):
    """Locks are granted in the order of their claims."""

    def test_all_languages_take_turns_with_one_lock(self) -> None:
        name, first = fresh(), clients()[0]
        held, waiting = first.make("lock", name=name, owner="first one", ttl_ms=600_000), []
        expected = [("first one", "exclusive", True)]
        for kv in clients():
            lock = Handle(kv.language, {"lock": fresh()})
            waiting.append((lock, kv.send("lock", name=name, owner=kv.language, ttl_ms=600_000, **lock.fields)))
            expected.append((kv.language, "exclusive", False))
            await_claims(first, name, expected)
        self.assertEqual([claims(kv, name) for kv in clients()], [expected] * len(clients()))
        token = int(held.created["token"])
        for index, (lock, turn) in enumerate(waiting):
            self.assertFalse(wait([later for _, later in waiting[index:]], timeout=0.1).done)
            held.call("release")
            held, before, token = lock, token, int(turn.result(WAIT_SECONDS)["token"])
            self.assertGreater(token, before)
        held.call("release")
        self.assertEqual(claims(first, name), [])

    @for_each_client
    def test_a_free_lock_is_granted_immediately_and_a_timed_out_waiter_leaves_no_claim(self, kv: Handle) -> None:
        for mode, holders in (("exclusive", 1), ("shared", 3), ("among:2", 2)):
            name = fresh()
            held = [kv.make("lock", name=name, mode=mode, owner="o", ttl_ms=600_000, wait_ms=0) for _ in range(holders)]
            # A client may give up before its claim is withdrawn. No claim would expire while the test waits.
            late = kv.make("lock", name=name, mode=mode.replace("shared", "exclusive"), ttl_ms=600_000, wait_ms=200)
            self.assertIsNone(late.created["token"])
            await_claims(kv, name, [("o", mode, True)] * holders)
            for lock in held:
                lock.call("release")

    @long_tier("a lock of six seconds must be renewed in time")
    @for_each_client
    def test_a_holder_that_lost_its_lock_is_notified_and_its_guarded_writes_fail(self, kv: Handle) -> None:
        name, key = fresh(), fresh()
        lock = kv.make("lock", name=name, ttl_ms=6000)
        self.assertTrue(guarded(kv, lock, key + "held"))
        (claim,) = kv.keys(prefix=f"lock:{{{name}}}:")
        kv.call("delete", key=claim)
        self.assertFalse(guarded(kv, lock, key + "lost"))
        lock.call("lost")
        self.assertEqual(kv.keys(prefix=key), [key + "held"])


class Elections(unittest.TestCase):
    """Candidates lead in the order in which they campaigned."""

    @for_each_client
    def test_an_observer_sees_a_leader_elected_and_resigning(self, kv: Handle) -> None:
        name = fresh()
        observer = kv.make("observe", name=name)
        self.assertEqual([observer.call("next_leader"), kv.call("leader", name=name)], [{"leader": None}] * 2)
        term = kv.make("campaign", name=name, value="host a:1", ttl_ms=600_000)
        elected = {"leader": {"value": "host a:1", "token": term.created["token"]}}
        self.assertEqual([observer.call("next_leader"), kv.call("leader", name=name)], [elected] * 2)
        self.assertTrue(guarded(kv, term, fresh()))
        term.call("release")
        self.assertEqual([observer.call("next_leader"), kv.call("leader", name=name)], [{"leader": None}] * 2)
        observer.call("stop")

    @for_each_client
    def test_a_deposed_leader_writes_nothing(self, kv: Handle) -> None:
        name, key = fresh(), fresh()
        term = kv.make("campaign", name=name, value="v", ttl_ms=600_000)
        (claim,) = candidates(kv, name)
        kv.call("delete", key=claim)
        self.assertEqual([guarded(kv, term, key), kv.value(key)], [False, None])

    def test_all_languages_lead_in_turn_and_agree_on_the_leader(self) -> None:
        name, first = fresh(), clients()[0]
        terms: list[tuple[Handle, Future[Json]]] = []
        for kv in clients():
            term = Handle(kv.language, {"lock": fresh()})
            terms.append((term, kv.send("campaign", name=name, value=kv.language, ttl_ms=600_000, **term.fields)))
            until(lambda: self.assertEqual(len(candidates(first, name)), len(terms)))
        observers = [kv.make("observe", name=name) for kv in clients()]
        tokens = []
        for index, (term, elected) in enumerate(terms):
            token = elected.result(WAIT_SECONDS)["token"]
            expected = {"leader": {"value": term.language, "token": token}}
            for kv, observer in zip(clients(), observers, strict=True):
                self.assertEqual(
                    [observer.call("next_leader"), kv.call("leader", name=name)], [expected] * 2, kv.language
                )
            self.assertFalse(any(later.done() for _, later in terms[index + 1 :]))
            tokens.append(int(token))
            term.call("release")
        self.assertEqual(tokens, sorted(set(tokens)))
        for observer in observers:
            self.assertIsNone(observer.call("next_leader")["leader"], observer.language)
            observer.call("stop")
