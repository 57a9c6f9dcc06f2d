"""Draws a panel of bars for each scenario: the rates in one row, and the waits in another."""

import math
from collections.abc import Iterator

from scenarios import MAX_WAIT, Scenario
from trial import Contender

PANEL_WIDTH, PANEL_HEIGHT = 290, 150
FIRST_BAR_TOP, BAR_LEFT, BAR_SPACING, MAX_BAR_LENGTH = 52, 92, 22, 130
OUR_COLOR, PEER_COLOR, INK = "#2563eb", "#9ca3af", "#374151"


def draw(contenders: list[Contender], results: dict[Scenario, list[float]]) -> str:
    """Returns an SVG document. Each panel has its own linear scale, which starts at zero."""
    rates = [scenario for scenario in results if scenario.is_rate]
    waits = [scenario for scenario in results if not scenario.is_rate]
    rows = [row for row in (rates, waits) if row]
    width = PANEL_WIDTH * max(map(len, rows))
    height = PANEL_HEIGHT * len(rows)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" '
        f'font-family="sans-serif" font-size="12" fill="{INK}">',
        '<rect width="100%" height="100%" fill="#fff"/>',
    ]
    for row, scenarios in enumerate(rows):
        for column, scenario in enumerate(scenarios):
            lines.append(f'<g transform="translate({column * PANEL_WIDTH} {row * PANEL_HEIGHT})">')
            lines.extend(panel(scenario, contenders, results[scenario]))
            lines.append("</g>")
    return "\n".join([*lines, "</svg>\n"])


def panel(scenario: Scenario, contenders: list[Contender], values: list[float]) -> Iterator[str]:
    better = "more" if scenario.is_rate else "less"
    yield f'<text x="12" y="24" font-size="15" font-weight="bold">{scenario.title}</text>'
    yield f'<text x="12" y="42">{scenario.quantity.capitalize()}; {better} is better</text>'
    sizes = [MAX_WAIT if math.isinf(value) else value for value in values]
    for index, contender in enumerate(contenders):
        top = FIRST_BAR_TOP + index * BAR_SPACING
        length = max(1, round(MAX_BAR_LENGTH * sizes[index] / max(sizes)))
        color = OUR_COLOR if contender.system == "rsc" else PEER_COLOR
        label = scenario.format(values[index])
        yield f'<text x="12" y="{top + 12}">{contender.name}</text>'
        yield f'<rect x="{BAR_LEFT}" y="{top}" width="{length}" height="16" fill="{color}"/>'
        yield f'<text x="{BAR_LEFT + length + 5}" y="{top + 12}">{label}</text>'
