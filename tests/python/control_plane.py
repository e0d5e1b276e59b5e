"""A real Kubernetes API server on loopback, and a stand-in for the kubelet that runs containers as processes."""

import base64
import ctypes
import json
import os
import re
import sys
import tempfile
import urllib.error
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path

import yaml

from containers import ZONE_LABEL, containerized, node_of, variables, with_own_addresses
from nodes import BINARIES, NET, ROOT, Json, Node, get, run, until

sys.path.append(str(ROOT / "tests/identity"))

from record_tokens import SECRET, api_server, etcd_server, running

# kubectl does not follow a link to a directory.
CRDS = Path(os.environ.get("KUBERNETES_CRDS", "/nonexistent")).resolve()
CLONE_NEWNET = 0x4000_0000
# An address that is reserved for documentation.
REMOTE_ADDRESS = "192.0.2.1"


@contextmanager
def private_network() -> Iterator[None]:
    """Moves this thread and its new children to a network namespace with only a loopback device. Needs root.

    Connections to the nodes come from REMOTE_ADDRESS there, because nodes serve metrics to local callers without a key.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    with Path("/proc/thread-self/ns/net").open("rb") as original:
        if libc.unshare(CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), "cannot create a network namespace")
        try:
            run("ip", "link", "set", "lo", "up")
            run("ip", "address", "add", REMOTE_ADDRESS, "dev", "lo")
            run("ip", "route", "add", "local", f"{NET}.0/24", "dev", "lo", "src", REMOTE_ADDRESS, "table", "local")
            yield
        finally:
            if libc.setns(original.fileno(), CLONE_NEWNET) != 0:
                raise OSError(ctypes.get_errno(), "cannot leave the network namespace")


@dataclass
class ControlPlane:
    """The administrator's access to the namespace `test`."""

    directory: Path
    port: int
    ca: Path
    token: str = SECRET

    @property
    def kubeconfig(self) -> Path:
        return self.directory / "kubeconfig"

    def call(self, program: str, *arguments: str | Path, body: Json | None = None) -> str:
        """Runs kubectl or helm, without the user's configuration."""
        env = {"PATH": os.environ["PATH"], "HOME": str(self.directory)}
        return run(program, f"--kubeconfig={self.kubeconfig}", *arguments, env=env, stdin=json.dumps(body))

    def get(self, kind: str, name: str) -> Json:
        return dict(json.loads(self.call("kubectl", "get", kind, name, "--output=json")))

    def get_all(self, kind: str) -> list[Json]:
        return list(json.loads(self.call("kubectl", "get", kind, "--output=json"))["items"])

    def create(self, body: Json) -> Json:
        created = self.call("kubectl", "create", "--filename=-", "--output=json", body={"apiVersion": "v1"} | body)
        return dict(json.loads(created))

    def hook(self, kind: str) -> Json:
        """The hook of this kind in the release `kv`."""
        (found,) = (one for one in yaml.safe_load_all(self.call("helm", "get", "hooks", "kv")) if one["kind"] == kind)
        return dict(found)

    def secret(self, name: str) -> dict[str, str]:
        return {key: base64.b64decode(text).decode() for key, text in self.get("secret", name).get("data", {}).items()}

    def component(self, program: str, *flags: str) -> AbstractContextManager[Callable[[], None]]:
        """Runs the controller manager or the scheduler. Yields a function that raises once the program has ended."""
        command = [program, f"--kubeconfig={self.kubeconfig}", "--secure-port=0", *flags]
        return running(command, self.directory / f"{program}.log")

    def controllers(self) -> AbstractContextManager[object]:
        """Runs the controllers that create and replace a StatefulSet's pods."""
        flags = ["--controllers=statefulset,serviceaccount", "--leader-elect=false"]
        return self.component("kube-controller-manager", *flags)

    def schedule(self, workload: Json, name: str, machine: int) -> Json:
        """Creates a pod of a StatefulSet or Job, and binds it to a machine as the scheduler does."""
        template = workload["spec"]["template"]
        claims = workload["spec"].get("volumeClaimTemplates", [])
        volumes = template["spec"]["volumes"] + [{"name": one["metadata"]["name"], "emptyDir": {}} for one in claims]
        metadata = template["metadata"] | {"name": name}
        self.create({"kind": "Pod", "metadata": metadata, "spec": template["spec"] | {"volumes": volumes}})
        binding = {"metadata": {"name": name}, "target": {"kind": "Node", "name": f"machine-{machine}"}}
        self.call(
            "kubectl", "create", f"--raw=/api/v1/namespaces/test/pods/{name}/binding", "--filename=-", body=binding
        )
        return self.get("pod", name)


@contextmanager
def empty_control_plane(directory: Path, etcd_urls: str, *flags: str, port: int = 0) -> Iterator[ControlPlane]:
    """Runs an API server with these flags, and waits until it is ready. A restart needs the same directory and port."""
    with api_server(directory, "kube-apiserver", etcd_urls, *flags, port=port) as (bound_port, ca):
        plane = ControlPlane(directory, bound_port, ca)
        server = {"server": f"https://127.0.0.1:{plane.port}", "certificate-authority": str(ca)}
        config = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": plane.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": "test"}}],
            "current-context": "test",
        }
        plane.kubeconfig.write_text(json.dumps(config))
        until(lambda: plane.call("kubectl", "get", "--raw=/readyz"))
        yield plane


@contextmanager
def control_plane() -> Iterator[ControlPlane]:
    """Has three machines in three zones and the chart's custom resources, and admits only restricted pods."""
    with (
        tempfile.TemporaryDirectory(prefix="kv-test-") as name,
        etcd_server(Path(name), "etcd") as url,
        # The default from Kubernetes 1.35 on.
        empty_control_plane(Path(name), url, "--feature-gates=PodTopologyLabelsAdmission=true") as plane,
    ):
        restricted = {"pod-security.kubernetes.io/enforce": "restricted"}
        plane.create({"kind": "Namespace", "metadata": {"name": "test", "labels": restricted}})
        plane.call("kubectl", "create", "configmap", "kube-root-ca.crt", f"--from-file=ca.crt={plane.ca}")
        for number in range(3):
            metadata = {"name": f"machine-{number}", "labels": {ZONE_LABEL: f"zone-{number}"}}
            plane.create({"kind": "Node", "metadata": metadata})
        plane.call("kubectl", "create", "--filename", CRDS)
        until(lambda: plane.call("kubectl", "get", "podmonitors,prometheusrules,certificates"))
        yield plane


class Container:
    """One container of a scheduled pod. Its mount paths are replaced with directories that hold the volumes' files."""

    def __init__(self, plane: ControlPlane, pod: Json, spec: Json) -> None:
        """Fills the volumes from the API server."""
        self.plane = plane
        self.pod = pod
        self.spec = spec
        root = plane.directory / pod["metadata"]["name"]
        self.mounts = {mount["mountPath"]: root / mount["name"] for mount in spec["volumeMounts"]}
        volumes = {volume["name"]: volume for volume in pod["spec"]["volumes"]}
        for directory in self.mounts.values():
            directory.mkdir(parents=True, exist_ok=True)
            for name, text in self.files(volumes[directory.name]).items():
                (directory / name).write_text(self.with_own_paths(text))

    def with_own_paths(self, text: str) -> str:
        return re.sub(f"({'|'.join(self.mounts)})(?![\\w-])", lambda path: str(self.mounts[path[0]]), text)

    def files(self, volume: Json) -> dict[str, str]:
        match volume:
            case {"secret": {"secretName": name}}:
                return self.plane.secret(name)
            case {"configMap": {"name": name}}:
                return dict(self.plane.get("configmap", name)["data"])
            case {"projected": {"sources": sources}}:
                return {name: text for source in sources for name, text in self.files(source).items()}
            case {"serviceAccountToken": token}:
                audience = [f"--audience={token['audience']}"] if "audience" in token else []
                account = self.pod["spec"]["serviceAccountName"]
                return {token["path"]: self.plane.call("kubectl", "create", "token", account, *audience).strip()}
        return {}

    def run(self) -> str:
        """Runs the container's command, which has to succeed."""
        own = variables(self.pod, self.spec)
        env = {name: self.with_own_paths(with_own_addresses(text, "127.0.0.1")) for name, text in own.items()}
        env["PATH"] = f"{BINARIES}:{os.environ['PATH']}"
        env["KUBERNETES_SERVICE_HOST"] = "127.0.0.1"
        env["KUBERNETES_SERVICE_PORT"] = str(self.plane.port)
        return run(*map(self.with_own_paths, self.spec["command"]), env=env)


def node_of_pod(plane: ControlPlane, directory: Path, pod: Json) -> Node:
    """Fills the pod's volumes and runs its init containers. A pod keeps the data of an earlier one with its name."""
    for spec in pod["spec"].get("initContainers", []):
        Container(plane, pod, spec).run()
    return containerized(node_of(directory, pod), Container(plane, pod, pod["spec"]["containers"][0]).with_own_paths)


def prepare_node(plane: ControlPlane, directory: Path, ordinal: int) -> Node:
    """Schedules a pod of the StatefulSet `kv`, runs its init containers, and publishes its address."""
    node = node_of_pod(plane, directory, plane.schedule(plane.get("statefulset", "kv"), f"kv-{ordinal}", ordinal))
    status = json.dumps({"status": {"phase": "Running", "podIP": node.host}})
    plane.call("kubectl", "patch", "pod", f"kv-{ordinal}", "--subresource=status", "--patch", status)
    return node


class Kubelet:
    """Runs a node for each pod that the StatefulSet controller creates, and reports the result of its probes.

    It acts only in `sync`, and does not restart a node that has exited.
    """

    def __init__(self, plane: ControlPlane) -> None:
        """Starts no node yet."""
        self.plane = plane
        # By the pods' names: the pod's id, its node, and why its probes fail, which is empty if they pass.
        self.uids: dict[str, str] = {}
        self.nodes: dict[str, Node] = {}
        self.failures: dict[str, str] = {}

    def sync(self) -> None:
        """Replaces the nodes whose pods were replaced, and probes each node once."""
        for pod in self.plane.get_all("pods"):
            name = pod["metadata"]["name"]
            if self.uids.get(name) != pod["metadata"]["uid"]:
                self.replace_node(name, pod)
            self.failures[name] = self.probe(self.nodes[name])
            conditions = [{"type": "Ready", "status": str(not self.failures[name])}]
            # With the id, the report fails if the pod has just been replaced.
            report = {"metadata": {"uid": self.uids[name]}, "status": {"phase": "Running", "conditions": conditions}}
            if [one["status"] for one in pod["status"].get("conditions", [])] != [conditions[0]["status"]]:
                self.plane.call("kubectl", "patch", "pod", name, "--subresource=status", "-p", json.dumps(report))

    def replace_node(self, name: str, pod: Json) -> None:
        if (old := self.nodes.get(name)) and old.process and old.process.poll() is None:
            old.stop()
        self.nodes[name] = node_of_pod(self.plane, self.plane.directory, pod)
        self.uids[name] = pod["metadata"]["uid"]
        self.nodes[name].start()

    @staticmethod
    def probe(node: Node) -> str:
        try:
            for url in node.probes:
                get(url)
        except urllib.error.HTTPError as response:
            with response:
                return response.read().decode()
        except OSError as error:
            return str(error)
        return ""

    def close(self) -> None:
        for node in self.nodes.values():
            node.kill()
