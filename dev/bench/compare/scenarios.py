"""The work that every contender gets. docs/comparison.md describes it. Times are in seconds."""

import math
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import NamedTuple

import processes
from trial import Application, Contender, Message, Trial, start_trial

KEYS = 5_000
HANDLER_TIME = 0.02
START_TIMEOUT = 60
# A slower contender's rate is that of the part of the backlog that it has handled by then.
MAX_DRAIN_TIME = 20
MAX_LONG_DRAIN_TIME = 120
BATCH_SIZE = 10_000
# For the messages that cause trouble for the healthy keys.
TROUBLE_BATCH_SIZE = 500
HEALTHY_KEYS = 100
PROBE_INTERVAL = 0.01
PROBING_TIME = 15
LATENCY_WARM_UP_TIME = 5
# A longer wait is reported as infinite.
MAX_WAIT = 90
# A call that ended this shortly before a crash may not have been acknowledged.
ACKNOWLEDGEMENT_TIME = 0.05

RATE = "messages per second"
HEALTHY_WAIT = "longest wait of a healthy key"
WORKER_MEMORY = "peak memory of the worker"
SERVER_MEMORY = "peak memory of the servers"
MEDIAN_LATENCY = "median wait"
TAIL_LATENCY = "99th percentile of the waits"

# What one trial has measured, by quantity.
Results = dict[str, float]


def backlog(messages: int, keys: int, **order: object) -> list[Message]:
    return [(f"customer-{n % keys}", {"amount": n, **order}) for n in range(messages)]


def rate_of(trial: Trial, application: Application, messages: int, max_time: float) -> Results:
    """Returns the messages per second from an application's first progress to its last."""
    progress = application.progress
    if not trial.wait_until(lambda: len(progress) > 1, START_TIMEOUT):
        raise RuntimeError("the application makes no progress")
    trial.wait_until(lambda: messages in progress, max_time)
    first = min(progress)
    last = min(max(progress), messages)
    if last < messages:
        if time.time() - progress[last] > max_time / 2:
            raise RuntimeError(f"the application has stopped after {last} of {messages} messages")
        print(f"the next rate is that of {last} of {messages} messages", file=sys.stderr)
    return {RATE: (last - first) / (progress[last] - progress[first])}


def measure_rate(
    trial: Trial, messages: list[Message], max_time: float = MAX_DRAIN_TIME
) -> Results:
    """Returns the rate at which a new worker handles a backlog."""
    trial.publish(messages, BATCH_SIZE)
    return rate_of(trial, trial.start("consume"), len(messages), max_time)


def peak_memory(trial: Trial) -> Results:
    worker = trial.applications[-1]
    return {
        WORKER_MEMORY: worker.peak_mebibytes(),
        SERVER_MEMORY: processes.peak_mebibytes(trial.servers.pids),
    }


class HealthyKeys:
    """Starts workers, and sends them a steady flow of probes."""

    def __init__(self, trial: Trial, workers: int = 1, handler_time: float = HANDLER_TIME) -> None:
        self.workers = [trial.start("consume") for _ in range(workers)]
        # The key of each probe, by the time at which the probe was sent.
        self.keys: dict[float, str] = {}
        self._trial = trial
        self._publisher = trial.start("publish")
        self._handler_time = handler_time
        if not trial.wait_until(self._warm_up, START_TIMEOUT):
            raise RuntimeError("a worker gets no messages")

    def probe_beside(self, trouble: Callable[[], None]) -> list[float]:
        """Sends probes during the trouble, and returns them when they are handled or overdue."""
        # The trouble may also hit the probes that are running when it starts.
        probes = self.send_for(1)
        with ThreadPoolExecutor() as executor:
            caused = executor.submit(trouble)
            probes += self.send_for(PROBING_TIME)
            caused.result()
        self._wait_until_handled(probes, MAX_WAIT)
        return probes

    def waits(self, probes: list[float]) -> list[float]:
        """Returns the time from sending each probe to the start of its successful call."""
        waits = (self._started_at(sent_at) - sent_at for sent_at in probes)
        return [wait if wait <= MAX_WAIT else math.inf for wait in waits]

    def send_for(self, duration: float) -> list[float]:
        probes = []
        started_at = time.monotonic()
        for n in range(round(duration / PROBE_INTERVAL)):
            time.sleep(max(0, started_at + n * PROBE_INTERVAL - time.monotonic()))
            sent_at = time.time()
            order = {"sentAt": sent_at}
            if self._handler_time:
                order["seconds"] = self._handler_time
            self.keys[sent_at] = f"healthy-{n % HEALTHY_KEYS}"
            self._publisher.publish([(self.keys[sent_at], order)])
            probes.append(sent_at)
        return probes

    def _warm_up(self) -> bool:
        """Sends probes, and returns whether every worker has promptly handled some."""
        probes = self.send_for(1)
        are_ready = all(any(probe in worker.probes for probe in probes) for worker in self.workers)
        # Otherwise the probes from a slow start would delay the measured ones.
        self._wait_until_handled(probes, START_TIMEOUT)
        return are_ready

    def _wait_until_handled(self, probes: list[float], timeout: float) -> None:
        self._trial.wait_until(lambda: max(map(self._started_at, probes)) < math.inf, timeout)

    def _started_at(self, sent_at: float) -> float:
        return min(worker.probes.get(sent_at, math.inf) for worker in self.workers)


def drain(trial: Trial) -> Results:
    return measure_rate(trial, backlog(100_000, KEYS)) | peak_memory(trial)


def long_drain(trial: Trial) -> Results:
    return measure_rate(trial, backlog(1_000_000, KEYS), MAX_LONG_DRAIN_TIME) | peak_memory(trial)


def slow_handler(trial: Trial) -> Results:
    return measure_rate(trial, backlog(15_000, KEYS, seconds=HANDLER_TIME))


def publishing(trial: Trial) -> Results:
    publisher = trial.start("flood")
    publisher.publish(backlog(BATCH_SIZE, KEYS))
    return rate_of(trial, publisher, 1_000_000, MAX_DRAIN_TIME)


def latency(trial: Trial) -> Results:
    healthy = HealthyKeys(trial, handler_time=0)
    healthy.send_for(LATENCY_WARM_UP_TIME)
    waits = sorted(healthy.waits(healthy.probe_beside(lambda: None)))
    return {MEDIAN_LATENCY: statistics.median(waits), TAIL_LATENCY: waits[len(waits) * 99 // 100]}


def busy_key(trial: Trial) -> Results:
    burst = backlog(10_000, 1, seconds=HANDLER_TIME)
    healthy = HealthyKeys(trial)
    probes = healthy.probe_beside(lambda: trial.publish(burst, TROUBLE_BATCH_SIZE))
    return {HEALTHY_WAIT: max(healthy.waits(probes))}


def bad_release(trial: Trial) -> Results:
    failing = backlog(10_000, KEYS, seconds=HANDLER_TIME, fails=True)
    healthy = HealthyKeys(trial)
    probes = healthy.probe_beside(lambda: trial.publish(failing, TROUBLE_BATCH_SIZE))
    waits = healthy.waits(probes)
    return {"median wait of a healthy key": statistics.median(waits), HEALTHY_WAIT: max(waits)}


def crash(trial: Trial) -> Results:
    # The handler is so slow that the worker with the latest success still has running calls.
    handler_time = 0.2
    healthy = HealthyKeys(trial, workers=2, handler_time=handler_time)
    killed_at = math.inf

    def latest_probe(worker: Application) -> float:
        return max(worker.probes)

    def kill() -> None:
        nonlocal killed_at
        healthy.workers.sort(key=latest_probe)
        healthy.workers[-1].kill()
        killed_at = time.time()

    probes = healthy.probe_beside(kill)
    survivor, victim = healthy.workers

    # This includes a probe that the victim had taken from Redis, but not yet started.
    def was_interrupted(sent_at: float) -> bool:
        finished_at = victim.probes.get(sent_at, math.inf) + handler_time + ACKNOWLEDGEMENT_TIME
        started_elsewhere_at = survivor.probes.get(sent_at, math.inf)
        return sent_at < killed_at < min(finished_at, started_elsewhere_at)

    running_keys = {healthy.keys[probe] for probe in probes if was_interrupted(probe)}
    print(f"kill -9: {len(running_keys)} keys were running", file=sys.stderr)
    running = [probe for probe in probes if healthy.keys[probe] in running_keys]
    others = [probe for probe in probes if healthy.keys[probe] not in running_keys]
    return {
        "longest wait of a key that was running": max(healthy.waits(running)),
        "longest wait of the other keys": max(healthy.waits(others)),
    }


@dataclass(frozen=True)
class Figure:
    """A row of the table."""

    title: str
    quantity: str

    @property
    def is_rate(self) -> bool:
        return self.quantity == RATE

    def format(self, result: float) -> str:
        if self.is_rate:
            return f"{round(result, -1):,.0f}"
        if self.quantity in (WORKER_MEMORY, SERVER_MEMORY):
            return f"{result:,.0f} MiB"
        if math.isinf(result):
            return f"over {MAX_WAIT} s"
        if self.quantity in (MEDIAN_LATENCY, TAIL_LATENCY):
            return f"{result * 1_000:.1f} ms"
        return f"{result:.2f} s"


class Sample(NamedTuple):
    """One result of one round."""

    title: str
    quantity: str
    contender: str
    result: float


def by_figure(samples: list[Sample]) -> dict[Figure, dict[str, list[float]]]:
    """Returns the results of each round by the contender's name, in the order of `SCENARIOS`."""
    results: dict[Figure, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    titles = [scenario.title for scenario in SCENARIOS.values()]
    for sample in sorted(samples, key=lambda sample: titles.index(sample.title)):
        results[Figure(sample.title, sample.quantity)][sample.contender].append(sample.result)
    return results


@dataclass(frozen=True)
class Scenario:
    title: str
    run: Callable[[Trial], Results]

    def measure(self, contenders: list[Contender], rounds: int) -> list[Sample]:
        """The contenders take turns, so that noise affects all alike."""
        samples = []
        for contender in contenders * rounds:
            with start_trial(contender) as trial:
                measured = self.run(trial)
            for quantity, result in measured.items():
                text = Figure(self.title, quantity).format(result)
                print(f"{self.title}: {quantity}: {contender.name}: {text}", file=sys.stderr)
                samples.append(Sample(self.title, quantity, contender.name, result))
        return samples

    def measure_rates(self, contenders: list[Contender], rounds: int) -> list[float]:
        """Returns each contender's median rate."""
        rates = defaultdict(list)
        for sample in self.measure(contenders, rounds):
            if sample.quantity == RATE:
                rates[sample.contender].append(sample.result)
        return [statistics.median(rates[contender.name]) for contender in contenders]


SCENARIOS = {
    "drain": Scenario("Backlog of 100,000", drain),
    "long-drain": Scenario("Backlog of a million", long_drain),
    "slow-handler": Scenario("20 ms handler", slow_handler),
    "publishing": Scenario("Publishing", publishing),
    "latency": Scenario("Latency", latency),
    "busy-key": Scenario("One busy key", busy_key),
    "bad-release": Scenario("Bad release", bad_release),
    "crash": Scenario("kill -9", crash),
}
