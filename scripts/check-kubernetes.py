"""Validates rendered manifests. Usage: check-kubernetes.py FILE…"""

import json
import pathlib
import sys

import jsonschema
import kubernetes_validate
import yaml

# The oldest supported version and the newest with available schemas.
VERSIONS = ["1.25", kubernetes_validate.latest_version()]
# Init containers that keep running need a later version.
SIDECAR_VERSIONS = ["1.29", VERSIONS[-1]]
CRD_SCHEMAS = {
    "ServiceMonitor": "service-monitor.json",
    "PrometheusRule": "prometheus-rule.json",
    "ScaledObject": "scaled-object.json",
}
SCHEMAS = pathlib.Path("deploy/kubernetes/schemas")

problems = []


def check_schema(where, resource, versions):
    crd_schema = CRD_SCHEMAS.get(resource["kind"])
    try:
        if crd_schema:
            jsonschema.validate(resource, json.loads((SCHEMAS / crd_schema).read_text()))
        else:
            for version in versions:
                kubernetes_validate.validate(resource, version, strict=True)
    except jsonschema.ValidationError as error:
        path = ".".join(map(str, error.absolute_path))
        problems.append(f"{where}: {path}: {error.message}")


def selects(selector, labels):
    """Returns whether a non-empty selector matches the labels."""
    return bool(selector) and selector.items() <= labels.items()


def check_references(file, resources):
    """Checks the names, labels and ports that link the resources."""

    def require(condition, problem):
        if not condition:
            problems.append(f"{file}: {problem}")

    by_kind = {resource["kind"]: resource for resource in resources}
    deployment = by_kind["Deployment"]["spec"]
    pod, labels = deployment["template"]["spec"], deployment["template"]["metadata"]["labels"]
    container = pod["containers"][0]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    require(selects(deployment["selector"]["matchLabels"], labels), "the Deployment does not select its pods")
    for spread in pod.get("topologySpreadConstraints", []):
        require(selects(spread["labelSelector"]["matchLabels"], labels), "pods are not spread by their labels")

    service = by_kind["Service"]
    require(selects(service["spec"].get("selector"), labels), "the Service does not select the pods")
    for port in service["spec"]["ports"]:
        require(port["targetPort"] in ports, f"the Service targets port {port['targetPort']}, which no pod has")
    budget = by_kind["PodDisruptionBudget"]["spec"]
    require(selects(budget.get("selector", {}).get("matchLabels"), labels), "the PodDisruptionBudget selects no pods")
    policy = by_kind["NetworkPolicy"]["spec"]
    require(selects(policy.get("podSelector", {}).get("matchLabels"), labels), "the NetworkPolicy selects no pods")
    for rule in policy["ingress"]:
        require(all(port["port"] in ports for port in rule["ports"]), "the NetworkPolicy allows an unknown port")

    maps = {resource["metadata"]["name"] for resource in resources if resource["kind"] == "ConfigMap"}
    for source in container["envFrom"]:
        require(source["configMapRef"]["name"] in maps, f"there is no ConfigMap {source['configMapRef']['name']}")
    for probe in ("livenessProbe", "readinessProbe"):
        require(container[probe]["httpGet"]["port"] in ports, f"{probe} uses an unknown port")
    update = deployment["strategy"]["rollingUpdate"]
    require((update["maxSurge"], update["maxUnavailable"]) == (1, 0), "a rollout must start the new pod first")
    return service


def main():
    count, service, monitor = 0, None, None
    for file in sys.argv[1:]:
        resources = [resource for resource in yaml.safe_load_all(open(file)) if resource]
        name = pathlib.Path(file).stem
        versions = SIDECAR_VERSIONS if name == "sidecar" else VERSIONS
        for resource in resources:
            check_schema(f"{name}: {resource['kind']} {resource['metadata']['name']}", resource, versions)
        if any((resource["kind"], resource["metadata"]["name"]) == ("Deployment", "rsc") for resource in resources):
            service = check_references(name, resources)
        monitor = next((resource for resource in resources if resource["kind"] == "ServiceMonitor"), monitor)
        count += len(resources)
    # The Service and ServiceMonitor come from separate builds.
    if not selects(monitor["spec"]["selector"]["matchLabels"], service["metadata"]["labels"]):
        problems.append("the ServiceMonitor does not select the Service")
    if monitor["spec"]["endpoints"][0]["port"] not in [port["name"] for port in service["spec"]["ports"]]:
        problems.append("the ServiceMonitor names a port that the Service does not have")
    if problems:
        sys.exit("\n".join(problems))
    print(f"kubernetes: {count} resources are valid for {' and '.join(VERSIONS)}")


main()
