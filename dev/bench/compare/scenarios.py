"""The work that every contender gets. docs/comparison.md describes it. Times are in seconds."""

import math
import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from trial import Application, Contender, Message, Trial, start_trial

KEYS = 5_000
HANDLER_TIME = 0.02
START_TIMEOUT = 60
# A slower contender's rate is that of the part of the backlog that it has handled by then.
MAX_DRAIN_TIME = 10
HEALTHY_KEYS = 100
PROBE_INTERVAL = 0.01
PROBING_TIME = 15
# A longer wait is reported as infinite.
MAX_WAIT = 90


def backlog(messages: int, keys: int, **order: object) -> list[Message]:
    return [(f"customer-{n % keys}", {"amount": n, **order}) for n in range(messages)]


def measure_rate(trial: Trial, messages: list[Message]) -> float:
    """Returns the messages per second from a new worker's first success to its last."""
    trial.publish(messages)
    progress = trial.start("consume").progress
    if not trial.wait_until(lambda: len(progress) > 1, START_TIMEOUT):
        raise RuntimeError("the worker makes no progress")
    trial.wait_until(lambda: len(messages) in progress, MAX_DRAIN_TIME)
    handled = max(progress)
    return (handled - 1) / (progress[handled] - progress[1])


class HealthyKeys:
    """Starts workers, and sends them a steady flow of probes."""

    def __init__(self, trial: Trial, workers: int = 1, handler_time: float = HANDLER_TIME) -> None:
        self.workers = [trial.start("consume") for _ in range(workers)]
        self._trial = trial
        self._publisher = trial.start("publish")
        self._handler_time = handler_time
        if not trial.wait_until(self._warm_up, START_TIMEOUT):
            raise RuntimeError("a worker gets no messages")

    def longest_wait_beside(self, trouble: Callable[[], None]) -> float:
        """Returns the longest time from sending a probe to the start of its successful call."""
        # The trouble may also hit the probes that are running when it starts.
        probes = self._send_for(1)
        with ThreadPoolExecutor() as executor:
            caused = executor.submit(trouble)
            probes += self._send_for(PROBING_TIME)
            caused.result()
        self._trial.wait_until(lambda: self._longest_wait(probes) < math.inf, MAX_WAIT)
        wait = self._longest_wait(probes)
        return wait if wait <= MAX_WAIT else math.inf

    def _warm_up(self) -> bool:
        """Sends probes, and returns whether every worker has promptly handled some."""
        probes = self._send_for(1)
        return all(any(probe in worker.probes for probe in probes) for worker in self.workers)

    def _send_for(self, duration: float) -> list[float]:
        probes = []
        started_at = time.monotonic()
        for n in range(round(duration / PROBE_INTERVAL)):
            time.sleep(max(0, started_at + n * PROBE_INTERVAL - time.monotonic()))
            sent_at = time.time()
            order = {"sentAt": sent_at, "seconds": self._handler_time}
            self._publisher.publish([(f"healthy-{n % HEALTHY_KEYS}", order)])
            probes.append(sent_at)
        return probes

    def _longest_wait(self, probes: list[float]) -> float:
        return max(self._started_at(sent_at) - sent_at for sent_at in probes)

    def _started_at(self, sent_at: float) -> float:
        return min(worker.probes.get(sent_at, math.inf) for worker in self.workers)


def drain(trial: Trial) -> float:
    return measure_rate(trial, backlog(100_000, KEYS))


def slow_handler(trial: Trial) -> float:
    return measure_rate(trial, backlog(15_000, KEYS, seconds=HANDLER_TIME))


def busy_key(trial: Trial) -> float:
    burst = backlog(10_000, 1, seconds=HANDLER_TIME)
    return HealthyKeys(trial).longest_wait_beside(lambda: trial.publish(burst))


def bad_release(trial: Trial) -> float:
    failing = backlog(10_000, KEYS, seconds=HANDLER_TIME, fails=True)
    return HealthyKeys(trial).longest_wait_beside(lambda: trial.publish(failing))


def crash(trial: Trial) -> float:
    # The handler is so slow that the worker with the latest success still has running calls.
    healthy = HealthyKeys(trial, workers=2, handler_time=0.2)

    def latest_probe(worker: Application) -> float:
        return max(worker.probes)

    return healthy.longest_wait_beside(lambda: max(healthy.workers, key=latest_probe).kill())


@dataclass(frozen=True)
class Scenario:
    title: str
    run: Callable[[Trial], float]
    # Whether the result is messages per second, or else a wait.
    is_rate: bool

    @property
    def quantity(self) -> str:
        return "messages per second" if self.is_rate else "longest wait of a healthy key"

    def format(self, result: float) -> str:
        if self.is_rate:
            return f"{round(result, -1):,.0f}"
        return f"over {MAX_WAIT} s" if math.isinf(result) else f"{result:.2f} s"

    def measure(self, contenders: list[Contender], rounds: int) -> list[float]:
        """Returns each contender's median. They take turns, so that noise affects all alike."""
        results: dict[Contender, list[float]] = {contender: [] for contender in contenders}
        for contender in contenders * rounds:
            with start_trial(contender) as trial:
                result = self.run(trial)
            print(f"{self.title}: {contender.name}: {self.format(result)}", file=sys.stderr)
            results[contender].append(result)
        return [statistics.median(results[contender]) for contender in contenders]


SCENARIOS = {
    "drain": Scenario("Drain", drain, is_rate=True),
    "slow-handler": Scenario("20 ms handler", slow_handler, is_rate=True),
    "busy-key": Scenario("One busy key", busy_key, is_rate=False),
    "bad-release": Scenario("Bad release", bad_release, is_rate=False),
    "crash": Scenario("kill -9", crash, is_rate=False),
}
