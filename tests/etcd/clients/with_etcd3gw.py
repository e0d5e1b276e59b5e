"""Uses a store's JSON gateway through the package etcd3gw. Arguments: URLS CA_FILE USER PASSWORD."""

import sys
import unittest
from urllib.parse import urlsplit

from etcd3gw.client import Etcd3Client
from etcd3gw.exceptions import Etcd3Exception

URLS, CA_FILE, USER, PASSWORD = sys.argv[1:]


def connect(url: str, password: str = PASSWORD) -> Etcd3Client:
    parts = urlsplit(url)
    client = Etcd3Client(parts.hostname, parts.port, parts.scheme, ca_cert=CA_FILE, timeout=60)
    # The package has no option for a password.
    login = client.post(client.get_url("/auth/authenticate"), json={"name": USER, "password": password})
    client.session.headers["Authorization"] = login["token"]
    return client


class Etcd3gw(unittest.TestCase):
    """Each client has a node of its own."""

    def setUp(self) -> None:
        self.first, self.second, self.third = (connect(url) for url in URLS.split(","))

    def test_keys(self) -> None:
        self.first.put("keys/1", b"\0\xff")
        self.first.put("keys/2", "two")
        self.assertEqual(self.second.get("keys/1"), [b"\0\xff"])
        self.assertEqual([one for one, _ in self.third.get_prefix("keys/", sort_order="descend")], [b"two", b"\0\xff"])
        self.assertEqual([self.second.delete_prefix("keys/") for _ in range(2)], [True, False])
        self.assertEqual(self.first.get("keys/1"), [])

    def test_transaction(self) -> None:
        self.assertEqual([self.first.create("txn", value) for value in ("1", "2")], [True, False])
        self.assertEqual([self.second.replace("txn", "1", value) for value in ("3", "4")], [True, False])
        self.assertEqual(self.third.get("txn"), [b"3"])

    def test_watch(self) -> None:
        events, cancel = self.second.watch_prefix("watch/", start_revision=1)
        self.addCleanup(cancel)
        # The package parses each HTTP chunk by itself.
        for value in (b"small", b"large" * 200_000):
            self.first.put("watch/1", value)
            self.assertEqual(next(events)["kv"]["value"], value)
        self.third.delete("watch/1")
        self.assertEqual(next(events)["type"], "DELETE")

    def test_lease(self) -> None:
        lease = self.first.lease(3600)
        self.second.put("leased", "1", lease=lease)
        self.assertEqual((lease.refresh(), lease.keys()), (3600, [b"leased"]))
        lease.revoke()
        self.assertEqual((self.third.get("leased"), lease.ttl(), lease.refresh()), ([], -1, -1))

    def test_lock(self) -> None:
        holder, rival = self.first.lock("job", ttl=3600), self.second.lock("job", ttl=3600)
        self.assertEqual((holder.acquire(), rival.acquire()), (True, False))
        self.assertEqual((rival.release(), holder.release()), (False, True))
        self.assertTrue(rival.acquire())

    def test_status(self) -> None:
        urls = {member["ID"]: member["clientURLs"][0] for member in self.first.members()}
        self.assertIn(urls[self.first.status()["leader"]], URLS.split(","))

    def test_wrong_password(self) -> None:
        with self.assertRaises(Etcd3Exception) as raised:
            connect(URLS.split(",")[0], "wrong")
        self.assertIn("authentication failed", raised.exception.detail_text)


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1], testRunner=unittest.TextTestRunner(sys.stdout))
