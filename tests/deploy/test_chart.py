"""The objects that the Helm chart renders, and the values that it refuses. test_kubernetes.py installs it."""

import copy
import json
import re
import shutil
import tempfile
import tomllib
import unittest
from pathlib import Path

import yaml

from containers import DEPLOY, pod
from nodes import BINARIES, ROOT, Json, kvctl, run, until
from tiers import long_tier

CHART = DEPLOY / "helm/kv"
ALL_VALUES = f"--values={Path(__file__).with_name('values.yaml')}"


def render(*options: str, release: str = "kv", values: str = "") -> dict[str, Json]:
    """The objects by KIND/NAME. `values` is the text of a values file."""
    text = run("helm", "template", release, CHART, "--namespace=test", "--values=-", *options, stdin=values)
    return {f"{one['kind']}/{one['metadata']['name']}": one for one in yaml.safe_load_all(text)}


def pod_spec(values: str, *options: str) -> Json:
    return dict(render(*options, values=values)["StatefulSet/kv"]["spec"]["template"]["spec"])


@long_tier("needs Helm")
@unittest.skipUnless(shutil.which("helm"), "needs helm")
class Chart(unittest.TestCase):
    """Renders the chart without an API server."""

    def test_the_chart_passes_lint_and_renders_the_plain_manifest(self) -> None:
        run("helm", "lint", "--strict", CHART)
        run("helm", "lint", "--strict", CHART, ALL_VALUES)
        manifest = yaml.safe_load_all((DEPLOY / "kubernetes/kv.yaml").read_text())
        self.assertCountEqual(render("--namespace=default", "--set=serviceAccount.create=false").values(), manifest)

    def test_the_values_of_released_charts_still_render(self) -> None:
        releases = sorted(ROOT.glob("tests/compat/releases/*/chart"))
        self.assertTrue(releases)
        for release in releases:
            with self.subTest(release.parent.name):
                # With the release's defaults, as after `helm upgrade --reuse-values`.
                objects = render(*(f"--values={release / name}" for name in ("values.yaml", "all-values.yaml")))
                self.assertEqual(set((release / "objects").read_text().split()) - objects.keys(), set())

    def test_invalid_values_are_refused_by_name(self) -> None:
        for values, error in {
            "replica=5": "replica.* not allowed",
            "replicas=2": "replicas.*3",
            "memory.budget=1GB": r"budget.*Mi\|Gi",
            "zoneFrom=node": "zoneFrom.*nodeLabel",
            "backup.target=/mnt": "target.*s3://",
            "backup.schedule.evry=1h": "evry.* not allowed",
            "fullnameOverride=Kv": "set fullnameOverride",
            "settings.slowRequest=1s": "write slow_request",
            "settings.memory_budget=2GiB": "set memory.budget",
            "settings.conections_max=1": "settings.conections_max is not a node setting",
            "settings.compression=fast": "settings.compression must be one of auto, eager, off",
            "settings.slow_request=50": "settings.slow_request must be a duration",
            "settings.log_cache=lots": "settings.log_cache must be a size",
            "settings.requests_max=-1": "settings.requests_max must be a whole number",
            "apply.settings.zone=a": "apply.settings.zone is not a setting that changes while nodes run",
            "apply.keyspaces.orders.retension=1h": "apply.keyspaces.orders.retension is not a field.* retention",
            "apply.users.ann=admin": "apply.users.ann must be a map",
            "backup.schedule.keep=long": "backup.schedule.keep must be a duration",
            "resources.limits.memory=1Gi": "resources.limits.memory must be at least 1280Mi",
            "resources.limit.memory=2Gi": "limit.* not allowed",
            "settings.etcd_listen=0.0.0.0:2379,etcd.enabled=true": "move its ports to etcd.stores",
            "settings.tls_client_ca=/ca,tls.clientCaSecretName=ca": "settings.tls_client_ca is managed",
            "etcd.stores.a.prot=2381": "prot.* not allowed",
            "etcd.stores.a.port=80": "port.*1,?024",
            "etcd.stores.A.port=2381": "etcd.stores.A needs another name",
            "etcd.stores.a.port=7001": "etcd.stores.a.port is the port of gRPC",
            "etcd.stores.a.port=2379,etcd.enabled=true": "etcd.stores.a.port is the port of etcd.enabled",
            "etcd.stores.a.port=2381,etcd.stores.b.port=2381": "etcd.stores.b.port is the port of etcd.stores.a",
            "etcd.stores.a.clients[0].ipBlock.cidr=192.0.2.0/24": "etcd.stores.a.clients needs the port",
            "etcd.clients[0].ipBlock.cidr=192.0.2.0/24": "etcd.clients needs the port",
            "ingress.enabled=true": "ingress.host is required",
            "memory.budget=64Mi,tls.certManager.enabled=true": "at least 128Mi\n.*issuerRef.name is required",
        }.items():
            with self.subTest(values), self.assertRaisesRegex(AssertionError, f"(?s)Error: .*{error}"):
                render(f"--set={values}")

    def test_text_that_helm_has_read_as_a_boolean_and_numeric_split_keys_are_refused(self) -> None:
        for values, path in {
            "settings: {zone: no}": "settings.zone",
            "settings: {redis_sentinel_names: [main, on]}": "settings.redis_sentinel_names",
            "apply: {settings: {log: off}}": "apply.settings.log",
            "apply: {keyspaces: {orders: {split_keys: [007]}}}": "apply.keyspaces.orders.split_keys",
            "apply: {users: {ann: {tenant: no}}}": "apply.users.ann.tenant",
            "etcd: {stores: {no: {port: 2381}}}": "etcd.stores.false",
            "apply: {tenants: {no: {}}}": "apply.tenants.false",
        }.items():
            with self.subTest(values), self.assertRaisesRegex(AssertionError, f"- {path} .* in quotes"):
                render(values=values)

    def test_other_text_that_helm_has_read_as_a_number_works_and_is_pointed_out(self) -> None:
        output = run("helm", "install", "kv", CHART, "--dry-run=client", "--values=-", stdin="settings: {zone: 007}")
        self.assertIn("--zone=7", output)
        self.assertIn("Check settings.zone (7)", output)
        upgraded = render("--is-upgrade", values="apply: {keyspaces: {orders: {split_keys: [1000]}}}")
        self.assertIn("1000", upgraded["ConfigMap/kv-scripts"]["data"]["apply.json"])

    def test_off_quoted_text_and_other_spellings_keep_their_meaning(self) -> None:
        settings = 'settings: {compression: off, zone: "no", log: [warn, kv_raft=info], merge_after: 0, config: /a}'
        flags = {"--compression=off", "--zone=no", "--log=warn,kv_raft=info", "--merge-after=0", "--config=/a"}
        self.assertLessEqual(flags, set(pod_spec(settings)["containers"][0]["args"]))
        self.assertIn("--zone=1", pod_spec("", "--set=settings.zone=1")["containers"][0]["args"])
        fields = '{audit: off, split: off, split_keys: ["007"], max-age: 1d, kind: Range, replicas: 3}'
        scripts = render(values=f"apply: {{keyspaces: {{orders: {fields}, plain: }}}}")["ConfigMap/kv-scripts"]
        orders = yaml.safe_load(fields) | {"audit": "off", "split": "off"}
        self.assertEqual(json.loads(scripts["data"]["apply.json"]), {"keyspaces": {"orders": orders, "plain": None}})

    def test_every_default_of_the_node_is_accepted(self) -> None:
        defaults = tomllib.loads(run(BINARIES / "kv-node", "config", "--data-dir=/unused", env={}))
        with self.assertRaises(AssertionError) as refusal:
            render(values=json.dumps({"settings": defaults}))
        errors = re.findall(r"^- (.*)", str(refusal.exception), re.MULTILINE)
        self.assertTrue(errors)
        self.assertEqual([error for error in errors if "is managed by the chart" not in error], [])

    def test_quantities_and_explicit_resources(self) -> None:
        for values, (requests, limits, flag) in {
            "{cpu: 500m, memory: {budget: 1.5Gi}}": ("500m 2176Mi", {"memory": "2176Mi"}, "--memory-budget=1536MiB"),
            "{cpu: 4500m, memory: {headroom: 1G}}": ("4500m 2233Mi", {"memory": "2233Mi"}, "--worker-threads=4"),
            "resources: {requests: {cpu: 8, memory: 4G}}": ("8 4G", {"memory": "4G"}, "--worker-threads=8"),
            "resources: {limits: {cpu: 500m, memory: 1.3Gi}}": (
                "500m 1.3Gi",
                {"cpu": "500m", "memory": "1.3Gi"},
                "--memory-budget=1GiB",
            ),
        }.items():
            with self.subTest(values):
                (container,) = pod_spec(values)["containers"]
                self.assertEqual("{cpu} {memory}".format(**container["resources"]["requests"]), requests)
                self.assertEqual(container["resources"]["limits"], limits)
                self.assertIn(flag, container["args"])

    def test_the_service_the_ingress_and_the_pods_take_their_values(self) -> None:
        objects = render(ALL_VALUES)
        service, ingress, nodes = (objects[f"{kind}/kv"] for kind in ("Service", "Ingress", "StatefulSet"))
        self.assertEqual(service["spec"]["type"], "LoadBalancer")
        for one in (service, ingress, nodes):
            self.assertEqual(one["metadata"]["annotations"]["team"], "storage")
        self.assertEqual(ingress["spec"]["tls"], [{"hosts": ["kv.example"], "secretName": "console"}])
        spec = nodes["spec"]["template"]["spec"]
        self.assertEqual(spec["affinity"].keys(), {"nodeAffinity", "podAntiAffinity"})
        containers = spec["initContainers"] + spec["containers"]
        containers += objects["Job/kv-setup"]["spec"]["template"]["spec"]["containers"]
        self.assertEqual([one["imagePullPolicy"] for one in containers], 3 * ["Always"])
        self.assertEqual(pod_spec("affinity: {podAntiAffinity: {}}")["affinity"], {"podAntiAffinity": {}})

    def test_an_image_tag_may_consist_of_digits(self) -> None:
        for values, option, tag in [
            ("", "--set=image.tag=20270103", "20270103"),
            ("", "--set=image.tag=0", "0"),
            ("", "--set=image.tag=007", "007"),
            ("image: {tag: 20270103}", "--set=replicas=3", "20270103"),
        ]:
            self.assertEqual(pod_spec(values, option)["containers"][0]["image"], f"registry.example/kv:{tag}")
        with self.assertRaisesRegex(AssertionError, "tag"):
            render(values="image: {tag: 1.10}")

    def test_kubectl_exec_selects_the_node_and_kvctl_there_calls_only_that_node(self) -> None:
        template = render(values="{zoneFrom: nodeLabel, podAnnotations: {a: b}}")["StatefulSet/kv"]["spec"]["template"]
        (container,) = template["spec"]["containers"]
        annotations = {"a": "b", "kubectl.kubernetes.io/default-container": container["name"]}
        self.assertEqual(template["metadata"]["annotations"], annotations)
        self.assertIn({"name": "KV_ENDPOINTS", "value": "127.0.0.1:7001"}, container["env"])
        (container,) = pod_spec("extraEnv: [{name: KV_ENDPOINTS, value: other}]")["containers"]
        self.assertEqual([one["value"] for one in container["env"] if one["name"] == "KV_ENDPOINTS"], ["other"])

    def test_a_pod_that_reads_its_zone_has_no_empty_dir_that_would_block_a_drain(self) -> None:
        spec = pod_spec("zoneFrom: nodeLabel")
        self.assertEqual([one for one in spec["volumes"] if "emptyDir" in one], [])
        for container in spec["initContainers"] + spec["containers"]:
            self.assertIn({"name": "KV_CONFIG", "value": "/var/lib/kv/zone.toml"}, container["env"])
            self.assertIn({"name": "data", "mountPath": "/var/lib/kv"}, container["volumeMounts"])

    def test_only_an_image_that_depends_on_dns_waits_before_its_readiness_probe(self) -> None:
        (container,) = pod_spec("")["containers"]
        self.assertNotIn("initialDelaySeconds", container["readinessProbe"])
        directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-")))

        def probe_with(program: str, script: str) -> str:
            (directory / program).write_text(f"#!/bin/sh\n{script}\n")
            (directory / program).chmod(0o755)
            return run(*container["startupProbe"]["exec"]["command"], env={"PATH": f"{directory}:{BINARIES}:/bin"})

        self.assertEqual(probe_with("sleep", 'echo "slept $1"'), "")
        self.assertEqual(probe_with("kv-node", "echo 'kv-node 0.1.0-e55afe38'"), "slept 30\n")

    def test_a_single_replica_becomes_ready_and_serves(self) -> None:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        run(BINARIES / "kvctl", "cluster-secret", "--out", directory / "secret")
        node = pod(directory, 0, render("--set=replicas=1")["StatefulSet/kv"]["spec"])
        self.addCleanup(node.kill)
        node.start()
        node.await_probes()
        # The setup Job waits for this.
        until(lambda: kvctl([node], "health"))
        kvctl([node], "put", "greeting", "hello")

    def test_resources_follow_the_budget_and_scaling_restarts_no_pod(self) -> None:
        def template(values: str) -> Json:
            return dict(render(f"--set={values}")["StatefulSet/kv"]["spec"]["template"]["spec"])

        (container,) = template("memory.budget=8Gi,cpu=8")["containers"]
        memory = {"memory": "10496Mi"}
        self.assertEqual(container["resources"], {"requests": memory | {"cpu": "8"}, "limits": memory})
        flags = {"--memory-budget=8GiB", "--worker-threads=8", "--default-shards=3"}
        self.assertLessEqual(flags, set(container["args"]))
        self.assertEqual(template("replicas=5"), template("replicas=3"))

    def test_no_computed_flag_overrides_the_default_shards_of_extra_env(self) -> None:
        (container,) = pod_spec("{cpu: 8, extraEnv: [{name: KV_DEFAULT_SHARDS, value: '12'}]}")["containers"]
        self.assertIn("--worker-threads=8", container["args"])
        self.assertNotIn("--default-shards", " ".join(container["args"]))

    def test_two_releases_share_no_object_and_no_label(self) -> None:
        other = render(ALL_VALUES, release="shop")
        self.assertEqual(other.keys() & render(ALL_VALUES).keys(), set())
        self.assertNotIn('"app.kubernetes.io/name": "kv', json.dumps(other))

    def test_the_network_policy_admits_only_the_listed_peers(self) -> None:
        def ports(*options: str) -> list[list[int]]:
            rules = render(ALL_VALUES, *options)["NetworkPolicy/kv"]["spec"]["ingress"]
            self.assertTrue(all(rule["from"] for rule in rules))
            return [[one["port"] for one in rule["ports"]] for rule in rules]

        self.assertEqual(ports(), [[7001], [2379, 2381, 7001, 7101, 6379, 6380], [7101]])
        self.assertEqual(ports("--set-json=networkPolicy.clients=[],networkPolicy.scrapers=[]"), [[7001]])

    @unittest.skipUnless(shutil.which("promtool"), "needs Prometheus")
    def test_each_alert_fires_only_for_its_own_release(self) -> None:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        (directory / "rules.yaml").write_text(json.dumps(render(ALL_VALUES)["PrometheusRule/kv"]["spec"]))
        pods = [{"series": f'up{{job="kv",cluster="test/kv",instance="{one}"}}', "values": "1x200"} for one in "xyz"]
        healthy = pods + [one | {"series": one["series"].replace("up", "kv_ready")} for one in pods]
        tests = []
        for cause in yaml.safe_load(Path(__file__).with_name("alerts.yaml").read_text())["tests"]:
            for cluster in ("test/kv", "test/other"):
                test = copy.deepcopy(cause)
                for one in test["input_series"]:
                    one["series"] = one["series"].replace("{", f'{{cluster="{cluster}",')
                test["input_series"] += healthy
                if cluster != "test/kv":
                    test["promql_expr_test"] = [one | {"exp_samples": []} for one in test["promql_expr_test"]]
                tests.append(test)
        fires = {"eval_time": "6m", "expr": 'count(ALERTS{alertname="KvPodMissing"})', "exp_samples": [{"value": 1}]}
        tests += [{"interval": "1m", "input_series": found, "promql_expr_test": [fires]} for found in (healthy[1:], [])]
        (directory / "tests.yaml").write_text(json.dumps({"rule_files": ["rules.yaml"], "tests": tests}))
        run("promtool", "test", "rules", directory / "tests.yaml")
