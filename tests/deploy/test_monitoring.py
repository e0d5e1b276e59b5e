"""Alerts and the dashboard, with a real Prometheus that scrapes real nodes."""

import json
import re
import shutil
import subprocess
import unittest
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import yaml

from containers import DEPLOY, pods
from nodes import NET, ROOT, Node, cluster_of, get, kvctl, load, run, until
from ports import http_port, spare_port
from tiers import long_tier

PROMETHEUS = f"{NET}.90:{spare_port()}"
ALERTS = Path(__file__).with_name("alerts.yaml")
RULES = yaml.safe_load((DEPLOY / "prometheus/rules.yaml").read_text())["groups"][0]["rules"]


def query(expression: str) -> list[dict[str, Any]]:
    response = get(f"http://{PROMETHEUS}/api/v1/query?{urlencode({'query': expression})}")
    return list(json.loads(response)["data"]["result"])


def configure(nodes: list[Node]) -> Path:
    """Writes the manual's Prometheus configuration for a secure cluster, with intervals of one second."""
    directory = nodes[0].directory
    kvctl(nodes, "role", "create", "monitor", "--grant", "observe")
    kvctl(nodes, "user", "create", "prometheus", "--role", "monitor", "--no-password")
    kvctl(nodes, "key", "create", "prometheus", "--out", directory / "kv.key")
    (directory / "kv-ca.pem").write_text(
        kvctl(nodes, "cluster-secret", "--show", directory / "secret", "--certificate")
    )
    text = re.sub(r"#(?=\w)", "", (DEPLOY / "prometheus/prometheus.yaml").read_text()).replace("15s", "1s")
    for number, node in enumerate(nodes, 1):
        text = text.replace(f"127.0.0.1:710{number}", f"{node.host}:{http_port()}")
    shutil.copy(DEPLOY / "prometheus/rules.yaml", directory)
    (directory / "prometheus.yaml").write_text(text)
    return directory / "prometheus.yaml"


def expressions() -> set[str]:
    """The queries of the dashboard, and the metrics that the alert rules use."""
    panels = json.loads((DEPLOY / "grafana/kv.json").read_text())["panels"]
    shown = [target["expr"] for panel in panels for target in panel.get("targets", [])]
    metrics = {name for rule in RULES for name in re.findall(r"\bkv_\w+", rule["expr"])}
    # These need a configured certificate, a disk that fills for a day, and a second cluster.
    metrics -= {"kv_certificate_expiry_seconds", "kv_disk_full_in_seconds", "kv_standby_lag_seconds"}
    return metrics | {one.replace("$cluster", "local").replace("$__rate_interval", "1m") for one in shown}


@long_tier("needs Prometheus")
@unittest.skipUnless(shutil.which("prometheus") and shutil.which("promtool"), "needs Prometheus")
class Monitoring(unittest.TestCase):
    """The alert rules and the dashboard's queries."""

    def test_each_alert_fires_for_its_cause_and_has_a_section_in_the_manual(self) -> None:
        run("promtool", "check", "config", DEPLOY / "prometheus/prometheus.yaml")
        run("promtool", "test", "rules", ALERTS)
        names = [rule["alert"] for rule in RULES]
        self.assertEqual([test["name"] for test in yaml.safe_load(ALERTS.read_text())["tests"]], names)
        self.assertEqual(re.findall(r"### (\w+)", (ROOT / "docs/monitoring.md").read_text()), names)

    def test_every_query_has_data_and_nodes_that_die_raise_alerts(self) -> None:
        nodes = self.enterContext(cluster_of(pods))
        directory = nodes[0].directory
        flags = [f"--config.file={configure(nodes)}", f"--storage.tsdb.path={directory / 'tsdb'}", "--log.level=error"]
        server = self.enterContext(subprocess.Popen(["prometheus", f"--web.listen-address={PROMETHEUS}", *flags]))
        self.addCleanup(server.kill)
        kvctl(nodes, "backup", "schedule", "create", "daily", directory / "backups", "--archive")
        kvctl(nodes, "consumer", "read", "mails", "--prefix", "order/", "--idle", "1s")
        # The error counter has no series until the first error.
        with self.assertRaisesRegex(AssertionError, "snapshot"):
            kvctl(nodes, "--consistency", "snapshot:1", "get", "greeting")

        def all_have_data() -> None:
            load(nodes)
            self.assertEqual([one for one in expressions() if not query(one)], [])

        def raised() -> set[str]:
            return {one["metric"]["alertname"] for one in query('ALERTS{alertname=~"KvNode.*|KvShard.*"}')}

        until(all_have_data)
        until(lambda: self.assertEqual(raised(), set()))
        for node in nodes[1:]:
            node.kill()
        until(lambda: self.assertEqual(raised(), {"KvNodeDown", "KvShardUnavailable"}))
