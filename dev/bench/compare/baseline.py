"""Compares the drain of the Python and Node packages with that of version 0.6.0.

A missed target is printed for `scripts/bench`, and is not an error.
"""

import argparse
from dataclasses import replace
from pathlib import Path

from scenarios import SCENARIOS
from trial import rsc_in_node, rsc_in_python

ROUNDS = 5
# The name, the contender, and the target as a multiple of the baseline.
DRAINS = [("Python's asyncio drain", rsc_in_python, 1.3), ("Node's drain", rsc_in_node, 1.8)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("build", type=Path, help="a directory from scripts/build-clients")
    parser.add_argument("baseline", type=Path, help="the same for version 0.6.0")
    arguments = parser.parse_args()
    lines = ["| Work | Messages per second | 0.6.0 | Ratio | Target |", "| --- |" + " ---: |" * 4]
    for name, contender_for, target in DRAINS:
        current = contender_for(arguments.build.resolve())
        baseline = replace(contender_for(arguments.baseline.resolve()), name="0.6.0")
        rate, baseline_rate = SCENARIOS["drain"].measure([current, baseline], ROUNDS)
        ratio = rate / baseline_rate
        lines.append(f"| {name} | {rate:,.0f} | {baseline_rate:,.0f} | {ratio:.2f} | {target} |")
        if ratio < target:
            lines.append(f"missed target: {name} | {ratio:.2f} times 0.6.0 | at least {target}")
    print("\n".join(lines))


if __name__ == "__main__":
    main()
