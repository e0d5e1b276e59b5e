"""No update stops a pod while another is down, and a bad update stops at its first pod.

The real StatefulSet controller runs. The tests of the guards report readiness themselves; the others run real nodes.
"""

import json
import shutil
import unittest
from collections.abc import Callable
from pathlib import Path

import yaml

from containers import DEPLOY
from control_plane import CRDS, Container, Kubelet, control_plane
from nodes import BINARIES, ROOT, Json, kvctl, run, until
from ports import spare_port
from test_chart import CHART
from tiers import long_tier

PROGRAMS = ("helm", "kubectl", "kube-apiserver", "kube-controller-manager", "etcd", "openssl")
MANIFEST = DEPLOY / "kubernetes/kv.yaml"
TAG = yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"]
# The first release with a chart.
RELEASE = "07e7b54f"
RELEASED_TAG = "0.1.0"
REFUSAL = "is not ready, and an update would"
# How often a pod's probe must fail in a row before a test believes that the update has stopped.
FAILED_PROBES = 20


@long_tier("starts a Kubernetes API server")
@unittest.skipUnless(all(map(shutil.which, PROGRAMS)), f"needs {', '.join(PROGRAMS)}")
@unittest.skipUnless(any(CRDS.glob("*.yaml")), "needs the definitions of the custom resources in KUBERNETES_CRDS")
class Updates(unittest.TestCase):
    """Rolling updates through Helm and through the plain manifest."""

    def setUp(self) -> None:
        self.plane = self.enterContext(control_plane())
        self.enterContext(self.plane.controllers())

    def await_tags(self, *tags: str) -> None:
        """Waits until the controller has seen the StatefulSet's last change, and the pods have these image tags."""

        def check() -> None:
            nodes = self.plane.get("statefulset", "kv")
            self.assertEqual(nodes["status"].get("observedGeneration"), nodes["metadata"]["generation"])
            pods = self.plane.get_all("pods")
            self.assertEqual(tuple(pod["spec"]["containers"][0]["image"].split(":")[1] for pod in pods), tags)

        until(check)

    def report(self, *readiness: bool) -> None:
        """Sets the readiness of each pod, and waits until the StatefulSet counts it."""
        for ordinal, is_ready in enumerate(readiness):
            self.report_pod(ordinal, is_ready=is_ready)
        self.await_ready(sum(readiness))

    def report_pod(self, ordinal: int, *, is_ready: bool) -> None:
        status = {"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}}
        self.plane.call("kubectl", "patch", "pod", f"kv-{ordinal}", "--subresource=status", "-p", json.dumps(status))

    def await_ready(self, count: int) -> None:
        until(lambda: self.assertEqual(self.plane.get("statefulset", "kv")["status"].get("readyReplicas", 0), count))

    def set_strategy(self, strategy: Json | None) -> None:
        self.plane.call("kubectl", "patch", "statefulset/kv", "-p", json.dumps({"spec": {"updateStrategy": strategy}}))

    def check_guard(self, update: Callable[[str], None]) -> None:
        """`update` sets the image tag. All pods have the released tag and have never been ready."""
        self.await_tags(RELEASED_TAG, RELEASED_TAG, RELEASED_TAG)
        for readiness in ((False, True, True), (True, False, True), (False, False, True)):
            self.report(*readiness)
            with self.assertRaisesRegex(AssertionError, REFUSAL):
                update("refused")

        # An update whose first pod never becomes ready can be corrected.
        self.report(True, True, True)
        update("broken")
        self.await_tags(RELEASED_TAG, RELEASED_TAG, "broken")
        self.await_ready(2)
        update("next")
        self.await_tags(RELEASED_TAG, RELEASED_TAG, "next")
        self.report_pod(2, is_ready=True)
        self.await_tags(RELEASED_TAG, "next", "next")
        self.await_ready(2)
        with self.assertRaisesRegex(AssertionError, REFUSAL):
            update("refused")
        self.report_pod(1, is_ready=True)
        self.await_tags("next", "next", "next")

        # A pod that needs the update to become ready gets it alone.
        self.report(False, True, True)
        self.set_strategy({"type": "OnDelete", "rollingUpdate": None})
        update("repair")
        self.plane.call("kubectl", "delete", "pod", "kv-0")
        self.await_tags("repair", "next", "next")

        # After the loss of all pods, all start at once, and an update has no ready pod to stop.
        self.plane.call("kubectl", "delete", "pods", "--all")
        self.await_tags("repair", "repair", "repair")
        self.await_ready(0)
        self.set_strategy(None)
        update("last")
        until(lambda: self.assertIn(":last", self.plane.get("pod", "kv-2")["spec"]["containers"][0]["image"]))

    def test_helm_refuses_an_unsafe_update_of_the_released_chart_without_cluster_wide_permissions(self) -> None:
        def helm(*arguments: str | Path) -> None:
            self.plane.call("helm", "--kube-as-user=deployer", *arguments)

        archive = self.plane.directory / "released.tgz"
        run("git", "-C", ROOT, "archive", "--prefix=kv/", f"--output={archive}", f"{RELEASE}:deploy/helm/kv")
        self.plane.call(
            "kubectl", "create", "rolebinding", "deployer", "--clusterrole=cluster-admin", "--user=deployer"
        )
        helm("install", "kv", archive)
        self.check_guard(lambda tag: helm("upgrade", "kv", CHART, "--reuse-values", f"--set=image.tag={tag}"))

    def test_the_api_server_refuses_an_unsafe_update_of_the_plain_manifest(self) -> None:
        def apply(tag: str) -> None:
            copy = self.plane.directory / "kv.yaml"
            copy.write_text(MANIFEST.read_text().replace(f"kv:{TAG}", f"kv:{tag}"))
            self.plane.call("kubectl", "apply", "--filename", copy)

        def check_in_force() -> None:
            with self.assertRaisesRegex(AssertionError, REFUSAL):
                self.plane.call("kubectl", "set", "image", "statefulset/kv", "kv-node=other", "--dry-run=server")

        apply(RELEASED_TAG)
        self.await_tags(RELEASED_TAG, RELEASED_TAG, RELEASED_TAG)
        self.report(False, True, True)
        until(check_in_force)
        # A change that replaces no pod passes.
        apply(RELEASED_TAG)
        self.plane.call("kubectl", "scale", "statefulset/kv", "--replicas=4", "--dry-run=server")
        self.check_guard(apply)

        # The return from OnDelete would also replace pods.
        self.set_strategy({"type": "OnDelete", "rollingUpdate": None})
        self.report(False, True, True)
        with self.assertRaisesRegex(AssertionError, REFUSAL):
            self.set_strategy(None)

    def test_helm_scales_down_past_a_removed_node_and_the_policy_also_guards_a_rollback(self) -> None:
        self.plane.call("helm", "install", "kv", CHART, "--set=replicas=4,admissionPolicy=true")
        self.await_tags(*4 * [TAG])
        self.report(True, True, True, False)
        self.plane.call("helm", "upgrade", "kv", CHART, "--set=admissionPolicy=true")
        self.await_tags(TAG, TAG, TAG)
        self.plane.call("helm", "upgrade", "kv", CHART, "--set=admissionPolicy=true,image.tag=next")
        self.await_tags(TAG, TAG, "next")
        self.report_pod(2, is_ready=True)
        self.await_tags(TAG, "next", "next")
        self.await_ready(2)
        with self.assertRaisesRegex(AssertionError, REFUSAL):
            self.plane.call("helm", "rollback", "kv", "2")

    def install_with_nodes(self) -> Kubelet:
        """Installs the chart with the Secret `kv`, beside the Secret `other`, and waits until all pods are ready."""
        for name in ("kv", "other"):
            file = self.plane.directory / f"{name}.secret"
            run(BINARIES / "kvctl", "cluster-secret", "--out", file)
            self.plane.call("kubectl", "create", "secret", "generic", name, f"--from-file=secret={file}")
        kubelet = Kubelet(self.plane)
        self.addCleanup(kubelet.close)
        self.plane.call("helm", "install", "kv", CHART)
        self.await_rollout(kubelet)
        return kubelet

    def upgrade(self, *options: str) -> None:
        self.plane.call("helm", "upgrade", "kv", CHART, "--reset-values", *options)

    def await_rollout(self, kubelet: Kubelet, after_each_sync: Callable[[], object] = lambda: None) -> None:
        """Waits until all three pods are up to date and ready."""

        def check() -> None:
            kubelet.sync()
            after_each_sync()
            nodes = self.plane.get("statefulset", "kv")
            status = [nodes["status"].get(name) for name in ("observedGeneration", "updatedReplicas", "readyReplicas")]
            self.assertEqual(status, [nodes["metadata"]["generation"], 3, 3], kubelet.failures)

        until(check)

    def await_failure(self, kubelet: Kubelet, pod: str, text: str) -> None:
        """Waits until the probe of a pod keeps failing with this text."""

        def check() -> None:
            for _ in range(FAILED_PROBES):
                kubelet.sync()
                self.assertIn(text, kubelet.failures[pod])

        until(check)

    def test_a_wrong_update_stops_at_one_pod_and_the_corrected_one_finishes(self) -> None:
        kubelet = self.install_with_nodes()
        before = dict(kubelet.uids)
        others = [kubelet.nodes["kv-0"], kubelet.nodes["kv-1"]]
        wrong_port = json.dumps([{"name": "KV_LISTEN", "value": f"[::]:{spare_port()}"}])
        for option, failure in {
            "--set=clusterSecretName=other": "[-] secret: it does not have the cluster secret",
            f"--set-json=extraEnv={wrong_port}": "[-] rejoined: it has had no contact",
        }.items():
            self.upgrade(option)
            self.await_failure(kubelet, "kv-2", failure)
            self.assertEqual([name for name, uid in kubelet.uids.items() if uid != before[name]], ["kv-2"])
            until(lambda: kvctl(others, "put", "greeting", "hello"))

        down: list[int] = []
        self.upgrade("--set=image.tag=corrected")
        self.await_rollout(kubelet, lambda: down.append(sum(map(bool, kubelet.failures.values()))))
        self.assertEqual(max(down), 1)
        self.assertEqual(set(kubelet.uids.values()) & set(before.values()), set())
        self.assertEqual(kvctl(list(kubelet.nodes.values()), "get", "greeting").strip(), "hello")
        pod = self.plane.create(self.plane.hook("Pod"))
        until(Container(self.plane, pod, pod["spec"]["containers"][0]).run)

    def test_an_update_repairs_a_cluster_whose_pods_all_fail_to_start(self) -> None:
        kubelet = self.install_with_nodes()
        until(lambda: kvctl(list(kubelet.nodes.values()), "put", "greeting", "hello"))
        self.upgrade('--set-json=extraEnv=[{"name": "KV_LOG_FORMAT", "value": "unknown"}]')
        self.await_failure(kubelet, "kv-2", "Connection refused")
        self.plane.call("kubectl", "delete", "pods", "kv-0", "kv-1")
        for pod in ("kv-0", "kv-1"):
            self.await_failure(kubelet, pod, "Connection refused")
        self.await_ready(0)

        self.upgrade()
        self.await_rollout(kubelet)
        self.assertEqual(kvctl(list(kubelet.nodes.values()), "get", "greeting").strip(), "hello")
