"""Checks what the packaged chart renders. Usage: render.py HELM"""

import json
import subprocess
import sys
import tempfile
import tomllib
import unittest
from pathlib import Path

import yaml

HELM = sys.argv.pop()
ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "deploy/helm/rsc"
EXAMPLES = ROOT / "deploy/helm/examples"
EXAMPLE_WORKLOADS = [EXAMPLES / "application.yaml", EXAMPLES / "relay.yaml"]
EVERY_OPTION = {
    "image": {"repository": "registry.example.org/rsc", "tag": "1", "pullSecrets": ["registry"]},
    "streams": [{"name": "orders", "groups": ["a", "b"], "shards": 4}],
    "monitoring": {"enabled": True, "labels": {"release": "prometheus"}},
    "networkPolicy": {"enabled": True, "from": [{"namespaceSelector": {}}]},
    "podAnnotations": {"team": "shop"},
    "nodeSelector": {"pool": "system"},
    "tolerations": [{"key": "system", "operator": "Exists"}],
}


def helm(*arguments, values=None):
    command = [HELM, *arguments] + ([] if values is None else ["--values", "-"])
    return subprocess.run(command, input=json.dumps(values), capture_output=True, text=True)


def load(path):
    return yaml.safe_load(path.read_text())


def pod(workload):
    return workload["spec"]["template"]["spec"]


class Chart(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        directory = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        packaging = helm("package", CHART, "--destination", directory)
        assert packaging.returncode == 0, packaging.stderr
        cls.package = next(directory.glob("*.tgz"))

    def template(self, values):
        return helm("template", "rsc", self.package, "--namespace", "streams", values=values)

    def render(self, values):
        """Returns the rendered resources by kind."""
        result = self.template(values)
        self.assertEqual(result.returncode, 0, result.stderr)
        return {resource["kind"]: resource for resource in yaml.safe_load_all(result.stdout)}

    def test_passes_lint(self):
        for values in ({}, EVERY_OPTION, load(EXAMPLES / "values.yaml")):
            result = helm("lint", "--strict", CHART, values=values)
            self.assertEqual(result.returncode, 0, result.stdout + result.stderr)

    def test_versions_match_the_crate(self):
        manifest = tomllib.loads((ROOT / "Cargo.toml").read_text())
        version = manifest["workspace"]["package"]["version"]
        self.assertEqual(load(CHART / "Chart.yaml")["version"], version)
        for workload in (self.render({})["Deployment"], *map(load, EXAMPLE_WORKLOADS)):
            image = pod(workload)["containers"][0]["image"]
            self.assertEqual(image, f"redis-stream-coordinator:{version}")

    def test_options_are_off_by_default(self):
        self.assertEqual(set(self.render({})), {"Deployment", "PodDisruptionBudget", "Service"})

    def test_overrides_redis_only_where_a_value_is_set(self):
        urls = ["rediss://a:1", "rediss://b:2"]
        cases = [
            ({}, {}),
            ({"mode": "standalone"}, {"MODE": "standalone"}),
            ({"mode": "cluster", "urls": urls}, {"MODE": "cluster", "URLS": ",".join(urls)}),
            (
                {"mode": "sentinel", "sentinelMaster": "m"},
                {"MODE": "sentinel", "SENTINEL_MASTER": "m"},
            ),
        ]
        for redis, expected in cases:
            variables = pod(self.render({"redis": redis})["Deployment"])["containers"][0]["env"]
            overrides = {
                variable["name"].removeprefix("RSC_REDIS__"): variable["value"]
                for variable in variables
                if variable["name"].startswith("RSC_REDIS")
            }
            self.assertEqual(overrides, expected)

    def test_schema_refuses_mistakes(self):
        for values in [
            {"replica": 3},
            {"replicas": 0},
            {"redis": {"mode": "sentinal"}},
            {"redis": {"urls": ["redis:6379"]}},
            {"redis": {"urls": ["rediss://user:password@redis"]}},
            {"secrets": {"server": ""}},
            {"streams": [{"name": "orders"}]},
            {"streams": [{"name": "orders", "groups": ["billing"], "shards": 0}]},
            {"monitoring": {"enable": True}},
            {"resources": {"requests": None}},
        ]:
            with self.subTest(values):
                self.assertIn("specifications of the schema", self.template(values).stderr)

    def test_pods_are_restricted_and_have_requests(self):
        resources = self.render(EVERY_OPTION)
        examples = map(load, EXAMPLE_WORKLOADS)
        for spec in map(pod, (resources["Deployment"], resources["Job"], *examples)):
            self.assertTrue(spec["securityContext"]["runAsNonRoot"])
            self.assertEqual(spec["securityContext"]["seccompProfile"]["type"], "RuntimeDefault")
            for volume in spec["volumes"]:
                self.assertLessEqual(set(volume), {"name", "configMap", "projected", "secret"})
            for container in spec["containers"] + spec.get("initContainers", []):
                self.assertFalse(container["securityContext"]["allowPrivilegeEscalation"])
                self.assertEqual(container["securityContext"]["capabilities"], {"drop": ["ALL"]})
                self.assertEqual(set(container["resources"]["requests"]), {"cpu", "memory"})
                self.assertFalse(any("subPath" in mount for mount in container["volumeMounts"]))

    def test_example_gives_its_sidecar_and_application_the_same_secret(self):
        spec = pod(load(EXAMPLES / "application.yaml"))
        [application], [sidecar] = spec["initContainers"], spec["containers"]
        self.assertEqual([variable["name"] for variable in sidecar["env"]], ["RSC_SIDECAR_SECRET"])
        self.assertEqual(application["env"], sidecar["env"])

    def test_selectors_match_only_the_coordinators(self):
        resources = self.render(EVERY_OPTION)
        coordinator = resources["Deployment"]["spec"]["template"]["metadata"]["labels"]
        job = resources["Job"]["spec"]["template"]["metadata"]["labels"]
        self.assertEqual(resources["Service"]["metadata"]["labels"], coordinator)
        for selector in (
            resources["Service"]["spec"]["selector"],
            resources["PodDisruptionBudget"]["spec"]["selector"]["matchLabels"],
            resources["NetworkPolicy"]["spec"]["podSelector"]["matchLabels"],
            resources["ServiceMonitor"]["spec"]["selector"]["matchLabels"],
        ):
            self.assertEqual(selector, coordinator)
            self.assertFalse(selector.items() <= job.items())

    def test_contains_the_alerts_and_the_dashboard(self):
        resources = self.render(EVERY_OPTION)
        rules = load(ROOT / "deploy/prometheus/rules.yml")
        self.assertEqual(resources["PrometheusRule"]["spec"], rules)
        (dashboard,) = resources["ConfigMap"]["data"].values()
        original = (ROOT / "deploy/grafana/board.json").read_text()
        self.assertEqual(json.loads(dashboard), json.loads(original))

    def test_docs_url_makes_links_to_runbooks_absolute(self):
        for url in ["https://example.org/rsc", "https://example.org/rsc/"]:
            resources = self.render({"monitoring": {"enabled": True, "docsUrl": url}})
            rules = json.dumps(resources["PrometheusRule"])
            self.assertIn('"https://example.org/rsc/docs/runbooks/redis-full.md"', rules)


unittest.main()
