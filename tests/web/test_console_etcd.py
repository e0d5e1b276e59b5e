"""The console's pages of an etcd keyspace, in a headless Chromium."""

from urllib.parse import quote

from playwright.sync_api import expect

from nodes import await_catalog, kvctl
from test_console import PASSWORD, WithUsers

KEYS = "/v1/keyspaces/store/keys"
POD = b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod\x12\x12\x0a\x0d\x0a\x03<b>\x12\0\x1a\x04shop\x12\x01\xff"


class EtcdStore(WithUsers):
    """The keyspace `store` has a quota, and the user `jobs` may read one of its prefixes."""

    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        kvctl(cls.nodes, "tenant", "create", "shop", "--bytes=64MiB")
        kvctl(cls.nodes, "keyspace", "create", "store", "--etcd", "--tenant=shop")
        kvctl(cls.nodes, "role", "create", "jobs", "--grant=read:store:jobs/")
        await_catalog(cls.nodes)
        cls.rest("POST /v1/users", {"name": "jobs", "password": PASSWORD, "roles": ["jobs"]})
        await_catalog(cls.nodes)

    def test_a_limited_user_sees_the_quota_and_only_its_own_locks(self) -> None:
        for name, owner in [("jobs/nightly", "first"), ("jobs/nightly", "second"), ("other", "third")]:
            lease = kvctl(self.nodes, "-k", "store", "lease", "grant", "1h").strip()
            kvctl(self.nodes, "-k", "store", "put", f"{name}/{lease}", owner, f"--lease={lease}")
        self.log_in("jobs", "keys?keyspace=store")
        self.assert_shows(".facts", "of 64.0 MiB used")
        expect(self.page.locator(".facts")).not_to_contain_text("Watchers")
        self.page.get_by_role("link", name="Locks and elections").click()
        rows = self.page.locator("#locks tbody tr")
        expect(rows).to_contain_text(["jobs/nightly holds first", "jobs/nightly waits second"], use_inner_text=True)
        expect(rows).to_have_count(2)
        self.check_layout("etcd-locks")

    def test_an_object_is_named_in_the_watch_the_list_and_its_page(self) -> None:
        self.log_in("ann", "keys?keyspace=store")
        self.assert_shows(".facts", "Watchers 0")
        self.check_layout("etcd-store")
        self.open("keys?keyspace=store&prefix=/registry/")
        self.press("Watch")
        self.assert_shows("#watching", "Watching")
        self.rest(f"PUT {KEYS}/{quote('/registry/pod', safe='')}", POD)
        self.assert_shows("#changes", "Pod shop/<b>")
        self.page.reload()
        self.assert_shows("#keys", "Pod shop/<b>")
        self.check_layout("etcd-objects")
        self.page.locator("#keys a").click()
        self.assert_shows("pre.value", "Pod shop/<b>")
        self.page.get_by_role("link", name="Raw").click()
        self.assert_shows("pre.value", POD.hex())

    def test_the_largest_value_can_be_edited(self) -> None:
        self.rest(f"PUT {KEYS}/large", b"old " * (3 << 17))
        self.log_in("ann", "keys?keyspace=store&key=large")
        self.press("Edit")
        self.page.locator("textarea").evaluate("field => { field.value = field.value.replace('old', 'new') }")
        self.press("Preview")
        self.apply()
        value = self.rest(f"GET {KEYS}/large")["value"]
        self.assertEqual((value[:8], len(value)), ("new old ", 3 << 19))
