"""Measures the Java and Go libraries against the Node package.

A missed target is printed for `scripts/bench`, and is not an error.
"""

import argparse
import tempfile
from pathlib import Path

from scenarios import SCENARIOS
from trial import Contender, rsc_in_go, rsc_in_java, rsc_in_node

ROUNDS = 3
LIBRARIES = {"java": rsc_in_java, "go": rsc_in_go}
# As shares of Node's rate.
TARGETS = {
    "java": {"slow-handler": 0.9, "drain": 0.5},
    "go": {"slow-handler": 0.98, "drain": 1.0},
}


def compare(library: Contender, node: Contender, targets: dict[str, float]) -> None:
    lines = [f"| Messages per second | {library.name} | Node | Ratio |", "| --- |" + " ---: |" * 3]
    for name, target in targets.items():
        scenario = SCENARIOS[name]
        rate, node_rate = scenario.measure_rates([library, node], ROUNDS)
        ratio = rate / node_rate
        lines.append(f"| {scenario.title} | {rate:,.0f} | {node_rate:,.0f} | {ratio:.0%} |")
        if ratio < target:
            subject = f"{library.name}, {name}"
            lines.append(f"missed target: {subject} | {ratio:.0%} | at least {target:.0%}")
    print("\n".join(lines), end="\n\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("build", type=Path, help="a directory from scripts/build-clients")
    parser.add_argument("--language", choices=LIBRARIES, action="append", help="default: all")
    arguments = parser.parse_args()
    build = arguments.build.resolve()
    with tempfile.TemporaryDirectory() as work:
        for language in arguments.language or LIBRARIES:
            compare(LIBRARIES[language](build, Path(work)), rsc_in_node(build), TARGETS[language])


if __name__ == "__main__":
    main()
