"""Pages of a scan that continue in another client, and scans without internal rows."""

import itertools
import unittest

from drivers import ORDERED, Handle, clients, create_keyspace, delete_keyspace, for_each_client, fresh


def read_pages(readers: list[Handle], **fields: object) -> list[list[str]]:
    """The keys of each page. The readers take turns."""
    pages = []
    cursor: dict[str, str] = {}
    for reader in itertools.cycle(readers):
        page = reader.call("scan_page", **fields, **cursor)
        pages.append([entry["key"] for entry in page["entries"]])
        if page["cursor"] is None:
            break
        cursor = {"cursor": page["cursor"]}
    return pages


class Pages(unittest.TestCase):
    """A cursor is text that is valid in every process and language."""

    def test_the_languages_take_turns_and_list_each_key_of_a_hash_keyspace_once(self) -> None:
        prefix = fresh()
        keys = [f"{prefix}{number:03}" for number in range(105)]
        clients()[0].put_all(dict.fromkeys(keys, "v"))
        pages = read_pages(clients(), prefix=prefix, limit=10)
        self.assertEqual([len(page) for page in pages], [10] * 10 + [5])
        self.assertEqual(sorted(itertools.chain(*pages)), keys)

    @for_each_client
    def test_pages_are_full_and_in_order_across_shards_in_both_directions(self, kv: Handle) -> None:
        kv, mark = kv.within(ORDERED), fresh("-page")
        keys = [f"{letter}{mark}" for letter in "jklmnop"]
        kv.put_all(dict.fromkeys(keys, "v"))
        for reverse in (False, True):
            ordered = sorted(keys, reverse=reverse)
            pages = read_pages([kv], start="j", end="q", pattern=f"?{mark}", limit=4, reverse=reverse, keys_only=True)
            self.assertEqual(pages, [ordered[:4], ordered[4:]])

    @for_each_client
    def test_a_page_may_be_larger_than_one_response(self, kv: Handle) -> None:
        prefix = fresh("{large}")
        keys = [f"{prefix}{number}" for number in range(5)]
        for key in keys:
            kv.put(key, "v" * 750_000)
        self.assertEqual(read_pages([kv], prefix=prefix, limit=4), [keys[:4], keys[4:]])

    @for_each_client
    def test_a_cursor_of_another_scan_is_refused(self, kv: Handle) -> None:
        kv, prefix = kv.within(ORDERED), fresh("a")
        kv.put_all({f"{prefix}{number}": "v" for number in range(3)})
        cursor = kv.call("scan_page", prefix=prefix, limit=1)["cursor"]
        self.assertRegex(cursor, r"\A[A-Za-z0-9_-]+\Z")
        for other in ({"prefix": fresh("a")}, {"prefix": prefix, "reverse": True}):
            self.assertEqual(kv.refusal("scan_page", cursor=cursor, **other).reason, "CURSOR_MISMATCH")
        self.assertEqual(kv.refusal("scan_page", prefix=prefix, cursor=cursor + "=").reason, "INVALID_REQUEST")


class InternalRows(unittest.TestCase):
    """Leases, locks and consumer groups store rows among the user's keys."""

    def test_scans_pages_and_counts_omit_internal_rows_on_request(self) -> None:
        keyspace = create_keyspace("--range", "--split=lease")
        self.addCleanup(delete_keyspace, keyspace)
        owner = clients()[0].within(keyspace)
        lease = owner.make("lease", ttl_ms=600_000)
        self.addCleanup(lease.call, "revoke")
        self.addCleanup(owner.make("lock", name="report", ttl_ms=600_000).call, "release")
        owner.make("consume", name="mails", partitions=1).call("leave")
        # A reserved prefix alone does not make a row internal.
        owner.put_all({"consumer:{42}:email": "v", "lock:smith": "v"})
        owner.call("put", key="session", value="v", lease=lease.fields["lease"])
        expected = ["consumer:{42}:email", "lock:smith", "session"]
        for kv in clients():
            with self.subTest(kv.language):
                reader = kv.within(keyspace)
                self.assertGreater(reader.call("count")["count"], len(expected))
                self.assertEqual(reader.call("count", user_keys_only=True)["count"], len(expected))
                self.assertEqual(reader.keys(user_keys_only=True, page_size=1), expected)
                self.assertEqual(reader.keys(user_keys_only=True, keys_only=True, reverse=True), expected[::-1])
                self.assertEqual(read_pages([reader], user_keys_only=True, limit=2), [expected[:2], expected[2:]])
