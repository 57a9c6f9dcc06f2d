"""Measures the Java library against the Node package.

A missed target is printed for `scripts/bench`, and is not an error.
"""

import argparse
import tempfile
from pathlib import Path

from scenarios import SCENARIOS
from trial import Contender, rsc_in_java, rsc_in_node

ROUNDS = 3
# As shares of Node's rate.
TARGETS = {"slow-handler": 0.9, "drain": 0.5}


def compare(java: Contender, node: Contender) -> None:
    lines = ["| Work | Messages per second | Node | Ratio |", "| --- |" + " ---: |" * 3]
    for name, target in TARGETS.items():
        scenario = SCENARIOS[name]
        rate, node_rate = scenario.measure_rates([java, node], ROUNDS)
        ratio = rate / node_rate
        lines.append(f"| {scenario.title} | {rate:,.0f} | {node_rate:,.0f} | {ratio:.0%} |")
        if ratio < target:
            lines.append(f"missed target: Java, {name} | {ratio:.0%} | at least {target:.0%}")
    print("\n".join(lines))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("build", type=Path, help="a directory from scripts/build-clients")
    build = parser.parse_args().build.resolve()
    with tempfile.TemporaryDirectory() as work:
        compare(rsc_in_java(build, Path(work)), rsc_in_node(build))


if __name__ == "__main__":
    main()
