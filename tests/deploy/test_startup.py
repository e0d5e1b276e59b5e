"""Each deployment method passes its linter, and starts a working cluster of real nodes."""

import gzip
import json
import os
import re
import shutil
import ssl
import sys
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from containers import DEPLOY, pod, pods, services, with_own_ports
from nodes import (
    BINARIES,
    NET,
    ROOT,
    Node,
    cluster_of,
    get,
    kvctl,
    load,
    placements,
    plain_node,
    redis_ping,
    run,
    until,
)
from ports import etcd_port, grpc_port, http_port, redis_port
from tiers import long_tier

TOOLS = Path(sys.executable).parent


def replace_under_load(nodes: list[Node]) -> None:
    """Restarts the nodes from last to first, each once the previous one passes its probes, as a StatefulSet does."""

    def replace_all() -> None:
        for node in 2 * nodes[::-1]:
            node.stop()
            node.start()
            node.await_probes()

    with ThreadPoolExecutor() as threads:
        replacing = threads.submit(replace_all)
        while not replacing.done():
            load(nodes)
        replacing.result()
    assert kvctl(nodes, "get", "greeting").strip() == "hello"


def machines(directory: Path) -> list[Node]:
    """Nodes with the package's configuration file, filled in as its comments describe."""
    run(BINARIES / "kvctl", "cluster-secret", "--out", directory / "secret")
    nodes = []
    for host in (f"{NET}.{number}" for number in (1, 2, 3)):
        text = re.sub(r"^#(?=\w)", "", (DEPLOY / "systemd/kv.toml").read_text(), flags=re.MULTILINE)
        text = with_own_ports(text).replace('listen = "10.0.0.1', f'listen = "{host}').replace("10.0.0", NET)
        file = directory / f"{host}.toml"
        file.write_text(text.replace("/var/lib/kv", str(directory / host)).replace("/etc/kv", str(directory)))
        env = {"KV_CLUSTER_SECRET_FILE": str(directory / "secret")}
        nodes.append(Node(host, directory, ["--config", str(file)], env, [f"http://{host}:{http_port()}/readyz"], 30))
    return nodes


def discovered_by_name(directory: Path) -> list[Node]:
    """Three nodes that discover each other through a single DNS name."""
    hosts = [f"{NET}.{number}" for number in (1, 2, 3)]
    (directory / "hosts").write_text("".join(f"{host} nodes.test\n" for host in hosts))
    run(BINARIES / "kvctl", "cluster-secret", "--out", directory / "secret")
    env = {
        "LD_PRELOAD": os.environ["NSS_WRAPPER"],
        "NSS_WRAPPER_HOSTS": str(directory / "hosts"),
        "NSS_WRAPPER_DISABLE_DEEPBIND": "1",
        "KV_CLUSTER_SECRET_FILE": str(directory / "secret"),
    }
    arguments = ["--bootstrap", "--bootstrap-nodes=3", f"--join=nodes.test:{grpc_port()}"]
    return [plain_node(host, directory, arguments, env) for host in hosts]


def server_packages(directory: Path) -> list[str]:
    """The archive and the Debian package of the release in KV_PACKAGES, or else new ones."""
    if release := os.environ.get("KV_PACKAGES"):
        return [str(file) for pattern in ("kv-*-linux-*.tar.gz", "*.deb") for file in Path(release).glob(pattern)]
    # The script refuses a local build, which it recognises by this name. These packages are only inspected.
    binaries = directory / "binaries"
    binaries.mkdir()
    for name in ("kv-node", "kvctl"):
        (binaries / name).write_bytes((BINARIES / name).read_bytes().replace(b"FAILPOINTS_SEEN", b"failpoints_seen"))
        (binaries / name).chmod(0o755)
    env = os.environ | {"KV_BINARIES": str(binaries)}
    archive, package, _ = run(ROOT / "scripts/release", "--server-only", directory, env=env).splitlines()
    return [archive, package]


class Startup(unittest.TestCase):
    """The Dockerfile, the manifests, the compose file and the packages."""

    def test_the_dockerfile_and_the_manifests_are_valid(self) -> None:
        run(TOOLS / "hadolint", DEPLOY / "docker/Dockerfile")
        run(TOOLS / "kubernetes-validate", "--strict", DEPLOY / "kubernetes/kv.yaml")
        run(ROOT / "scripts/manifests", "--check")

    def test_pods_have_their_zones_and_serve_redis_under_the_name_of_the_service(self) -> None:
        with cluster_of(pods) as nodes:
            self.assertEqual(placements(nodes), [("zone-0", 1), ("zone-1", 1), ("zone-2", 1)])
            ca = kvctl(nodes, "cluster-secret", "--show", nodes[0].directory / "secret", "--certificate")
            for node, name in zip(nodes, ("kv", "kv.test.svc", "kv.test.svc.cluster.local"), strict=True):
                self.assertIn(b"NOAUTH", redis_ping(node, redis_port(), ca, name))
            with self.assertRaises(ssl.SSLCertVerificationError):
                redis_ping(nodes[0], redis_port(), ca, "kv.other.svc")

    @long_tier("restarts and replaces nodes")
    def test_zone_and_weight_settings_apply_at_each_start_and_to_a_replaced_pod(self) -> None:
        with cluster_of(pods) as nodes:
            first = nodes[0]
            kvctl(nodes, "node", "set", "1", "--zone", "manual", "--weight", "3")
            load(nodes)
            self.assertEqual(placements(nodes)[0], ("manual", 3))
            first.stop()
            first.start()
            until(lambda: self.assertEqual(placements(nodes)[0], ("zone-0", 3)))
            first.stop()
            shutil.rmtree(first.env["KV_DATA_DIR"])
            first.env |= {"KV_ZONE": "zone-3", "KV_WEIGHT": "0.5"}
            first.start()
            until(lambda: self.assertEqual(placements(nodes), [("zone-3", 0.5), ("zone-1", 1), ("zone-2", 1)]))

    @long_tier("needs Docker Compose")
    @unittest.skipUnless(shutil.which("docker-compose"), "needs docker-compose")
    def test_compose_publishes_only_on_loopback_and_limits_memory(self) -> None:
        config = json.loads(run("docker-compose", "--file", DEPLOY / "docker/compose.yaml", "config", "--format=json"))
        build = config["services"]["kv-1"]["build"]
        self.assertEqual(Path(build["context"], build["dockerfile"]), DEPLOY / "docker/Dockerfile")
        for service in config["services"].values():
            published = {port["target"]: port["host_ip"] for port in service["ports"]}
            self.assertEqual(published, dict.fromkeys((7001, 7101, 6379, 2379), "127.0.0.1"))
            budget = int(service["environment"]["KV_MEMORY_BUDGET"].removesuffix("MiB")) << 20
            self.assertGreater(int(service["mem_limit"]), 1.25 * budget)

    @long_tier("six restarts under load, in which no request may time out")
    def test_pods_are_replaced_under_load_and_one_more_joins(self) -> None:
        with cluster_of(pods) as nodes:
            replace_under_load(nodes)
            fourth = pod(nodes[0].directory, 3)
            try:
                fourth.start()
                fourth.await_probes()
                self.assertEqual(kvctl([fourth], "get", "greeting").strip(), "hello")
            finally:
                fourth.kill()

    @long_tier("starts two clusters")
    def test_compose_file_and_configuration_of_the_package_make_one_cluster_each(self) -> None:
        for make in (services, machines):
            with cluster_of(make) as nodes:
                self.assertEqual([kvctl([node], "get", "greeting").strip() for node in nodes], 3 * ["hello"])
                if make is services:
                    self.assertEqual(run("redis-cli", "-h", nodes[0].host, "-p", str(redis_port()), "ping"), "PONG\n")
                    self.assertIn("etcdserver", get(f"http://{nodes[0].host}:{etcd_port(2379)}/version"))

    @long_tier("needs nss_wrapper")
    @unittest.skipUnless(os.environ.get("NSS_WRAPPER"), "needs nss_wrapper")
    def test_one_name_makes_one_cluster_and_finds_it_again_at_other_addresses(self) -> None:
        with cluster_of(discovered_by_name) as nodes:
            self.assertEqual(len(json.loads(kvctl(nodes, "-o", "json", "node", "list"))["nodes"]), 3)
            for node in nodes:
                node.kill()
                before, node.host = node.host, f"{node.host}0"
                node.arguments = [argument.replace(f"={before}:", f"={node.host}:") for argument in node.arguments]
            (nodes[0].directory / "hosts").write_text("".join(f"{node.host} nodes.test\n" for node in nodes))
            for node in nodes:
                node.start()
            until(lambda: kvctl(nodes, "doctor"))
            self.assertEqual(kvctl(nodes, "get", "greeting").strip(), "hello")

    @long_tier("packs the optimised programs")
    @unittest.skipUnless(all(map(shutil.which, ("dpkg-shlibdeps", "systemd-analyze", "groff"))), "needs Debian's tools")
    def test_archive_and_package_hold_the_files_that_the_systemd_unit_needs(self) -> None:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        archive, package = server_packages(directory)
        run("tar", "--extract", "--strip-components=1", "--file", archive, "--directory", directory)
        self.assertEqual(run(directory / "bin/kvctl", "--version"), run(BINARIES / "kvctl", "--version"))
        self.assertIn("libc6", run("dpkg-deb", "--field", package, "Depends"))
        self.assertNotIn("libstdc++", run("ldd", directory / "bin/kv-node"), "Debian's is older than the compiler's")
        run("dpkg-deb", "--extract", package, directory)
        unit = directory / "lib/systemd/system/kv-node.service"
        unit.write_text(re.sub(r"(?=/usr/|/etc/)", str(directory), unit.read_text()))
        run("systemd-analyze", "verify", "--recursive-errors=no", unit)
        (command,) = re.findall(r"ExecStart=(.*)", unit.read_text())
        self.assertIn('data_dir = "/var/lib/kv/node"', run(*command.split(), "config"))
        self.check_help(directory / "usr/share")
        self.check_links(directory / "usr/share/doc/kv")
        protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{directory}/usr/include", f"-o{directory}/schema"]
        run(
            *protoc, "kv/v1/kv.proto", "kv/admin/v1/admin.proto", "kv/access/v1/access.proto", "kv/redis/v1/redis.proto"
        )

    def check_help(self, share: Path) -> None:
        for page, text in (("kv-node", "KV_ZONE"), ("kvctl", "KV_ENDPOINTS"), ("kvctl-node-set", "--weight")):
            source = gzip.decompress((share / f"man/man1/{page}.1.gz").read_bytes()).decode()
            self.assertIn(text, run("groff", "-man", "-Tascii", "-P-cbou", "-rHY=0", stdin=source))
        for program in ("kv-node", "kvctl"):
            run("bash", "-ec", f"source {share}/bash-completion/completions/{program}; complete -p {program}")
            self.assertIn(f"#compdef {program}", (share / f"zsh/vendor-completions/_{program}").read_text())
            self.assertIn(f"complete -c {program}", (share / f"fish/vendor_completions.d/{program}.fish").read_text())

    def check_links(self, manual: Path) -> None:
        links = [
            page.parent / link
            for page in manual.rglob("*.md")
            for link in re.findall(r"\]\(([^\s):#]+)[#)]", re.sub(r"(?ms)^```.*?^```", "", page.read_text()))
        ]
        self.assertIn((manual / "kv-proto/proto/kv/v1/kv.proto").resolve(), {link.resolve() for link in links})
        self.assertEqual([link for link in links if not link.exists()], [])
