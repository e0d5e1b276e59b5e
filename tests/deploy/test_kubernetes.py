"""Installs the Helm chart and the plain manifest in a real API server, and runs the chart's pods as processes.

Functions of this module stand in for cert-manager, the Prometheus operator and Amazon's STS.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import threading
import unittest
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.parse import parse_qs

from containers import DEPLOY, node_of
from control_plane import CRDS, Container, ControlPlane, control_plane, prepare_node, private_network
from nodes import BINARIES, NET, ROOT, Json, Node, cluster_of, get, kvctl, placements, redis_ping, run, until
from ports import http_port, redis_cluster_port, redis_port, spare_port
from test_chart import ALL_VALUES, CHART
from test_monitoring import PROMETHEUS, query
from tiers import long_tier

# A build that can discover pods, which Debian's cannot.
PROMETHEUS_PROGRAM = os.environ.get("KUBERNETES_PROMETHEUS", "prometheus")
PROGRAMS = ("helm", "kubectl", "kube-apiserver", "etcd", PROMETHEUS_PROGRAM, "rclone", "openssl", "curl", "ip")
STS_RESPONSE = b"""<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>
<AccessKeyId>test-id</AccessKeyId><SecretAccessKey>test-secret</SecretAccessKey><SessionToken>session</SessionToken>
<Expiration>2100-01-01T00:00:00Z</Expiration>
</Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"""
# Without a kubelet, `kubectl exec` reads the pod's directory, and the test acts whenever the procedure sleeps.
ROTATION_SHELL = """
kubectl() { if [[ "$1" == exec ]]; then cat "${2#pod/}/secret/secret"; else command kubectl "$@"; fi; }
sleep() { echo sleeping; read -r; }
"""


def issue_certificate(plane: ControlPlane) -> str:
    """Fills the Secret of the Certificate, as a self-signing issuer does. Returns the certificate."""
    spec = plane.get("certificate", "kv")["spec"]
    certificate = plane.directory / "tls.crt"
    key = plane.directory / "tls.key"
    names = ",".join(f"DNS:{name}" for name in spec["dnsNames"])
    subject = ["-subj", f"/CN={spec['commonName']}", "-addext", f"subjectAltName={names}"]
    run("openssl", "req", "-x509", "-nodes", "-days", "90", "-keyout", key, "-out", certificate, *subject)
    plane.call("kubectl", "create", "secret", "tls", spec["secretName"], "--cert", certificate, "--key", key)
    return certificate.read_text()


def prometheus_config(plane: ControlPlane) -> Path:
    """Translates the PodMonitor and the PrometheusRule as the Prometheus operator does."""
    monitor = plane.get("podmonitor", "kv-metrics")["spec"]
    (endpoint,) = monitor["podMetricsEndpoints"]

    def write(name: str, text: str) -> str:
        (plane.directory / name).write_text(text)
        return name

    def secret_file(reference: Json) -> str:
        return write(reference["key"], plane.secret(reference["name"])[reference["key"]])

    def keep(field: str, value: str) -> Json:
        return {
            "action": "keep",
            "source_labels": ["__meta_kubernetes_pod_" + re.sub(r"\W", "_", field)],
            "regex": value,
        }

    rules = [keep(f"label_{name}", value) for name, value in monitor["selector"]["matchLabels"].items()]
    rules.append(keep("container_port_name", endpoint["port"]))
    rules += [{key.replace("Label", "_label"): value for key, value in one.items()} for one in endpoint["relabelings"]]
    own_port = {"regex": "(.*):7101", "replacement": f"$1:{http_port()}"}
    rules.append(own_port | {"source_labels": ["__address__"], "target_label": "__address__"})
    tls = endpoint["tlsConfig"]
    scrape = {
        "job_name": "podMonitor/test/kv-metrics/0",
        "kubernetes_sd_configs": [{"role": "pod", "kubeconfig_file": str(plane.kubeconfig)}],
        "scheme": endpoint["scheme"],
        "scrape_interval": endpoint["interval"],
        "authorization": {"credentials_file": secret_file(endpoint["authorization"]["credentials"])},
        "tls_config": {"ca_file": secret_file(tls["ca"]["secret"]), "server_name": tls["serverName"]},
        "relabel_configs": rules,
    }
    alerts = write("rules.yaml", json.dumps(plane.get("prometheusrule", "kv")["spec"]))
    config = {"global": {"evaluation_interval": "1s"}, "rule_files": [alerts], "scrape_configs": [scrape]}
    return plane.directory / write("prometheus.yaml", json.dumps(config))


def token_service(plane: ControlPlane) -> HTTPServer:
    """An STS that gives the store's keys only for a token of the nodes' service account."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            form = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
            spec = {"token": form["WebIdentityToken"][0], "audiences": ["sts.amazonaws.com"]}
            review = plane.create({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": spec})
            assert review["status"]["user"]["username"] == "system:serviceaccount:test:kv"
            assert form["RoleArn"][0].endswith(":role/kv-backup")
            self.send_response_only(200)
            self.end_headers()
            self.wfile.write(STS_RESPONSE)

    return HTTPServer((f"{NET}.91", spare_port()), Handler)


def refresh_one_secret(plane: ControlPlane, nodes: list[Node]) -> None:
    """Updates the file of the first pod that has an outdated secret, as its kubelet does, and lets the node read it."""
    secret = plane.secret("kv")["secret"]
    files = [(node, Path(node.env["KV_CLUSTER_SECRET_FILE"])) for node in nodes]
    outdated = [(node, file) for node, file in files if file.read_text() != secret]
    if not outdated:
        return
    node, file = outdated[0]
    file.with_suffix(".new").write_text(secret)
    file.with_suffix(".new").replace(file)

    def reloads() -> int:
        return (node.directory / f"{node.host}.log").read_text().count("key files were reloaded")

    def check_reloaded() -> None:
        assert reloads() > before

    before = reloads()
    assert node.process
    node.process.send_signal(signal.SIGHUP)
    until(check_reloaded)


def run_setup_job(plane: ControlPlane, name: str) -> dict[str, str]:
    """Runs the release's hook. Returns the credentials for Prometheus."""
    job = plane.hook("Job")
    job["metadata"]["name"] = name
    pod = plane.schedule(plane.create(job), name, 0)
    Container(plane, pod, pod["spec"]["containers"][0]).run()
    return plane.secret("kv-metrics")


@long_tier("starts a Kubernetes API server")
@unittest.skipUnless(all(map(shutil.which, PROGRAMS)), f"needs {', '.join(PROGRAMS)}")
@unittest.skipUnless(any(CRDS.glob("*.yaml")), "needs the definitions of the custom resources in KUBERNETES_CRDS")
class Kubernetes(unittest.TestCase):
    """Each test has its own API server."""

    def test_the_released_manifest_upgrades_to_the_plain_one_and_then_to_the_chart(self) -> None:
        plane = self.enterContext(control_plane())
        for manifest in (ROOT / "tests/compat/releases/10bc577/kubernetes.yaml", DEPLOY / "kubernetes/kv.yaml"):
            plane.call("kubectl", "apply", "--validate=strict", "--filename", manifest)
        before = plane.get("statefulset", "kv")
        plane.call("helm", "install", "kv", CHART, "--take-ownership", "--force-conflicts")
        plane.call("helm", "upgrade", "kv", CHART, "--set=image.tag=next", "--force-conflicts")
        after = plane.get("statefulset", "kv")
        self.assertEqual(after["metadata"]["uid"], before["metadata"]["uid"])
        self.assertEqual(node_of(plane.directory, plane.schedule(after, "kv-1", 1)).env["KV_ZONE"], "zone-1")

    def test_an_upgrade_removes_at_most_one_pod(self) -> None:
        plane = self.enterContext(control_plane())
        plane.call("helm", "install", "kv", CHART, "--set=replicas=5")
        with self.assertRaisesRegex(AssertionError, "replicas would drop from 5 to 3"):
            plane.call("helm", "upgrade", "kv", CHART, "--set=image.tag=next")
        plane.call("helm", "upgrade", "kv", CHART, "--set=replicas=4")
        self.assertEqual(plane.get("statefulset", "kv")["spec"]["replicas"], 4)

    def test_a_single_replica_does_not_grow(self) -> None:
        plane = self.enterContext(control_plane())
        plane.call("helm", "install", "kv", CHART, "--set=replicas=1")
        with self.assertRaisesRegex(AssertionError, "replicas cannot grow from 1"):
            plane.call("helm", "upgrade", "kv", CHART, "--set=replicas=3")
        plane.call("helm", "upgrade", "kv", CHART, "--set=replicas=1,image.tag=next")

    def test_the_manuals_rotation_replaces_the_secret_of_running_pods(self) -> None:
        plane = self.enterContext(control_plane())
        run(BINARIES / "kvctl", "cluster-secret", "--out", plane.directory / "secret")
        original = (plane.directory / "secret").read_text()
        plane.call("kubectl", "create", "secret", "generic", "kv", f"--from-file={plane.directory}/secret")
        plane.call("helm", "install", "kv", CHART, "--set=settings.encrypt_at_rest=true")
        nodes = self.enterContext(cluster_of(lambda path: [prepare_node(plane, path, number) for number in range(3)]))

        section = (ROOT / "docs/kubernetes.md").read_text().partition("## Rotate the cluster secret")[2]
        script = ROTATION_SHELL + "".join(re.findall(r"```sh\n(.*?)```", section.partition("\n## ")[0], re.DOTALL))
        env = {"PATH": f"{BINARIES}:{os.environ['PATH']}", "HOME": ".", "KUBECONFIG": str(plane.kubeconfig)}
        pipes = subprocess.PIPE
        with subprocess.Popen(
            ["bash", "-ec", script], cwd=plane.directory, env=env, stdin=pipes, stdout=pipes, text=True
        ) as shell:
            assert shell.stdin and shell.stdout
            for line in shell.stdout:
                if line == "sleeping\n":
                    refresh_one_secret(plane, nodes)
                    until(lambda: kvctl(nodes, "get", "greeting"))
                    print(file=shell.stdin, flush=True)
        self.assertEqual(shell.returncode, 0)

        for node in nodes:
            self.assertNotIn(original, Path(node.env["KV_CLUSTER_SECRET_FILE"]).read_text())
            node.stop()
        for node in nodes:
            node.start()
        until(lambda: self.assertEqual(kvctl(nodes, "get", "greeting").strip(), "hello"))

    @unittest.skipUnless(os.geteuid() == 0, "needs root for a network namespace")
    def test_the_whole_chart_serves_backs_up_and_is_scraped(self) -> None:
        self.enterContext(private_network())
        plane = self.enterContext(control_plane())
        release = ["kv", str(CHART), ALL_VALUES, *self.start_object_store(plane)]
        rendered = plane.directory / "rendered.yaml"
        rendered.write_text(plane.call("helm", "template", *release))
        plane.call("kubectl", "create", "--dry-run=server", "--validate=strict", "--filename", rendered)
        run(BINARIES / "kvctl", "cluster-secret", "--out", plane.directory / "secret")
        plane.call("kubectl", "create", "secret", "generic", "cluster-secret", f"--from-file={plane.directory}/secret")
        # Helm would wait for a kubelet to run the hook.
        plane.call("helm", "install", *release, "--no-hooks")
        certificate = issue_certificate(plane)

        nodes = self.enterContext(cluster_of(lambda path: [prepare_node(plane, path, number) for number in range(3)]))
        self.assertEqual(placements(nodes), [("zone-0", 0.5), ("zone-1", 0.5), ("zone-2", 0.5)])
        self.assertIn(b"NOAUTH", redis_ping(nodes[0], redis_port(), certificate, "kv.test.svc"))
        self.assertIn(b"NOAUTH", redis_ping(nodes[1], redis_cluster_port(), certificate, "kv-1.kv-nodes.test.svc"))

        token = run_setup_job(plane, "installed")["token"]
        kvctl(nodes, "--keyspace=orders", "put", "order/1", "paid")
        until(lambda: self.check_backed_up(nodes))
        plane.call("helm", "upgrade", *release, "--no-hooks")
        self.assertEqual(run_setup_job(plane, "upgraded")["token"], token)
        kvctl(nodes, "user", "delete", "kv-metrics")
        self.assertNotEqual(run_setup_job(plane, "revoked")["token"], token)
        self.check_scraped(plane, nodes)

    def start(self, *command: str) -> None:
        self.addCleanup(self.enterContext(subprocess.Popen(command, env={"PATH": os.environ["PATH"]})).kill)

    def start_object_store(self, plane: ControlPlane) -> list[str]:
        """Starts an S3 server and its STS. Returns Helm's options for using them."""
        address = f"{NET}.92:{spare_port()}"
        store = plane.directory / "s3"
        (store / "bucket").mkdir(parents=True)
        flags = ["--quiet", "--config=", f"--addr={address}", "--auth-key=test-id,test-secret"]
        self.start("rclone", "serve", "s3", *flags, str(store))
        sts = self.enterContext(token_service(plane))
        threading.Thread(target=sts.serve_forever).start()
        self.addCleanup(sts.shutdown)
        env = [{"name": "AWS_ENDPOINT_URL_STS", "value": f"http://{NET}.91:{sts.server_port}"}]
        return [f"--set=backup.endpoint=http://{address}", f"--set-json=extraEnv={json.dumps(env)}"]

    def check_backed_up(self, nodes: list[Node]) -> None:
        (schedule,) = json.loads(kvctl(nodes, "-o", "json", "backup", "schedule", "list"))["schedules"]
        self.assertTrue(schedule["last_backup"], schedule)

    def check_scraped(self, plane: ControlPlane, nodes: list[Node]) -> None:
        def instances(expression: str) -> set[str]:
            return {one["metric"]["instance"] for one in query(expression)}

        with self.assertRaisesRegex(OSError, "401"):
            get(f"http://{nodes[0].host}:{http_port()}/metrics")
        flags = [f"--config.file={prometheus_config(plane)}", f"--storage.tsdb.path={plane.directory / 'tsdb'}"]
        self.start(PROMETHEUS_PROGRAM, f"--web.listen-address={PROMETHEUS}", "--log.level=error", *flags)
        until(lambda: self.assertEqual(instances('kv_ready{cluster="test/kv"} == 1'), {"kv-0", "kv-1", "kv-2"}))
        until(lambda: self.assertEqual(query('ALERTS{alertname=~"KvNode.*|KvPod.*"}'), []))
        nodes[2].kill()
        until(lambda: self.assertEqual(instances('ALERTS{alertname="KvNodeDown"}'), {"kv-2"}))
