"""Consumer groups of each client, and with members of all languages."""

import time
import unittest
from concurrent.futures import FIRST_COMPLETED, wait

from drivers import ORDERED, Handle, clients, create_keyspace, delete_keyspace, for_each_client, fresh
from nodes import WAIT_SECONDS
from tiers import long_tier

OUTAGE_SECONDS = 600
ORDER_INTERVAL_SECONDS = 5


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

    @for_each_client
    def test_redeliveries_back_off_and_count_their_attempts(self, kv: Handle) -> None:
        kv, key = kv.within(ORDERED), fresh("z")
        member = join(kv, fresh(), prefix=key, partitions=1)
        kv.put(key, "bad")
        self.assertEqual(member.call("receive")["attempt"], 1)
        for attempt, backoff_seconds in ((2, 0.1), (3, 0.2), (4, 0.4)):
            released_at = time.monotonic()
            delivery = member.call("receive")
            # A timer may round down to milliseconds.
            self.assertGreater(time.monotonic() - released_at, backoff_seconds - 0.01)
            self.assertEqual((delivery["attempt"], delivery["events"][0]["value"]), (attempt, "bad"))
        member.call("acknowledge")
        kv.put(key, "good")
        delivery = member.call("receive")
        self.assertEqual((delivery["attempt"], delivery["events"][0]["value"]), (1, "good"))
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


class StoppedWorker(unittest.TestCase):
    """A keyspace with default settings keeps the changes of its consumer groups."""

    @long_tier("waits for ten minutes")
    def test_a_worker_that_is_stopped_for_ten_minutes_receives_every_order(self) -> None:
        shops = [kv.within(create_keyspace("--shards=2")) for kv in clients()]
        for shop in shops:
            self.addCleanup(delete_keyspace, shop.fields["keyspace"])
            shop.make("consume", name="mails", prefix="order/").call("leave")
        orders = [f"order/{number}" for number in range(OUTAGE_SECONDS // ORDER_INTERVAL_SECONDS)]
        for order in orders:
            for shop in shops:
                # Only the keyspace's history has the first value.
                shop.put(order, "placed")
                shop.put(order, "paid")
            time.sleep(ORDER_INTERVAL_SECONDS)
        for shop in shops:
            with self.subTest(shop.language):
                worker = shop.make("consume", name="mails")
                received: dict[str, list[str | None]] = {order: [] for order in orders}
                while any("paid" not in values for values in received.values()):
                    for key, value in receive(worker):
                        received[key].append(value)
                    worker.call("acknowledge")
                worker.call("leave")
                self.assertEqual(received, {order: ["placed", "paid"] for order in orders})
