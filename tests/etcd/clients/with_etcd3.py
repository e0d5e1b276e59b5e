"""Uses a store through the package etcd3. Arguments: URLS CA_FILE USER PASSWORD."""

import sys
import unittest
from urllib.parse import urlsplit

import etcd3
import grpc

URLS, CA_FILE, USER, PASSWORD = sys.argv[1:]


def connect(url: str, password: str = PASSWORD) -> etcd3.Etcd3Client:
    parts = urlsplit(url)
    return etcd3.client(parts.hostname, parts.port, ca_cert=CA_FILE, user=USER, password=password, timeout=60)


class Etcd3(unittest.TestCase):
    """Each client has a node of its own."""

    def setUp(self) -> None:
        self.first, self.second, self.third = (self.enterContext(connect(url)) for url in URLS.split(","))

    def test_keys(self) -> None:
        revision = self.first.put("keys/1", b"\0\xff").header.revision
        self.first.put("keys/2", "two")
        value, metadata = self.second.get("keys/1")
        self.assertEqual((value, metadata.mod_revision, metadata.version), (b"\0\xff", revision, 1))
        self.assertEqual([one for one, _ in self.third.get_prefix("keys/", sort_order="descend")], [b"two", b"\0\xff"])
        self.assertEqual(self.second.delete_prefix("keys/").deleted, 2)
        self.assertEqual(self.first.get("keys/1"), (None, None))

    def test_transaction(self) -> None:
        step = self.first.transactions
        create = [step.version("txn") == 0], [step.put("txn", "new")], [step.get("txn")]
        self.assertTrue(self.first.transaction(*create)[0])
        succeeded, [[(value, _)]] = self.second.transaction(*create)
        self.assertEqual((succeeded, value), (False, b"new"))

    def test_watch(self) -> None:
        revision = self.first.put("watch/1", "past").header.revision
        events, cancel = self.second.watch_prefix("watch/", start_revision=revision, prev_kv=True)
        self.assertEqual(next(events).value, b"past")
        self.third.delete("watch/1")
        deletion = next(events)
        self.assertEqual((type(deletion), deletion.prev_value), (etcd3.events.DeleteEvent, b"past"))
        cancel()

    def test_lease(self) -> None:
        lease = self.first.lease(3600)
        self.second.put("leased", "1", lease=lease)
        self.assertEqual([one.TTL for one in lease.refresh()], [3600])
        self.assertEqual(lease.keys, [b"leased"])
        lease.revoke()
        self.assertEqual(self.third.get("leased"), (None, None))

    def test_lock(self) -> None:
        holder, rival = self.first.lock("job", ttl=3600), self.second.lock("job", ttl=3600)
        self.assertTrue(holder.acquire())
        self.assertFalse(rival.acquire(timeout=1))
        self.assertTrue(holder.release())
        self.assertTrue(rival.acquire())
        self.assertEqual((holder.is_acquired(), rival.is_acquired()), (False, True))

    def test_status(self) -> None:
        self.assertIn(self.first.status().leader.client_urls[0], URLS.split(","))

    def test_wrong_password(self) -> None:
        self.assertRaisesRegex(grpc.RpcError, "authentication failed", connect, URLS.split(",")[0], "wrong")


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1], testRunner=unittest.TextTestRunner(sys.stdout))
