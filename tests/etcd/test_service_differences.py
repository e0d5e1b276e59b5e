"""The deliberate differences from etcd in locks, elections, permissions and the JSON gateway, one in each test.

Each test states the behaviour of both servers, and the long tier also runs it on a real etcd.
"""

import json
import time
import unittest
from collections.abc import Callable
from contextlib import closing

from etcd_api import ALL_KEYS, Client, Responses, StatusError
from etcd_json import Gateway
from etcd_scenarios import HOUR, MEBIBYTE
from etcd_session import poll
from stores import NEEDS_ETCD, PASSWORD, Store, kv_stores, real_etcd
from tiers import HANG_SECONDS, long_tier

ACCEPTED = "accepted"
BLOCKED = "blocked"
DENIED = "etcdserver: permission denied"
# How long a test waits for something that must not happen.
SILENCE_SECONDS = 1


def outcome(call: Callable[..., object], *arguments: object, **fields: object) -> str:
    try:
        call(*arguments, **fields)
    except StatusError as error:
        return error.text
    except TimeoutError:
        return BLOCKED
    return ACCEPTED


class Differences(unittest.TestCase):
    """kv's side. Each test starts without keys, and with the leases 1 and 2 of `root`."""

    store: Store

    @classmethod
    def setUpClass(cls) -> None:
        cls.store = cls.enterClassContext(kv_stores(["etcd"], size=1, secure=True))["etcd"]

    def setUp(self) -> None:
        self.root = self.store.clients[0]
        self.gateway = Gateway(self.root.address, self.store.tls, self.root.token)
        self.root.call("DeleteRange", **ALL_KEYS)
        for lease in self.root.call("LeaseLeases").leases:
            self.root.call("LeaseRevoke", ID=lease.ID)
        for lease in (1, 2):
            self.root.call("LeaseGrant", ID=lease, TTL=HOUR)

    def expect(self, actual: object, *, kv: object, etcd: object = ACCEPTED) -> None:
        self.assertEqual(actual, kv if self.store.nodes else etcd)

    def user(self, name: str) -> Client:
        return self.root.with_token(self.root.call("Authenticate", name=name, password=PASSWORD).token)

    def key_count(self) -> int:
        return int(self.root.call("Range", **ALL_KEYS).count)

    def waiter(self, method: str) -> Responses:
        """The call of lease 2, which waits for lease 1."""
        self.root.call(method, name=b"a", lease=1)
        call = self.enterContext(closing(self.root.start(method, name=b"a", lease=2)))
        poll(lambda: self.key_count() == 2, "the waiter's key")
        return call

    def status(self, path: str, body: bytes, verb: str = "POST", headers: dict[str, str] | None = None) -> int:
        with closing(self.gateway.request(f"/v3/{path}", body, verb, headers)) as connection:
            return connection.getresponse().status

    def assert_withdrawal(self, *, kv: bool, etcd: bool) -> None:
        """Whether the waiter's key disappears."""
        if kv if self.store.nodes else etcd:
            poll(lambda: self.key_count() == 1, "the deletion of the waiter's key")
        else:
            time.sleep(SILENCE_SECONDS)
            self.assertEqual(self.key_count(), 2)

    def test_a_waiter_without_a_lease_fails_before_its_turn(self) -> None:
        waiter = self.waiter("Lock")
        self.root.call("LeaseRevoke", ID=2)
        seconds = HANG_SECONDS if self.store.nodes else SILENCE_SECONDS
        self.expect(outcome(waiter.receive, seconds), kv="mutex: session is expired", etcd=BLOCKED)

    def test_a_candidate_without_a_lease_is_not_elected(self) -> None:
        waiter = self.waiter("Campaign")
        self.root.call("LeaseRevoke", ID=2)
        self.root.call("LeaseRevoke", ID=1)
        self.expect(outcome(waiter.receive), kv="election: session is expired")

    def test_a_cancelled_waiter_leaves_the_queue_also_with_authentication(self) -> None:
        self.waiter("Lock").close()
        self.assert_withdrawal(kv=True, etcd=False)

    def test_repeating_a_call_that_has_waited_rewrites_its_key(self) -> None:
        waiter = self.waiter("Lock")
        self.root.call("Unlock", key=b"a/1")
        self.assertEqual(waiter.receive().key, self.root.call("Lock", name=b"a", lease=2).key)
        self.expect(self.root.call("Leader", name=b"a").kv.version, kv=2, etcd=1)

    def test_a_waiter_rewrites_its_key_if_another_call_has_changed_it(self) -> None:
        waiter = self.waiter("Lock")
        self.root.call("Put", key=b"a/2", lease=2)
        self.root.call("Unlock", key=b"a/1")
        self.expect(self.root.call("Range", key=waiter.receive().key).kvs[0].version, kv=3, etcd=2)

    def test_a_cancelled_waiter_leaves_a_key_that_another_call_has_changed(self) -> None:
        # With authentication, etcd never removes the key.
        stores = self.enterContext(kv_stores(["etcd"], size=1)) if self.store.nodes else None
        self.root = (stores["etcd"] if stores else self.enterContext(real_etcd())).clients[0]
        for lease in (1, 2):
            self.root.call("LeaseGrant", ID=lease, TTL=HOUR)
        with closing(self.waiter("Lock")):
            self.root.call("Put", key=b"a/2", lease=2)
        self.assert_withdrawal(kv=False, etcd=True)

    def test_an_observer_gets_the_error_that_ends_its_stream(self) -> None:
        observer = self.enterContext(closing(self.user("writer").start("Observe", name=b"c")))
        self.expect(outcome(observer.receive), kv=DENIED, etcd="the server ended the stream")

    def test_a_candidate_that_may_not_read_its_rivals_leaves_no_key(self) -> None:
        self.store.manage(kv="role grant blind read:etcd:a/3", etcd="role grant-permission blind read a/3 --prefix")
        candidate = self.user("blind")
        candidate.call("LeaseGrant", ID=3, TTL=HOUR)
        self.assertEqual(outcome(candidate.call, "Campaign", name=b"a", lease=3), DENIED)
        self.expect(self.key_count(), kv=0, etcd=1)

    def test_resigning_grants_no_lease(self) -> None:
        self.root.call("Resign", leader={"key": b"a/1"})
        self.expect(len(self.root.call("LeaseLeases").leases), kv=2, etcd=3)

    def test_the_auth_service_reveals_no_revision(self) -> None:
        status = self.root.call("AuthStatus")
        login = self.root.call("Authenticate", name="root", password=PASSWORD)
        revealed = {status.header.revision > 0, login.header.revision > 0, status.authRevision > 1}
        self.expect(revealed, kv={False}, etcd={True})

    def test_a_watch_without_credentials_reveals_no_revision(self) -> None:
        with closing(self.root.with_token("").start("Watch", create_request=ALL_KEYS)) as watch:
            self.expect(watch.receive().header.revision > 0, kv=False, etcd=True)

    def test_a_new_password_cancels_open_watches(self) -> None:
        with closing(self.user("reader").start("Watch", create_request=ALL_KEYS)) as watch:
            self.assertFalse(watch.receive().canceled)
            self.store.set_password("reader", PASSWORD)
            self.root.call("Put", key=b"a")
            response = watch.receive()
        self.expect((response.canceled, len(response.events)), kv=(True, 0), etcd=(False, 1))

    def test_a_grant_includes_the_keys_of_native_locks_with_its_prefix(self) -> None:
        writer = self.user("writer")
        self.expect(outcome(writer.call, "Put", key=b"lock:{a}"), kv=ACCEPTED, etcd=DENIED)
        self.assertEqual(outcome(writer.call, "Put", key=b"lock:{c}"), DENIED)

    def test_an_empty_range_may_lie_outside_the_grants(self) -> None:
        for method in ("Range", "DeleteRange"):
            self.expect(outcome(self.user("writer").call, method, key=b"z", range_end=b"y"), kv=ACCEPTED, etcd=DENIED)

    def test_a_user_without_a_password_gets_the_error_of_a_wrong_one(self) -> None:
        self.store.manage(kv="user create certified --no-password", etcd="user add certified --no-password")
        refusal = outcome(self.user, "certified")
        self.expect(refusal == outcome(self.user, "unknown"), kv=True, etcd=False)

    def test_a_limited_user_has_only_its_own_leases(self) -> None:
        writer = self.user("writer")
        self.expect(len(writer.call("LeaseLeases").leases), kv=0, etcd=2)
        self.expect(outcome(writer.call, "Put", key=b"a", lease=1), kv=DENIED)
        for method in ("LeaseKeepAlive", "LeaseTimeToLive", "LeaseRevoke"):
            self.expect(outcome(writer.call, method, ID=1), kv=DENIED)

    def test_the_owner_of_a_lease_with_a_forbidden_key_can_still_list_its_other_leases(self) -> None:
        writer = self.user("writer")
        writer.call("LeaseGrant", ID=3, TTL=HOUR)
        self.root.call("Put", key=b"c", lease=3)
        for call in (writer.call, Gateway(writer.address, self.store.tls, writer.token).call):
            self.assertEqual(outcome(call, "LeaseTimeToLive", ID=3), ACCEPTED)
            self.assertEqual(outcome(call, "LeaseTimeToLive", ID=3, keys=True), DENIED)
            self.assertEqual(outcome(call, "LeaseKeepAlive", ID=3), DENIED)
            self.assertEqual(outcome(call, "LeaseRevoke", ID=3), DENIED)
            self.assertEqual(outcome(call, "Put", key=b"a", lease=3), DENIED)
            self.assertEqual(outcome(call, "Txn", failure=[{"request_put": {"key": b"a", "lease": 3}}]), DENIED)
            self.expect(outcome(call, "LeaseLeases"), kv=ACCEPTED, etcd=DENIED)

    def test_a_lease_needs_a_permission_to_write(self) -> None:
        self.expect(outcome(self.user("reader").call, "LeaseGrant", TTL=HOUR), kv=DENIED)

    def test_the_state_of_a_store_needs_a_permission_in_it(self) -> None:
        for method in ("Status", "MemberList", "Alarm"):
            self.expect(outcome(self.user("nobody").call, method), kv=DENIED)

    def test_maintenance_needs_no_root_role(self) -> None:
        revision = self.root.call("Put", key=b"a").header.revision
        self.expect(outcome(self.user("temporary").call, "Compact", revision=revision), kv=ACCEPTED, etcd=DENIED)
        self.expect(outcome(self.user("reader").call, "Defragment"), kv=ACCEPTED, etcd=DENIED)

    def test_web_pages_of_other_origins_cannot_use_the_gateway(self) -> None:
        headers = {"Origin": "https://other.example"}
        with closing(self.gateway.request("/v3/kv/put", b'{"key":"YQ=="}', headers=headers)) as connection:
            response = connection.getresponse()
        allowed = response.getheader("Access-Control-Allow-Origin")
        self.expect((response.status, allowed, self.key_count()), kv=(403, None, 0), etcd=(200, "*", 1))
        self.expect(self.status("kv/put", b"", "OPTIONS"), kv=501, etcd=200)

    def test_the_gateway_has_no_websocket(self) -> None:
        headers = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13"}
        headers["Sec-WebSocket-Key"] = "A" * 22 + "=="
        self.expect(self.status("watch", b"", "GET", headers), kv=501, etcd=101)

    def test_a_stream_reports_malformed_json(self) -> None:
        with closing(self.gateway.request("/v3/lease/keepalive", b'{"ID":}')) as connection:
            errors = [json.loads(line)["error"]["code"] for line in connection.getresponse()]
        self.expect(errors, kv=[3], etcd=[])

    def test_the_size_and_depth_of_json_are_limited(self) -> None:
        for ignored in (b"[" * 128 + b"]" * 128, b"[%s{}]" % (b"{}," * 65_537), b'"%s"' % (b"a" * 4 * MEBIBYTE)):
            self.expect(self.status("kv/range", b'{"key":"YQ==","other":%s}' % ignored), kv=400, etcd=200)

    def test_an_integer_with_an_exponent_has_at_most_15_digits(self) -> None:
        self.expect(self.status("lease/grant", b'{"ID":9.007199254740993e15,"TTL":3600}'), kv=400, etcd=200)


@long_tier(NEEDS_ETCD)
class RealEtcd(Differences):
    """etcd's side."""

    @classmethod
    def setUpClass(cls) -> None:
        cls.store = cls.enterClassContext(real_etcd(secure=True))
