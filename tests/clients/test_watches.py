"""Watches of each client."""

import unittest

from drivers import ORDERED, FailedError, Handle, clients, connect, for_each_client, fresh, nodes
from nodes import WAIT_SECONDS, await_recovery
from tiers import long_tier


def next_changes(watch: Handle) -> dict[str, str | None]:
    return {event["key"]: event["value"] for event in watch.call("next")["events"]}


class Watches(unittest.TestCase):
    """A watch delivers each change exactly once, in order."""

    @for_each_client
    def test_a_watch_delivers_each_commit_whole_and_only_for_its_keys(self, kv: Handle) -> None:
        kv, prefix = kv.within(ORDERED), fresh("a")
        a, b, c = (prefix + end for end in "abc")
        kv.put(a, "before")
        of_prefix, of_key = kv.make("watch", prefix=prefix, previous=True), kv.make("watch", key=b, keys_only=True)
        of_range = kv.make("watch", start=b, end=c)
        kv.put(fresh("a"), "of another")
        kv.put_all({a: "1", b: "", c: "3"})
        deleted = kv.call("delete", key=b)["version"]
        events = {event["key"]: event for event in of_prefix.call("next")["events"]}
        self.assertEqual({key: event["value"] for key, event in events.items()}, {a: "1", b: "", c: "3"})
        self.assertEqual([events[a]["previous"]["value"], events[c]["previous"]], ["before", None])
        (event,) = of_prefix.call("next")["events"]
        self.assertEqual((event["key"], event["value"], event["version"]), (b, None, deleted))
        for watch in (of_key, of_range):
            self.assertEqual([next_changes(watch), next_changes(watch)], [{b: ""}, {b: None}])
        for watch in (of_prefix, of_key, of_range):
            waiting = watch.send("next")
            watch.call("stop")
            self.assertIsNone(waiting.result(WAIT_SECONDS)["events"])

    @for_each_client
    def test_a_commit_that_spans_several_messages_is_delivered_as_one(self, kv: Handle) -> None:
        prefix = fresh("{large}")
        watch = kv.make("watch", prefix=prefix)
        values = {f"{prefix}{number}": "v" * 1_000_000 for number in range(4)}
        kv.put_all(values)
        self.assertTrue(next_changes(watch) == values)
        watch.call("stop")

    @for_each_client
    def test_a_watch_ends_when_its_client_is_closed(self, kv: Handle) -> None:
        client = connect(kv.language, nodes())
        waiting = client.make("watch", prefix=fresh()).send("next")
        client.call("close")
        error = waiting.exception(WAIT_SECONDS)
        self.assertTrue(error.reason == "CLOSED" if isinstance(error, FailedError) else not waiting.result()["events"])

    def test_each_client_resumes_from_the_position_of_another(self) -> None:
        prefix, all_kv = fresh("z"), [kv.within(ORDERED) for kv in clients()]
        first = all_kv[-1].make("watch", prefix=prefix)
        first.call("stop")
        position, count = first.created["position"], 2 * len(all_kv)
        for number in range(count):
            all_kv[0].put(prefix, str(number))
        # Each watch is sent all later changes, but its position covers only the events that it has returned.
        for number, kv in enumerate(all_kv * 2):
            watch = kv.make("watch", prefix=prefix, after=position)
            response = watch.call("next")
            self.assertEqual([event["value"] for event in response["events"]], [str(number)], kv.language)
            position = response["position"]
            watch.call("stop")

    @for_each_client
    def test_a_watch_continues_a_listing_at_a_snapshot_without_gap_or_duplicate(self, kv: Handle) -> None:
        prefix = fresh()
        keys = [f"{prefix}{number}" for number in range(10)]
        kv.put_all(dict.fromkeys(keys, "listed"))
        at = kv.call("snapshot", keep_ms=120_000)["at"]
        kv.put_all(dict.fromkeys(keys, "between"))
        listed = kv.call("scan", prefix=prefix, read={"mode": "snapshot", "at": at})["entries"]
        seen = {entry["key"]: [entry["value"]] for entry in listed}
        watch = kv.make("watch", prefix=prefix, after_version=at)
        kv.put_all(dict.fromkeys(keys, "last"))
        while any(values[-1] != "last" for values in seen.values()):
            for key, value in next_changes(watch).items():
                seen[key].append(value)
        self.assertEqual(seen, {key: ["listed", "between", "last"] for key in keys})
        watch.call("stop")

    @for_each_client
    def test_a_watch_and_its_first_position_start_after_the_given_version(self, kv: Handle) -> None:
        kv, key = kv.within(ORDERED), fresh("z")
        versions = [kv.put(key, value) for value in "abcd"]
        first = kv.make("watch", key=key, after_version=versions[1])
        for watch in (first, kv.make("watch", key=key, after=first.created["position"])):
            self.assertEqual([next_changes(watch), next_changes(watch)], [{key: "c"}, {key: "d"}])
            watch.call("stop")

    @long_tier("restarts all nodes")
    def test_unread_changes_are_delivered_after_all_nodes_restart(self) -> None:
        key, writer = fresh("z"), clients()[0].within(ORDERED)
        starts: list[dict[str, str]] = [{}, {"after_version": writer.put(key, "before")}]
        watches = [kv.within(ORDERED).make("watch", key=key, **start) for kv in clients() for start in starts]
        for value in ("first", "second"):
            writer.put(key, value)
        self.assertEqual([next_changes(watch) for watch in watches], [{key: "first"}] * len(watches))
        for node in nodes():
            node.kill()
        # The outage lasts long enough for the libraries to discard their connection state.
        self.assertEqual(writer.refusal("get", key=key, timeout_ms=2500).reason, "DEADLINE_EXCEEDED")
        for node in nodes():
            node.start()
        await_recovery(nodes())
        writer.put(key, "third")
        for watch in watches:
            self.assertEqual(
                [next_changes(watch), next_changes(watch)], [{key: "second"}, {key: "third"}], watch.language
            )
            watch.call("stop")

    @long_tier("restarts each node in turn")
    def test_a_watch_resumes_automatically_after_any_node_is_killed(self) -> None:
        prefix, writer = fresh("z"), clients()[0].within(ORDERED)
        # These clients are configured with only the first node, and have not read this keyspace.
        watchers = [connect(kv.language, nodes()[:1]) for kv in clients()]
        watches = [kv.within(ORDERED).make("watch", prefix=prefix) for kv in watchers]
        for node in nodes():
            node.kill()
            try:
                for value in ("first", "second"):
                    writer.put(prefix + node.host, value)
                for watch in watches:
                    expected = [{prefix + node.host: "first"}, {prefix + node.host: "second"}]
                    self.assertEqual([next_changes(watch), next_changes(watch)], expected, watch.language)
            finally:
                node.start()
                node.await_probes()
        for kv in watchers:
            kv.call("close")
        await_recovery(nodes())
