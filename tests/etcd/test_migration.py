"""Moves stores from a real etcd to kv and back, by the steps of docs/etcd/migrate.md."""

import http.client
import json
import random
import shutil
import signal
import ssl
import subprocess
import tempfile
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import grpc

from control_plane import ControlPlane, empty_control_plane
from etcd_api import ALL_KEYS, Client, StatusError, Stream
from etcd_tools import etcd_member, restore_etcd, save_etcd, save_keyspace, tools_environment
from kubernetes_client import CONFIG_MAPS, RETRY_BACKOFF_SECONDS, Api, Informer, Writer, config_maps
from kubernetes_store import KEYSPACE, kubernetes_store
from nodes import BINARIES, kvctl, run, until
from ports import grpc_port
from stores import NEEDS_ETCD, kv_stores
from tiers import HANG_SECONDS, long_tier

PROGRAMS = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl", "etcdctl", "openssl")
VALUE_BYTES_MAX = 3 << 19
LONG_TTL_SECONDS = 86_400
BUMP = 1_000_000_000
MARKER_KEY = b"\xffu{replicate:state}restore"
NAMES = [f"object-{number:03}" for number in range(300)]
EVENTS = "/api/v1/namespaces/kube-public/events"
# It outlasts a move, and is shorter than the time that `until` waits.
EVENT_TTL = "--event-ttl=60s"
# Both programs exit if they cannot renew their leadership, so it has to outlast a move.
ELECTION_FLAGS = ("--leader-elect-lease-duration=20m", "--leader-elect-renew-deadline=19m")
CONTROLLERS = "--controllers=deployment,replicaset,serviceaccount,garbagecollector,namespace"

# By key: the value, and the granted TTL of its lease or None.
Contents = dict[bytes, tuple[bytes, int | None]]


def revision(store: Client) -> int:
    return int(store.call("Range", key=b"any").header.revision)


def contents(store: Client) -> Contents:
    kvs = store.call("Range", **ALL_KEYS).kvs
    ttls = {lease: store.call("LeaseTimeToLive", ID=lease).grantedTTL for lease in {kv.lease for kv in kvs} if lease}
    return {kv.key: (kv.value, ttls.get(kv.lease)) for kv in kvs}


def assert_same(found: Contents, expected: Contents) -> None:
    different = sorted(key for key in found.keys() | expected.keys() if found.get(key) != expected.get(key))
    assert not different, f"{len(different)} keys differ: {different[:5]}"


def assert_raised(store: Client, seen: int) -> None:
    """Clients that saw revisions up to `seen` must find every key changed, and their watches compacted."""
    assert min(kv.mod_revision for kv in store.call("Range", keys_only=True, **ALL_KEYS).kvs) > seen
    with closing(Stream(store, "Watch")) as watch:
        watch.send(create_request={"start_revision": seen + 1, **ALL_KEYS})
        assert watch.receive().created
        assert watch.receive().compact_revision > seen + 1


def state(store: Client) -> dict[str, object]:
    """Includes a range without values, because etcd serves that from its index."""
    leases = [store.call("LeaseTimeToLive", ID=one.ID, keys=True) for one in store.call("LeaseLeases").leases]
    index = store.call("Range", keys_only=True, **ALL_KEYS).kvs
    return {
        "revision": revision(store),
        "keys": list(store.call("Range", **ALL_KEYS).kvs),
        "index": [(kv.key, kv.create_revision, kv.mod_revision, kv.version) for kv in index],
        "leases": {lease.ID: (lease.grantedTTL, sorted(lease.keys)) for lease in leases},
    }


def assert_state(store: Client, expected: dict[str, object]) -> None:
    different = [part for part, found in state(store).items() if found != expected[part]]
    assert not different, f"these differ: {different}"


def fill(store: Client) -> None:
    """Writes more keys than etcd loads at once, in a tree of three levels. The last revision only deletes."""
    generator = random.Random(1)
    for lease in (7, -1, 1 << 62):
        store.call("LeaseGrant", ID=lease, TTL=86_400 + lease % 10)
    store.call("Put", key=b"largest", value=generator.randbytes(3 << 19))
    for key in (b"\0", b"\xff\xfe", b"k" * 4096, b"lease:"):
        store.call("Put", key=key, lease=-1)
    for batch in range(130):
        keys = [b"%05d" % number for number in generator.sample(range(30_000), 128)]
        puts = [{"key": key, "value": key * generator.randrange(300), "lease": 0 if batch % 9 else 7} for key in keys]
        store.call("Txn", success=[{"request_put": put} for put in puts])
    assert store.call("DeleteRange", key=b"100", range_end=b"101").deleted


def events_of(store: Client, start: int) -> list[object]:
    with closing(Stream(store, "Watch")) as watch:
        watch.send(create_request={"start_revision": start, **ALL_KEYS})
        assert watch.receive().created
        return list(watch.receive().events)


@long_tier(NEEDS_ETCD)
class SavedSnapshots(unittest.TestCase):
    """`etcdctl snapshot save` on kv gives a file from which a real etcd starts with the same state."""

    def setUp(self) -> None:
        tools_environment()
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        self.file = self.directory / "kv.db"
        self.stores = self.enterContext(kv_stores(["store", "copy"], size=3))
        self.nodes = self.stores["store"].nodes
        self.kv = self.stores["store"].clients[0]

    def restored(self, name: str, *flags: str) -> Client:
        return self.enterContext(etcd_member(restore_etcd(self.file, self.directory / name, *flags)))

    def check_status(self, store: Client) -> None:
        """This command also checks the integrity of the file's trees."""
        status = json.loads(run("etcdutl", "snapshot", "status", self.file, "-w", "json", env=tools_environment()))
        keys = store.call("Range", count_only=True, **ALL_KEYS).count
        self.assertEqual((status["revision"], status["totalKey"]), (revision(store), keys))

    def test_etcd_starts_with_the_same_state_and_continues_like_kv(self) -> None:
        fill(self.kv)
        save_etcd(self.kv, self.file)
        self.check_status(self.kv)
        etcd = self.restored("etcd")
        assert_state(etcd, state(self.kv))
        saved = revision(self.kv)
        self.assertEqual(events_of(etcd, saved), events_of(self.kv, saved))
        self.assertRaisesRegex(StatusError, "compacted", etcd.call, "Range", key=b"a", revision=saved - 1)

        for store in (self.kv, etcd):
            store.call("Put", key=b"largest", value=b"small", lease=1 << 62)
            store.call("LeaseRevoke", ID=7)
            store.call("DeleteRange", key=b"0", range_end=b"299")
            store.call("Compact", revision=revision(store), physical=True)
        assert_state(etcd, state(self.kv))
        save_etcd(etcd, self.file)
        self.check_status(self.kv)

    def test_an_imported_store_whose_keys_share_a_revision_moves_back(self) -> None:
        fill(self.kv)
        save_etcd(self.kv, self.file)
        kvctl(self.nodes, "-k", "copy", "import", self.file)
        copy = self.stores["copy"].clients[0]
        copy.await_ready()
        self.assertEqual(state(copy)["leases"], state(self.kv)["leases"])
        save_etcd(copy, self.file)
        self.check_status(copy)
        assert_state(self.restored("etcd"), state(copy))

    def test_an_empty_store_restores_with_and_without_a_bump(self) -> None:
        save_etcd(self.kv, self.file)
        self.check_status(self.kv)
        assert_state(self.restored("etcd"), state(self.kv))
        bumped = self.restored("bumped", f"--bump-revision={BUMP}", "--mark-compacted")
        self.assertEqual(bumped.call("Put", key=b"a").header.revision, revision(self.kv) + BUMP + 1)

    def test_a_node_without_a_quorum_saves_its_replica(self) -> None:
        self.kv.call("Put", key=b"a", lease=self.kv.call("LeaseGrant", TTL=86_400).ID)
        expected = state(self.kv)
        until(lambda: self.assertEqual(self.kv.call("Range", key=b"a", serializable=True).count, 1))
        for node in self.nodes[1:]:
            node.stop()
        save_etcd(self.kv, self.file)
        assert_state(self.restored("etcd"), expected)


@long_tier(NEEDS_ETCD)
class Snapshots(unittest.TestCase):
    """Stores with unusual keys, values, leases and revisions."""

    def setUp(self) -> None:
        tools_environment()
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        self.file = self.directory / "etcd.db"
        self.etcd = self.enterContext(etcd_member(self.directory / "source", "--max-request-bytes=2000000"))
        self.stores = self.enterContext(kv_stores(["store"], size=1))
        (self.kv,) = self.stores["store"].clients
        self.control = partial(kvctl, self.stores["store"].nodes, "-k", "store")

    def test_keys_and_leases_survive_a_round_trip(self) -> None:
        self.etcd.call("Put", key=b"largest", value=random.Random(1).randbytes(VALUE_BYTES_MAX))
        names = [b"\0", b"\xff\xfe", b"-flag", b'a "b" \\ & \n', b"k" * 4095, b"lock:{a}:00000000000000a7", b"lease:"]
        for lease, count in [(7, 250), (-1, 1)]:
            self.etcd.call("LeaseGrant", ID=lease, TTL=LONG_TTL_SECONDS + count)
            for number in range(count):
                self.etcd.call("Put", key=f"leased/{lease}/{number}".encode(), lease=lease)
        for name in names:
            self.etcd.call("Put", key=name, value=b"exclusive value")
            self.etcd.call("Put", key=name + b"\\", value=name, lease=7)
        expected = contents(self.etcd)
        save_etcd(self.etcd, self.file)

        self.control("import", self.file)
        assert_same(contents(self.kv), expected)
        assert_raised(self.kv, revision(self.etcd))
        self.assertEqual(len(self.kv.call("LeaseLeases").leases), 2)

        save_keyspace(self.directory / "kv.db", f"--endpoints={self.kv.address}")
        assert_same(contents(self.kv), expected)
        with etcd_member(restore_etcd(self.directory / "kv.db", self.directory / "destination")) as destination:
            assert_same(contents(destination), expected)
            assert_raised(destination, revision(self.kv))

    def test_an_interrupted_import_keeps_clients_out_until_it_is_repeated(self) -> None:
        save_etcd(self.etcd, self.directory / "other.db")
        self.etcd.call("Put", key=b"leased", lease=self.etcd.call("LeaseGrant", TTL=LONG_TTL_SECONDS).ID)
        for number in range(50):
            self.etcd.call("Put", key=f"key/{number}".encode(), value=bytes([number]) * 1_000_000)
        save_etcd(self.etcd, self.file)
        process = self.suspended_import()
        process.terminate()
        process.send_signal(signal.SIGCONT)
        self.assertIn("repeat the same command", process.communicate(timeout=HANG_SECONDS)[1])
        self.assertRaisesRegex(StatusError, "unfinished", revision, self.kv)
        self.assertRaisesRegex(StatusError, "FAILED_PRECONDITION.*unfinished", self.kv.call, "Snapshot")
        with self.assertRaisesRegex(AssertionError, f"finish it with `kvctl -k store import {self.file}`"):
            self.control("import", self.directory / "other.db")
        in_hex = partial(self.control, "--key-encoding=hex", "--value-encoding=hex")
        marker = in_hex("get", MARKER_KEY.hex()).strip()

        self.control("import", self.file)
        assert_same(contents(self.kv), contents(self.etcd))
        assert_raised(self.kv, revision(self.etcd))

        # An interruption just after the keyspace opened leaves the marker, and clients may write before the repeat.
        in_hex("put", MARKER_KEY.hex(), marker)
        written = self.kv.call("Put", key=b"key/0", value=b"newer").header.revision
        self.assertIn("0 entries written", self.control("import", self.file))
        self.assertEqual(revision(self.kv), written)
        self.assertRaisesRegex(AssertionError, "is not empty", self.control, "import", self.file)

    def test_a_lease_starts_after_the_import_and_ends_with_all_its_keys(self) -> None:
        """A lease that expired during the import would leave behind the keys that are written later."""
        self.etcd.call("LeaseGrant", ID=7, TTL=LONG_TTL_SECONDS)
        for number in range(50):
            self.etcd.call("Put", key=f"key/{number}".encode(), value=bytes(1_000_000), lease=7)
        save_etcd(self.etcd, self.file)
        process = self.suspended_import()
        self.assertEqual(json.loads(self.control("-o", "json", "lease", "list"))["leases"], [])
        process.send_signal(signal.SIGCONT)
        self.assertEqual(process.wait(HANG_SECONDS), 0)
        self.assertEqual(len(self.kv.call("LeaseTimeToLive", ID=7, keys=True).keys), 50)
        self.kv.call("LeaseRevoke", ID=7)
        until(lambda: self.assertEqual(list(contents(self.kv)), []))

    def suspended_import(self) -> subprocess.Popen[str]:
        """Runs the import in short steps until it has written its first keys."""
        (node,) = self.stores["store"].nodes
        flags = [f"--endpoints={node.host}:{grpc_port()}", f"--timeout={HANG_SECONDS}s", "--keyspace=store"]
        command = [str(BINARIES / "kvctl"), *flags, "import", str(self.file)]
        process = self.enterContext(subprocess.Popen(command, env=node.env, stderr=subprocess.PIPE, text=True))
        self.addCleanup(process.kill)
        assert process.stderr
        self.assertTrue(any("refuses etcd clients" in line for line in process.stderr))

        def step() -> None:
            process.send_signal(signal.SIGCONT)
            time.sleep(0.01)
            process.send_signal(signal.SIGSTOP)
            self.assertIn("key/", self.control("scan", "--keys-only"))

        until(step)
        return process

    def test_all_keys_that_kv_cannot_hold_are_reported_before_anything_changes(self) -> None:
        self.etcd.call("Put", key=b"large", value=bytes(VALUE_BYTES_MAX + 1))
        for key in [b"k" * 4097, b"lease:00000000000000a7", b"replicate:state", b"valid"]:
            self.etcd.call("Put", key=key)
        save_etcd(self.etcd, self.file)
        with self.assertRaisesRegex(AssertionError, r"(?s)reserved.*reserved.*4097 bytes.*1572865 bytes.*4 invalid"):
            self.control("import", self.file)
        self.assertEqual(revision(self.kv), 1)

    def test_a_bumped_store_is_imported_only_if_its_revision_can_be_exceeded(self) -> None:
        def import_bumped(bump: int) -> None:
            data = restore_etcd(self.file, self.directory / str(bump), f"--bump-revision={bump}", "--mark-compacted")
            self.control("import", data / "member/snap/db")

        self.etcd.call("Put", key=b"key", value=b"value")
        save_etcd(self.etcd, self.file)
        self.assertRaisesRegex(AssertionError, "can only rise to", import_bumped, 10**15)
        self.assertEqual(revision(self.kv), 1)
        import_bumped(10**9)
        assert_same(contents(self.kv), contents(self.etcd))
        assert_raised(self.kv, 10**9 + revision(self.etcd))

    def test_a_keyspace_with_a_writer_is_not_saved(self) -> None:
        with ThreadPoolExecutor(1) as pool:
            saving = pool.submit(save_keyspace, self.file, f"--endpoints={self.kv.address}")
            while not saving.done():
                self.kv.call("Put", key=b"busy")
                time.sleep(0.05)
        self.assertRegex(str(saving.exception()), 'a client wrote "busy"')
        self.assertEqual(list(self.directory.glob("etcd.db*")), [])
        self.assertEqual(list(contents(self.kv)), [b"busy"])


@long_tier("runs a Kubernetes control plane")
@unittest.skipUnless(all(map(shutil.which, PROGRAMS)), f"needs {', '.join(PROGRAMS)}")
class RunningControlPlane(unittest.TestCase):
    """Only the API server is restarted. The controller manager, the scheduler and an informer keep running."""

    def setUp(self) -> None:
        tools_environment()
        self.store = self.enterContext(kubernetes_store())
        self.directory = self.store.directory
        files = [(self.directory / name).read_bytes() for name in ("ca.pem", "client.key", "client.crt")]
        address = self.store.urls.split(",")[0].removeprefix("https://")
        self.kv = self.enterContext(closing(Client(address, grpc.ssl_channel_credentials(*files))))
        self.source_process = self.enterContext(ExitStack())
        self.source = self.source_process.enter_context(etcd_member(self.directory / "source"))
        self.api_server = self.enterContext(ExitStack())
        self.plane = self.start_api_server(f"http://{self.source.address}", port=0)
        self.liveness_checks = [
            self.enterContext(self.plane.component("kube-controller-manager", CONTROLLERS, *ELECTION_FLAGS)),
            self.enterContext(self.plane.component("kube-scheduler", *ELECTION_FLAGS)),
        ]
        self.plane.create({"kind": "Namespace", "metadata": {"name": "test"}})
        self.plane.create({"kind": "Node", "metadata": {"name": "machine"}, "status": {"capacity": {"pods": "100"}}})
        self.plane.call("kubectl", "taint", "node", "machine", "node.kubernetes.io/not-ready-")
        self.plane.call("kubectl", "create", "deployment", "web", "--image=web", "--replicas=0")
        self.pods: set[str] = set()
        self.api = self.enterContext(closing(Api(self.plane)))
        self.writer = Writer(self.api)
        self.informer = Informer(self.enterContext(closing(Api(self.plane))))
        self.informer_thread = self.enterContext(ThreadPoolExecutor(1)).submit(self.run_informer)
        self.addCleanup(self.informer.stop.set)

    def start_api_server(self, urls: str, *flags: str, port: int) -> ControlPlane:
        return self.api_server.enter_context(empty_control_plane(self.directory, urls, EVENT_TTL, *flags, port=port))

    def run_informer(self) -> None:
        """Resumes the watch from its last version whenever the connection fails."""
        while not self.informer.stop.is_set():
            try:
                self.informer.run()
            except ConnectionError, ssl.SSLError, http.client.HTTPException:
                self.informer.api.close()
                time.sleep(RETRY_BACKOFF_SECONDS)

    def test_a_control_plane_moves_to_kv_and_back(self) -> None:
        self.writer.put("largest", 1 << 20)
        self.use_control_plane()

        expected = self.stop_api_server(self.source)
        save_etcd(self.source, self.directory / "etcd.db")
        seen = revision(self.source)
        self.source_process.close()
        printed = self.store.control("-o", "json", "-k", KEYSPACE, "import", self.directory / "etcd.db")
        self.assertGreater(json.loads(printed)["revision"], seen)
        self.kv.await_ready()
        self.check_copy(self.kv, expected)
        assert_raised(self.kv, seen)
        self.continue_on(self.store.urls, *self.store.tls_flags("etcd-cafile", "etcd-certfile", "etcd-keyfile"))

        expected = self.stop_api_server(self.kv)
        tls = self.store.tls_flags("cacert", "cert", "key")
        file = self.directory / "mirrored.db"
        save_keyspace(file, f"--endpoints={self.store.urls}", *tls)
        with etcd_member(restore_etcd(file, self.directory / "mirrored")) as mirrored:
            self.check_copy(mirrored, expected)
            assert_raised(mirrored, revision(self.kv))

        file = self.directory / "kv.db"
        run("etcdctl", "snapshot", "save", file, f"--endpoints={self.kv.address}", *tls, env=tools_environment())
        data = restore_etcd(file, self.directory / "destination", f"--bump-revision={BUMP}", "--mark-compacted")
        destination = self.enterContext(etcd_member(data))
        self.check_copy(destination, expected)
        self.store.control("keyspace", "delete", KEYSPACE, "--yes")
        self.continue_on(f"http://{destination.address}", keeps_versions=True)

    def stop_api_server(self, store: Client) -> Contents:
        """Creates an event first, and returns the final contents of the store."""
        event = {"metadata": {"name": "moved"}, "involvedObject": {"namespace": "kube-public"}}
        self.api.request("POST", EVENTS, event).success()
        self.api_server.close()
        self.api.close()
        return contents(store)

    def check_copy(self, store: Client, expected: Contents) -> None:
        def lasting(stored: Contents) -> Contents:
            """Leaves out the older events, which may expire during the move."""
            return {key: (value, ttl) for key, (value, ttl) in stored.items() if ttl is None or key == event}

        event = b"/registry/events/kube-public/moved"
        self.assertTrue(expected[event][1])
        assert_same(lasting(contents(store)), lasting(expected))

    def continue_on(self, urls: str, *flags: str, keeps_versions: bool = False) -> None:
        lists = len(self.informer.skipped)
        self.start_api_server(urls, *flags, port=self.plane.port)
        listed = config_maps(self.api.list_in_pages(CONFIG_MAPS, 100))
        self.assertEqual(set(listed), set(self.writer.state))
        self.assertFalse([name for name, one in listed.items() if one.payload != self.writer.state[name].payload])
        # The writer still has the versions of the previous store.
        if not keeps_versions:
            self.assertRaisesRegex(AssertionError, "the object has been modified", self.writer.put, NAMES[-1])
            self.writer.state = listed
        self.use_control_plane()
        self.assertGreater(len(self.informer.skipped), lists)
        until(lambda: self.assertEqual(self.api.get(EVENTS)["items"], []))

    def use_control_plane(self) -> None:
        """The informer must see new writes. The controllers must add two pods and keep the others."""
        for name in NAMES:
            self.writer.put(name)
        self.writer.delete(NAMES[0])
        replicas = len(self.pods) + 2
        self.plane.call("kubectl", "scale", "deployment", "web", f"--replicas={replicas}")

        def check() -> None:
            for check_liveness in self.liveness_checks:
                check_liveness()
            if self.informer_thread.done():
                raise RuntimeError("the informer has failed") from self.informer_thread.exception()
            self.assertTrue(self.informer.state == self.writer.state, "the informer differs from the writer")
            pods = self.api.get("/api/v1/namespaces/test/pods")["items"]
            self.assertEqual([pod["spec"].get("nodeName") for pod in pods], ["machine"] * replicas)
            uids = {pod["metadata"]["uid"] for pod in pods}
            self.assertLess(self.pods, uids)
            self.pods = uids

        until(check)
        self.assertFalse(self.informer.missed(self.writer.versions))
