"""Consumer groups of each client, and with members of all languages."""

import time
import unittest
from concurrent.futures import FIRST_COMPLETED, wait

from drivers import ORDERED, Handle, clients, for_each_client, fresh
from nodes import WAIT_SECONDS


def join(kv: Handle, name: str, **fields: object) -> Handle:
    """The membership outlasts a test, so a partition moves only if its member releases it."""
    return kv.within(ORDERED).make("consume", name=name, ttl_ms=600_000, **fields)


def receive(member: Handle) -> list[tuple[str, str | None]]:
    return [(event["key"], event["value"]) for event in member.call("receive")["events"]]


class Consumers(unittest.TestCase):
    """A change is delivered until it is acknowledged, and never afterwards."""

    @for_each_client
    def test_a_group_receives_the_later_changes_of_its_prefix(self, kv: Handle) -> None:
        kv, name, key = kv.within(ORDERED), fresh(), fresh("z")
        kv.put(key, "before")
        member = join(kv, name, prefix=key, partitions=2)
        kv.put(fresh("z"), "outside")
        kv.put(key, "after")
        self.assertEqual(receive(member), [(key, "after")])
        member.call("acknowledge")
        kv.call("delete", key=key)
        self.assertEqual(receive(member), [(key, None)])
        member.call("acknowledge")
        member.call("leave")
        for invalid in ({"name": name, "prefix": "other"}, {"name": "a{b}"}, {"name": fresh(), "partitions": 257}):
            self.assertEqual(kv.refusal("consume", consumer=fresh(), **invalid).reason, "INVALID_REQUEST")

    @for_each_client
    def test_a_member_cannot_acknowledge_after_another_has_stored_a_position(self, kv: Handle) -> None:
        kv, name, key = kv.within(ORDERED), fresh(), fresh("z")
        member = join(kv, name, prefix=key, partitions=1)
        kv.put(key, "v")
        self.assertEqual(receive(member), [(key, "v")])
        checkpoint = f"consumer:{{{name}}}:part:0"
        kv.put(checkpoint, str(kv.value(checkpoint)))
        self.assertEqual(member.refusal("acknowledge").reason, "REFUSED")
        member.call("leave")

    def test_each_language_receives_the_changes_that_the_previous_one_did_not_acknowledge(self) -> None:
        name, key, writer = fresh(), fresh("z"), clients()[-1].within(ORDERED)
        join(writer, name, prefix=key, partitions=3).call("leave")
        writer.put(key, "0")
        for number, kv in enumerate([*clients(), clients()[0]]):
            member = join(kv, name)
            self.assertEqual(receive(member), [(key, str(number))], kv.language)
            member.call("acknowledge")
            writer.put(key, str(number + 1))
            self.assertEqual(receive(member), [(key, str(number + 1))], kv.language)
            member.call("leave")

    def test_members_of_all_languages_share_the_changes_and_receive_each_once(self) -> None:
        name, prefix, writer = fresh(), fresh("z"), clients()[0].within(ORDERED)
        # Seven partitions divide neither the hash slots nor the members evenly.
        members = [join(kv, name, prefix=prefix, partitions=7) for kv in clients()]
        receiving = {member.send("receive"): member for member in members}
        idle = {member.language for member in members}
        deadline = time.monotonic() + WAIT_SECONDS
        while idle:
            self.assertLess(time.monotonic(), deadline, f"{idle} received nothing")
            missing = {fresh(prefix) for _ in range(100)}
            writer.put_all(dict.fromkeys(missing, "v"))
            while missing:
                deliveries = wait(receiving, WAIT_SECONDS, FIRST_COMPLETED).done
                self.assertTrue(deliveries, f"no member received {missing}")
                for delivery in deliveries:
                    member = receiving.pop(delivery)
                    for event in delivery.result()["events"]:
                        self.assertIn(event["key"], missing, f"{member.language} received a duplicate")
                        missing.remove(event["key"])
                    member.call("acknowledge")
                    idle.discard(member.language)
                    receiving[member.send("receive")] = member
        for member in members:
            member.call("leave")
