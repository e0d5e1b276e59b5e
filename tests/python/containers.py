"""Runs the nodes that the files of deploy/ describe as local processes, instead of in containers."""

import re
from collections.abc import Callable, Mapping
from pathlib import Path

import yaml

from nodes import BINARIES, NET, ROOT, Json, Node, run
from ports import ETCD_PORTS, etcd_port, grpc_port, http_port, redis_cluster_port, redis_port

DEPLOY = ROOT / "deploy"
ZONE_LABEL = "topology.kubernetes.io/zone"


def with_own_ports(text: str) -> str:
    """Replaces the default ports, which the files of deploy/ name, with those of this process."""
    own = {"7001": grpc_port(), "7101": http_port(), "6379": redis_port(), "6380": redis_cluster_port()}
    own |= {str(port): etcd_port(port) for port in ETCD_PORTS}
    return re.sub(r":(\d+)\b", lambda port: f":{own.get(port[1], port[1])}", text)


def with_own_addresses(text: str, host: str) -> str:
    """Replaces the addresses in a container's settings with those of the process at `host` and its peers."""
    text = re.sub(r"\bkv-(\d)(\.kv-nodes\.test\.svc)?:", rf"{NET}.1\1:", text)
    text = text.replace("kv.test.svc:", f"{NET}.10:")
    return re.sub(r"\[::\]|127\.0\.0\.1", host, with_own_ports(text))


def image_variables() -> dict[str, str]:
    return dict(re.findall(r"^ENV (\w+)=(.*)$", (DEPLOY / "docker/Dockerfile").read_text(), re.MULTILINE))


def containerized(node: Node, with_own_paths: Callable[[str], str] | None = None) -> Node:
    """Adds the image's variables, and replaces the container's addresses and paths with local ones."""

    def localize(text: str) -> str:
        text = with_own_addresses(text, node.host)
        if with_own_paths:
            return with_own_paths(text)
        return text.replace("/var/lib/kv", str(node.directory / node.host)).replace("/etc/kv", str(node.directory))

    node.env = {name: localize(value) for name, value in (image_variables() | node.env).items()}
    node.arguments, node.probes = list(map(localize, node.arguments)), list(map(localize, node.probes))
    (node.directory / node.host).mkdir(exist_ok=True)
    return node


def stateful_set() -> Json:
    objects = yaml.safe_load_all((DEPLOY / "kubernetes/kv.yaml").read_text())
    return dict(next(one["spec"] for one in objects if one["kind"] == "StatefulSet"))


def expanded(text: str, env: Mapping[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda name: env[name[1]], text)


def variables(manifest: Json, container: Json) -> dict[str, str]:
    """The variables of one of a pod's containers, with the values of the downward API."""
    fields = {
        "metadata.name": manifest["metadata"]["name"],
        "metadata.namespace": manifest["metadata"]["namespace"],
        f"metadata.labels['{ZONE_LABEL}']": manifest["metadata"]["labels"].get(ZONE_LABEL, ""),
        "spec.nodeName": manifest["spec"].get("nodeName"),
    }
    env: dict[str, str] = {}
    for one in container["env"]:
        env[one["name"]] = expanded(one.get("value") or fields[one["valueFrom"]["fieldRef"]["fieldPath"]], env)
    return env


def node_of(directory: Path, manifest: Json) -> Node:
    """The node that a pod runs, still with the addresses and paths of its container."""
    (container,) = manifest["spec"]["containers"]
    env = variables(manifest, container)
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    gets = [container[probe]["httpGet"] for probe in ("livenessProbe", "readinessProbe")]
    probes = [f"http://127.0.0.1:{ports[one['port']]}{one['path']}" for one in gets]
    arguments = [expanded(argument, env) for argument in container["args"]]
    host = f"{NET}.1{manifest['metadata']['name'][-1]}"
    return Node(host, directory, arguments, env, probes, manifest["spec"]["terminationGracePeriodSeconds"])


def pod(directory: Path, ordinal: int, spec: Json | None = None) -> Node:
    """A pod of the StatefulSet with this spec, by default the plain manifest's."""
    metadata = {"name": f"kv-{ordinal}", "namespace": "test", "labels": {ZONE_LABEL: f"zone-{ordinal}"}}
    return containerized(node_of(directory, (spec or stateful_set())["template"] | {"metadata": metadata}))


def pods(directory: Path) -> list[Node]:
    run(BINARIES / "kvctl", "cluster-secret", "--out", directory / "secret")
    return [pod(directory, ordinal) for ordinal in range(stateful_set()["replicas"])]


def services(directory: Path) -> list[Node]:
    """The nodes of the compose file."""
    (path,) = re.findall(r'"http://\$address(.*?)"', (DEPLOY / "docker/Dockerfile").read_text())
    probes = [f"http://127.0.0.1:7101{path}"]
    nodes = []
    for name, one in yaml.safe_load((DEPLOY / "docker/compose.yaml").read_text())["services"].items():
        grace = int(one["stop_grace_period"].removesuffix("s"))
        nodes.append(containerized(Node(f"{NET}.1{name[-1]}", directory, [], one["environment"], probes, grace)))
    return nodes
