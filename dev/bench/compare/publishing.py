"""Measures the batches of Java, Python and Node against `rsc produce`, and an older build.

A missed target is printed for `scripts/bench`, and is not an error.
"""

import argparse
import statistics
import tempfile
import time
from pathlib import Path

from scenarios import KEYS, RATE, SCENARIOS, Results, Scenario
from trial import Contender, Trial, as_baseline, rsc_in_java, rsc_in_node, rsc_in_python

ROUNDS = 3
MESSAGES = 1_000_000
# About the size of the JSON that the libraries publish.
DATA_BYTES = 15
# As shares of the rate of `rsc produce`, and of the same library's in 0.11.0.
COMMAND_TARGET = 0.55
BASELINE_TARGET = 1.5
LANGUAGES = ("java", "python", "node")


def produce(trial: Trial) -> Results:
    started_at = time.monotonic()
    # The last argument is the stream.
    trial.start("orders").finish_publishing()
    return {RATE: MESSAGES / (time.monotonic() - started_at)}


def library_of(language: str, build: Path, work: Path) -> Contender:
    if language == "java":
        return rsc_in_java(build, work)
    return rsc_in_python(build) if language == "python" else rsc_in_node(build)


def measure(command: Contender, libraries: list[Contender]) -> dict[str, float]:
    """Returns the median rates by name."""
    rounds = [
        Scenario("Publishing", produce).measure_rates([command], 1)
        + SCENARIOS["publishing"].measure_rates(libraries, 1)
        for _ in range(ROUNDS)
    ]
    names = [contender.name for contender in (command, *libraries)]
    return dict(zip(names, map(statistics.median, zip(*rounds, strict=True)), strict=True))


def compare(build: Path, libraries: list[Contender], baselines: list[Contender]) -> None:
    flags = (f"--count={MESSAGES}", f"--keys={KEYS}", f"--size={DATA_BYTES}")
    command = Contender("rsc produce", (build / "rsc", "produce", *flags), build)
    rates = measure(command, sorted(libraries + baselines, key=lambda library: library.name))
    goals = [(library, command, COMMAND_TARGET) for library in libraries]
    goals += [(new, old, BASELINE_TARGET) for new, old in zip(libraries, baselines, strict=False)]
    lines = [
        "| Client | Messages per second | Against | Messages per second | Ratio |",
        "| --- | ---: | --- | ---: | ---: |",
    ]
    for library, other, target in goals:
        rate = rates[library.name]
        other_rate = rates[other.name]
        ratio = rate / other_rate
        cells = f"{library.name} | {rate:,.0f} | {other.name} | {other_rate:,.0f} | {ratio:.0%}"
        lines.append(f"| {cells} |")
        if ratio < target:
            name = f"Publishing ({library.name}) against {other.name}"
            lines.append(f"missed target: {name} | {ratio:.0%} | at least {target:.0%}")
    print("\n".join(lines))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("build", type=Path, help="a directory from scripts/build-clients")
    parser.add_argument("--baseline", type=Path, help="the same for 0.11.0")
    parser.add_argument("--language", choices=LANGUAGES, action="append", help="default: all")
    arguments = parser.parse_args()
    build = arguments.build.resolve()
    libraries = []
    baselines = []
    with tempfile.TemporaryDirectory() as work:
        for language in arguments.language or LANGUAGES:
            libraries.append(library_of(language, build, Path(work)))
            if arguments.baseline:
                old = library_of(language, arguments.baseline.resolve(), Path(work, "baseline"))
                baselines.append(as_baseline(old))
        compare(build, libraries, baselines)


if __name__ == "__main__":
    main()
