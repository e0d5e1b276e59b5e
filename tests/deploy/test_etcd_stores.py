"""The etcd stores of the Helm chart, with the values that docs/kubernetes.md shows."""

import json
import shutil
import unittest
from contextlib import closing
from pathlib import Path

import grpc
import yaml

from control_plane import Container, control_plane, prepare_node
from etcd_api import CHANNEL_OPTIONS, decode_response, path_of, request_of
from nodes import BINARIES, ROOT, cluster_of, kvctl, run, until
from ports import etcd_port
from test_chart import CHART, pod_spec, render
from tiers import HANG_SECONDS, long_tier

PROGRAMS = ("helm", "kubectl", "kube-apiserver", "etcd", "openssl")


def manual_values() -> str:
    section = (ROOT / "docs/kubernetes.md").read_text().partition("## etcd stores")[2]
    return section.partition("```yaml\n")[2].partition("```")[0]


def issue_client_certificate(directory: Path, user: str) -> tuple[bytes, bytes]:
    """Writes the CA to clients.crt. Returns the user's key and certificate."""
    authority = ["-CA", f"{directory}/clients.crt", "-CAkey", f"{directory}/clients.key"]
    extensions = ["-addext", "basicConstraints=CA:FALSE", "-addext", "extendedKeyUsage=clientAuth"]
    for name, options in (("clients", []), (user, authority + extensions)):
        files = ["-keyout", f"{directory}/{name}.key", "-out", f"{directory}/{name}.crt"]
        run("openssl", "req", "-x509", "-nodes", "-subj", f"/CN={name}", *files, *options)
    return (directory / f"{user}.key").read_bytes(), (directory / f"{user}.crt").read_bytes()


def call(channel: grpc.Channel, method: str, **fields: object) -> bytes:
    send: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(path_of(method))
    return send(request_of(method, **fields).SerializeToString(), timeout=HANG_SECONDS)


@long_tier("needs Helm and a Kubernetes API server")
@unittest.skipUnless(all(map(shutil.which, PROGRAMS)), f"needs {', '.join(PROGRAMS)}")
class EtcdStores(unittest.TestCase):
    """Stores on the shared port, and on their own ports."""

    def test_the_services_have_both_ports_and_a_stores_clients_reach_no_other(self) -> None:
        objects = render("--set-json=networkPolicy.clients=[],networkPolicy.scrapers=[]", values=manual_values())
        for service in ("Service/kv", "Service/kv-nodes"):
            self.assertLessEqual({2379, 2381}, {one["port"] for one in objects[service]["spec"]["ports"]})
        peers = yaml.safe_load(manual_values())["etcd"]["clients"]
        rules = [{"from": peers, "ports": [{"port": port}]} for port in (2379, 2381)]
        self.assertEqual(objects["NetworkPolicy/kv"]["spec"]["ingress"][1:], rules)

    def test_a_store_on_the_shared_port_needs_that_port_and_restarts_no_pod(self) -> None:
        values = "{etcd: {enabled: true, stores: {a: {}, b: }}, apply: {keyspaces: {a: }}}"
        self.assertEqual(pod_spec(values), pod_spec("etcd: {enabled: true}"))
        applied = json.loads(render(values=values)["ConfigMap/kv-scripts"]["data"]["apply.json"])
        self.assertEqual(applied, {"keyspaces": {"a": {"etcd": True}, "b": {"etcd": True}}})
        with self.assertRaisesRegex(AssertionError, "is served on no port"):
            render("--set=etcd.enabled=false", values=values)

    def test_plain_settings_open_a_port_if_the_chart_opens_none(self) -> None:
        (container,) = pod_spec("settings: {etcd_listen: '[::]:2379', tls_client_ca: /ca}")["containers"]
        self.assertLessEqual({"--etcd-listen=[::]:2379", "--tls-client-ca=/ca"}, set(container["args"]))

    def test_one_client_certificate_reaches_a_store_by_its_user_and_another_by_its_port(self) -> None:
        plane = self.enterContext(control_plane())
        directory = plane.directory
        key, certificate = issue_client_certificate(directory, "shop")
        run(BINARIES / "kvctl", "cluster-secret", "--out", directory / "secret")
        for name, source in {"kv": f"{directory}/secret", "kv-client-ca": f"ca.crt={directory}/clients.crt"}.items():
            plane.call("kubectl", "create", "secret", "generic", name, f"--from-file={source}")
        (directory / "values.yaml").write_text(manual_values())
        plane.call("helm", "install", "kv", CHART, f"--values={directory}/values.yaml", "--no-hooks")
        nodes = self.enterContext(cluster_of(lambda path: [prepare_node(plane, path, number) for number in range(3)]))
        job = plane.schedule(plane.create(plane.hook("Job")), "setup", 0)
        Container(plane, job, job["spec"]["containers"][0]).run()
        until(lambda: kvctl(nodes, "health"))

        ca = kvctl(nodes, "cluster-secret", "--show", directory / "secret", "--certificate")
        credentials = grpc.ssl_channel_credentials(ca.encode(), key, certificate)
        for store, port in {"shop": etcd_port(2379), "shop-events": etcd_port(2381)}.items():
            for node, name in ((nodes[0], "kv.test.svc"), (nodes[1], "kv-1.kv-nodes.test.svc")):
                options = [*CHANNEL_OPTIONS, ("grpc.ssl_target_name_override", name)]
                with closing(grpc.secure_channel(f"{node.host}:{port}", credentials, options)) as channel:
                    call(channel, "Put", key=name.encode(), value=store.encode())
                    members = decode_response("MemberList", call(channel, "MemberList")).members
                self.assertEqual(kvctl(nodes, "--keyspace", store, "get", name).strip(), store)
                urls = [url for member in members for url in member.clientURLs]
                self.assertCountEqual(urls, [f"https://{one.host}:{port}" for one in nodes])
