"""What the Helm chart renders and refuses. Installing it is in test_kubernetes."""

import copy
import json
import shutil
import tempfile
import unittest
from pathlib import Path

import yaml

from containers import DEPLOY, ROOT, Json, run
from tiers import long_tier

CHART = DEPLOY / "helm/kv"
ALL_VALUES = f"--values={Path(__file__).with_name('values.yaml')}"


def render(*options: str, release: str = "kv") -> dict[str, Json]:
    """The objects by KIND/NAME."""
    objects = yaml.safe_load_all(run("helm", "template", release, CHART, "--namespace=test", *options))
    return {f"{one['kind']}/{one['metadata']['name']}": one for one in objects}


@long_tier("needs Helm")
@unittest.skipUnless(shutil.which("helm"), "needs helm")
class Chart(unittest.TestCase):
    """See the module."""

    def test_it_passes_lint_and_renders_the_plain_manifest(self) -> None:
        run("helm", "lint", "--strict", CHART)
        run("helm", "lint", "--strict", CHART, ALL_VALUES)
        manifest = yaml.safe_load_all((DEPLOY / "kubernetes/kv.yaml").read_text())
        self.assertCountEqual(render("--set=serviceAccount.create=false").values(), manifest)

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
            "memory.budget=64Mi,tls.certManager.enabled=true": "at least 128Mi\n.*issuerRef.name is required",
        }.items():
            with self.subTest(values), self.assertRaisesRegex(AssertionError, f"(?s)Error: .*{error}"):
                render(f"--set={values}")

    def test_resources_follow_the_budget_and_scaling_restarts_no_pod(self) -> None:
        def template(values: str) -> Json:
            return dict(render(f"--set={values}")["StatefulSet/kv"]["spec"]["template"]["spec"])

        (container,) = template("memory.budget=8Gi,cpu=8")["containers"]
        memory = {"memory": "10496Mi"}
        self.assertEqual(container["resources"], {"requests": memory | {"cpu": "8"}, "limits": memory})
        self.assertLessEqual({"--memory-budget=8GiB", "--worker-threads=4"}, set(container["args"]))
        self.assertEqual(template("replicas=5"), template("replicas=3"))

    def test_two_releases_share_no_object_and_no_label(self) -> None:
        other = render(ALL_VALUES, release="shop")
        self.assertEqual(other.keys() & render(ALL_VALUES).keys(), set())
        self.assertNotIn('"app.kubernetes.io/name": "kv', json.dumps(other))

    def test_the_network_policy_admits_only_the_listed_peers(self) -> None:
        def ports(*options: str) -> list[list[int]]:
            rules = render(ALL_VALUES, *options)["NetworkPolicy/kv"]["spec"]["ingress"]
            self.assertTrue(all(rule["from"] for rule in rules))
            return [[one["port"] for one in rule["ports"]] for rule in rules]

        self.assertEqual(ports(), [[7001], [7001, 7101, 6379, 6380], [7101]])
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
