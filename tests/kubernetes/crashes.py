"""Crashes a consumer behind the chart's Service, and times the takeover by another pod.

The times come from two pods, so the clocks of their nodes must agree.
"""

import json

from cluster import require, wait_until

MAX_TAKEOVER_MS = 1000
# Each case has a stream of this name, with one shard.
CASES = ["killed", "out-of-memory"]
OWNER_MEMORY_MIB = 48

# Runs beside the owner and sees its process. It prints the last time at which that was running, and
# kills it on any request.
WITNESS = """
const read = (path) => { try { return fs.readFileSync(path, "utf8"); } catch { return ""; } };
const isRunning = (pid) => /^\\d+ \\(rsc\\) [^ZX]/.test(read(`/proc/${pid}/stat`));
let owner, runningAt;
const timer = setInterval(() => {
  owner ??= fs.readdirSync("/proc").find(isRunning);
  if (owner && isRunning(owner)) runningAt = Date.now();
  else if (owner) { console.log(runningAt); clearInterval(timer); }
}, 10);
http.createServer((_, response) => response.end(`${process.kill(owner, "SIGKILL")}`)).listen(3000);
process.on("SIGTERM", () => process.exit());
"""


def start_consumer(namespace, stream, role, memory_mib, *arguments):
    """Starts `rsc consume` in a copy of the example's pod. Its handler never finishes."""
    example = json.loads(namespace.run("kubectl apply view-last-applied deploy/billing -o json"))
    spec = example["spec"]["template"]["spec"]
    [consumer] = spec["containers"]
    [witness] = spec.pop("initContainers")
    del consumer["livenessProbe"], consumer["readinessProbe"], witness["restartPolicy"]
    consumer["args"] = ["consume", stream, "g", "--discard", "--handler-delay=10m", "--log=-"]
    consumer["args"] += [f"--member-id={role}", "--concurrency=1", *arguments]
    consumer["envFrom"] = [{"secretRef": {"name": "crashes"}}]
    for kind in ("requests", "limits"):
        consumer["resources"][kind]["memory"] = f"{memory_mib}Mi"
    witness["command"] = ["node", "-e", WITNESS]
    spec["containers"] = [consumer | {"name": "consumer"}]
    if role == "owner":
        spec["containers"].append(witness | {"name": "witness"})
    spec |= {"restartPolicy": "Never", "shareProcessNamespace": True}
    spec["terminationGracePeriodSeconds"] = 1
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": f"{stream}-{role}"}}
    namespace.run("kubectl apply -f -", json.dumps(pod | {"spec": spec}))
    namespace.run(f"kubectl wait pod/{stream}-{role} --for condition=Ready --timeout 5m")
    wait_until(f"the {role} has a will", lambda: member(namespace, stream, role).get("hasWill"))


def member(namespace, stream, role):
    output = namespace.run(f"kubectl exec deploy/rsc -- rsc describe {stream} g --output json")
    return next((row for row in json.loads(output)["members"] if row["memberId"] == role), {})


def deliveries(namespace, pod):
    lines = namespace.run(f"kubectl logs {pod} -c consumer").splitlines()
    return [json.loads(line) for line in lines if '"event":"delivered"' in line]


def end_of_owner(namespace, stream):
    """Returns how the owner's container ended, if it has."""
    statuses = namespace.pods("")[f"{stream}-owner"]["status"]["containerStatuses"]
    [status] = (status for status in statuses if status["name"] == "consumer")
    return status["state"].get("terminated")


def crash(namespace, stream):
    """Returns the milliseconds from the owner's end until the standby handles its message."""
    owner = f"{stream}-owner"
    standby = f"{stream}-standby"
    namespace.run(f"kubectl exec deploy/rsc -- rsc create {stream} g --shards 1")
    start_consumer(namespace, stream, "owner", OWNER_MEMORY_MIB, "--max-buffer-bytes=1GiB")
    start_consumer(namespace, stream, "standby", 512)
    produce = f"kubectl exec {standby} -- rsc produce {stream}"
    namespace.run(f"{produce} --count 1")
    wait_until("the owner handles a message", lambda: deliveries(namespace, owner))
    require(not deliveries(namespace, standby), "the standby got the message of a live owner")
    if stream == "killed":
        request = "fetch('http://127.0.0.1:3000')"
        namespace.run(f'kubectl exec {owner} -c witness -- node -e "{request}"')
    else:
        # The owner reads ahead until it reaches its memory limit.
        namespace.run(f"{produce} --count {2 * OWNER_MEMORY_MIB} --size 1000000 --batch 1")
    wait_until("the owner's container ends", lambda: end_of_owner(namespace, stream))
    end = end_of_owner(namespace, stream)
    reason = "Error" if stream == "killed" else "OOMKilled"
    require((end["exitCode"], end["reason"]) == (137, reason), f"the owner ended otherwise: {end}")
    wait_until("the standby handles the message", lambda: deliveries(namespace, standby))
    running_at_ms = int(namespace.run(f"kubectl logs {owner} -c witness"))
    takeover_ms = deliveries(namespace, standby)[0]["atUs"] // 1000 - running_at_ms
    namespace.run(f"kubectl delete pod {owner} {standby}")
    return takeover_ms


def crash_consumers(namespace):
    namespace.run("app_secret crashes crashes.env")
    print()
    for stream in CASES:
        takeover_ms = crash(namespace, stream)
        print(f"takeover from a consumer that is {stream}: {takeover_ms} ms")
        require(takeover_ms < MAX_TAKEOVER_MS, f"the takeover took {takeover_ms} ms")
