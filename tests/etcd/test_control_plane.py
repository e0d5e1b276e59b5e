"""Runs Kubernetes' API server, controller manager and scheduler on three nodes, through faults and a restore.

KUBERNETES_OBJECTS   the number of ConfigMaps, 20,000 by default
KUBERNETES_LOGS      a directory that gets the logs of all programs at the end
"""

import itertools
import os
import re
import shutil
import threading
import time
import unittest
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

from control_plane import empty_control_plane
from kubernetes_client import CONFIG_MAPS, Api, ConfigMap, Informer, Writer, config_maps, version_of
from kubernetes_store import kubernetes_store
from nodes import until
from tiers import long_tier

PROGRAMS = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl", "etcdctl", "openssl")
OBJECTS = int(os.environ.get("KUBERNETES_OBJECTS", "20000"))
NAMES = [f"object-{number:06}" for number in range(OBJECTS)]
WRITERS = 8
# The most data that Kubernetes allows in a ConfigMap.
CONFIG_MAP_BYTES_MAX = 1 << 20
EVENTS = "/api/v1/namespaces/kube-public/events"
EVENT_KEYS = "/registry/events/kube-public/"
EVENT_COUNT = 25
API_SERVER_FLAGS = ("--etcd-compaction-interval=20s", "--event-ttl=60s")
# Both programs renew a Lease object all the time. They exit if they lose it, so it has to outlast every fault.
ELECTION_FLAGS = ("--leader-elect-lease-duration=10m", "--leader-elect-renew-deadline=9m")
# A restore must not stop even programs without those flags.
DEFAULT_RENEW_DEADLINE_SECONDS = 10
# No kubelet reports the machine's health, and the test accounts for every ConfigMap in its namespace.
CONTROLLERS = "--controllers=*,-node-lifecycle-controller,-root-ca-certificate-publisher-controller"
# The resources whose watch caches are compared with the store, by their directories under /registry.
CACHED_RESOURCES = {
    "configmaps": "/api/v1/configmaps",
    "pods": "/api/v1/pods",
    "minions": "/api/v1/nodes",
    "namespaces": "/api/v1/namespaces",
    "serviceaccounts": "/api/v1/serviceaccounts",
    "deployments": "/apis/apps/v1/deployments",
    "replicasets": "/apis/apps/v1/replicasets",
    "leases": "/apis/coordination.k8s.io/v1/leases",
    "clusterroles": "/apis/rbac.authorization.k8s.io/v1/clusterroles",
}
# Lines of the API server's log: a warning of the etcd client, or a warning or error that concerns the storage layer.
STORAGE_ERROR = re.compile(
    r'^\{"level":"(warn|error)"|^[WEF]\d{4} .*(etcd|rpc error|grpc|cacher|watcher\.go|compact|delegator\.go)'
)
# The API server cancels the calls of a client that leaves, and redundant connection attempts at its start.
CANCELLATION = re.compile("context canceled|operation was canceled|use of closed network connection")


def assert_same(description: str, found: Mapping[str, object], expected: Mapping[str, object]) -> None:
    """Reports only the first differences, because the maps are large."""
    names = sorted(name for name in found.keys() | expected.keys() if found.get(name) != expected.get(name))
    examples = [f"{name} is {found.get(name)}, not {expected.get(name)}" for name in names[:5]]
    assert not names, f"{description} differs in {len(names)} objects: {examples}"


def in_parallel(action: Callable[[str], None], names: Sequence[str]) -> None:
    with ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(action, names))


@long_tier("runs a Kubernetes control plane with 20,000 objects")
@unittest.skipUnless(all(map(shutil.which, PROGRAMS)), f"needs {', '.join(PROGRAMS)}")
class ControlPlaneOnKv(unittest.TestCase):
    """None of Kubernetes' programs is restarted during the test."""

    def setUp(self) -> None:
        self.store = self.enterContext(kubernetes_store())
        self.addCleanup(self.keep_logs)
        flags = [*self.store.tls_flags("etcd-cafile", "etcd-certfile", "etcd-keyfile"), *API_SERVER_FLAGS]
        self.plane = self.enterContext(empty_control_plane(self.store.directory, self.store.urls, *flags))
        self.log = self.enterContext((self.store.directory / "apiserver.log").open())
        self.liveness_checks = [
            self.enterContext(self.plane.component("kube-controller-manager", CONTROLLERS, *ELECTION_FLAGS)),
            self.enterContext(self.plane.component("kube-scheduler", *ELECTION_FLAGS)),
        ]
        self.plane.create({"kind": "Namespace", "metadata": {"name": "test"}})
        self.plane.create({"kind": "Node", "metadata": {"name": "machine"}, "status": {"capacity": {"pods": "100"}}})
        self.plane.call("kubectl", "taint", "node", "machine", "node.kubernetes.io/not-ready-")
        self.plane.call("kubectl", "create", "deployment", "web", "--image=web", "--replicas=0")
        self.api = self.enterContext(closing(Api(self.plane)))
        self.writer = Writer(self.api)
        self.informer = Informer(self.api)
        self.informer_thread = self.enterContext(ThreadPoolExecutor(1)).submit(self.informer.run)
        self.addCleanup(self.informer.stop.set)

    def keep_logs(self) -> None:
        if target := os.environ.get("KUBERNETES_LOGS"):
            Path(target).mkdir(parents=True, exist_ok=True)
            for log in [*self.store.directory.glob("*.log"), *self.store.nodes[0].directory.glob("*.log")]:
                shutil.copy(log, target)

    def test_objects_survive_a_leader_kill_a_rolling_restart_and_a_restore(self) -> None:
        with self.phase("start"):
            self.writer.put("largest", CONFIG_MAP_BYTES_MAX)
            self.create_events("first")
        with self.phase("creation with a leader kill", has_fault=True), self.writing_all() as await_writes:
            await_writes(OBJECTS // 3)
            leader = self.store.leader()
            leader.kill()
            await_writes(OBJECTS // 3)
            self.store.start(leader)
        with self.phase("update with a rolling restart", has_fault=True), self.writing_all() as await_writes:
            for node in self.store.nodes:
                await_writes(OBJECTS // 8)
                node.stop()
                await_writes(OBJECTS // 8)
                self.store.start(node)
        with self.phase("compaction and expiry"):
            self.writer.put("largest", CONFIG_MAP_BYTES_MAX)
            self.await_compaction_and_expiry()
        with self.phase("backup and later changes"):
            self.create_events("second")
            self.store.back_up()
            leases = self.event_leases()
            backed_up = dict(self.writer.state)
            in_parallel(self.writer.put, [*NAMES[::20], *(f"later-{name}" for name in NAMES[::20])])
            in_parallel(self.writer.delete, NAMES[1::20])
        with self.phase("restore", has_fault=True):
            self.restore({name: one.payload for name, one in backed_up.items()}, leases)
        with self.phase("update, compaction and expiry after the restore"):
            in_parallel(self.writer.put, NAMES[::10])
            self.await_compaction_and_expiry()
        with self.phase("deletion"):
            in_parallel(self.writer.delete, ["largest", *NAMES])
        self.assertEqual(self.store.read("/registry/configmaps/test/"), {})

    @contextmanager
    def phase(self, name: str, has_fault: bool = False) -> Iterator[None]:
        """Checks the whole control plane after the body. Storage errors may occur only in a phase with a fault."""
        started_at = time.monotonic()
        yield
        self.scale_deployment()
        self.check_config_maps()
        for directory, path in CACHED_RESOURCES.items():
            until(partial(self.check_watch_cache, directory, path))
        if has_fault:
            until(self.check_consistent_list)
            until(lambda: self.plane.call("kubectl", "get", "--raw=/readyz"))
        self.check_consistent_list()
        for check in self.liveness_checks:
            check()
        errors = self.take_storage_errors()
        if not has_fault:
            self.assertEqual(len(errors), 0, f"storage errors in the phase {name!r}:\n" + "\n".join(errors[:10]))
        print(
            f"{name}: {time.monotonic() - started_at:.0f} s, {len(self.writer.state)} objects, "
            f"{len(errors)} storage errors; so far {len(self.writer.versions)} creations and updates, "
            f"{len(self.informer.event_versions)} watch events, {len(self.informer.skipped)} lists by the informer",
            flush=True,
        )

    @contextmanager
    def writing_all(self) -> Iterator[Callable[[int], None]]:
        """Writes every object once, and then again and again until the body has ended.

        Yields a function that waits for a number of further acknowledged writes.
        """
        has_ended = threading.Event()

        def write(names: list[str]) -> None:
            again = itertools.takewhile(lambda _: not has_ended.is_set(), itertools.cycle(names))
            for name in itertools.chain(names, again):
                self.writer.put(name)

        def await_writes(count: int) -> None:
            goal = len(self.writer.versions) + count
            while len(self.writer.versions) < goal:
                for failed in wait(threads, timeout=0.05).done:
                    failed.result()

        with ThreadPoolExecutor(WRITERS) as pool:
            threads = [pool.submit(write, NAMES[first::WRITERS]) for first in range(WRITERS)]
            try:
                yield await_writes
            finally:
                has_ended.set()
            for thread in threads:
                thread.result()

    def restore(self, payloads: dict[str, str], leases: dict[str, int]) -> None:
        """Restores the backup, which has these ConfigMaps. Each must get a version that no client has seen."""
        revision_before = self.store.revision()
        with ThreadPoolExecutor(1) as pool:
            restoring = pool.submit(self.store.restore)
            # Events have no watch cache, so each of these requests reaches the store. None may fail.
            while not wait([restoring], timeout=0.05).done:
                started_at = time.monotonic()
                self.assertEqual(self.api.attempt("GET", EVENTS, None)[0], 200)
                self.assertLess(time.monotonic() - started_at, DEFAULT_RENEW_DEADLINE_SECONDS)
            restoring.result()
        self.assertEqual([bool(lease) for lease in leases.values()], [True] * EVENT_COUNT)
        self.assertEqual(self.event_leases(), leases)
        stored = self.store.read("/registry/configmaps/test/")
        self.assertEqual(set(stored), set(payloads))
        self.assertGreater(min(one.mod_revision for one in stored.values()), revision_before)
        self.writer.state = {name: ConfigMap(stored[name].mod_revision, payloads[name]) for name in payloads}
        self.writer.newest = self.store.revision()

    def event_leases(self) -> dict[str, int]:
        return {name: one.lease for name, one in self.store.read(EVENT_KEYS).items()}

    def create_events(self, prefix: str) -> None:
        """Events have leases. They have no watch cache, so the store itself serves the pages of their list."""
        names = [f"{prefix}-{number:02}" for number in range(EVENT_COUNT)]
        for name in names:
            event = {"metadata": {"name": name}, "involvedObject": {"namespace": "kube-public"}}
            self.api.request("POST", EVENTS, event).success()
        self.assertEqual([one["metadata"]["name"] for one in self.api.list_in_pages(EVENTS, 10)], names)
        self.assertEqual([name for name, one in self.store.read(EVENT_KEYS).items() if one.lease], names)

    def await_compaction_and_expiry(self) -> None:
        """The keyspace's own retention is an hour, so only the API server's compactor removes a recent revision."""
        read = partial(self.store.get, "/", f"--rev={self.store.revision()}")
        read()
        until(lambda: self.assertRaisesRegex(AssertionError, "required revision has been compacted", read))
        until(lambda: self.assertEqual(list(self.store.read(EVENT_KEYS)), []))

    def scale_deployment(self) -> None:
        """Adds two pods, which the controllers have to create and the scheduler has to bind."""
        replicas = self.api.get("/apis/apps/v1/namespaces/test/deployments/web")["spec"]["replicas"] + 2
        until(lambda: self.plane.call("kubectl", "scale", "deployment", "web", f"--replicas={replicas}"))

        def machines() -> list[str | None]:
            pods = self.api.get("/api/v1/namespaces/test/pods")["items"]
            # Without a kubelet, a deleted pod never disappears.
            return [pod["spec"].get("nodeName") for pod in pods if "deletionTimestamp" not in pod["metadata"]]

        until(lambda: self.assertEqual(machines(), ["machine"] * replicas))

    def check_config_maps(self) -> None:
        """The store, a list in pages and the informer must all have exactly the acknowledged writes."""
        expected = self.writer.state
        stored = self.store.read("/registry/configmaps/test/")
        versions = {name: one.mod_revision for name, one in stored.items()}
        assert_same("the store", versions, {name: one.version for name, one in expected.items()})
        self.assertFalse([name for name, one in expected.items() if one.payload.encode() not in stored[name].value])
        assert_same("the list", config_maps(self.api.list_in_pages(CONFIG_MAPS, min(500, OBJECTS // 4))), expected)

        def check_informer() -> None:
            if self.informer_thread.done():
                raise RuntimeError("the informer has failed") from self.informer_thread.exception()
            assert_same("the informer", dict(self.informer.state), expected)

        until(check_informer)
        self.assertFalse(self.informer.missed(self.writer.versions))

    def check_watch_cache(self, directory: str, path: str) -> None:
        cached = {}
        for item in self.api.get(f"{path}?resourceVersion=0")["items"]:
            metadata = item["metadata"]
            cached[f"{metadata.get('namespace', '')}/{metadata['name']}".lstrip("/")] = version_of(item)
        stored = {name: one.mod_revision for name, one in self.store.read(f"/registry/{directory}/").items()}
        self.assertTrue(stored, directory)
        assert_same(f"the watch cache of {path}", cached, stored)

    def check_consistent_list(self) -> None:
        """No Secret ever changes, so their cache learns the current revision only from progress notifications.

        A list waits 3 s for one, and then falls back to the store. Periodic notifications are too rare to prevent that.
        """
        lists = 5
        labels = {"resource": "secrets", "success": "true", "fallback": "false"}
        served_from_cache = partial(self.api.metric, "apiserver_watch_cache_consistent_read_total", **labels)
        before = served_from_cache()
        for _ in range(lists):
            self.writer.put("progress")
            self.assertGreaterEqual(version_of(self.api.get("/api/v1/secrets")), self.writer.newest)
        self.writer.delete("progress")
        self.assertGreaterEqual(served_from_cache(), before + lists)

    def take_storage_errors(self) -> list[str]:
        """The failed requests of the test and the storage errors in the API server's log, since the last call."""
        logged = [line for line in self.log.readlines() if STORAGE_ERROR.search(line) and not CANCELLATION.search(line)]
        failed, self.api.server_errors = self.api.server_errors, []
        return failed + logged
