"""Draws a panel of bars for each figure."""

import math
from collections.abc import Iterator

from scenarios import MAX_WAIT, Figure
from trial import is_ours

PANEL_WIDTH, PANELS_PER_ROW = 380, 2
FIRST_BAR_TOP, BAR_LEFT, BAR_SPACING, MAX_BAR_LENGTH = 52, 124, 22, 180
OUR_COLOR, PEER_COLOR, INK = "#2563eb", "#9ca3af", "#374151"


def draw(results: dict[Figure, dict[str, float]]) -> str:
    """Returns an SVG document. Each panel has its own linear scale, which starts at zero."""
    panel_height = FIRST_BAR_TOP + BAR_SPACING * max(map(len, results.values())) + BAR_SPACING // 2
    width = PANEL_WIDTH * PANELS_PER_ROW
    height = panel_height * math.ceil(len(results) / PANELS_PER_ROW)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" '
        f'font-family="sans-serif" font-size="12" fill="{INK}">',
        '<rect width="100%" height="100%" fill="#fff"/>',
    ]
    rates_first = sorted(results, key=lambda figure: not figure.is_rate)
    for index, figure in enumerate(rates_first):
        row, column = divmod(index, PANELS_PER_ROW)
        lines.append(f'<g transform="translate({column * PANEL_WIDTH} {row * panel_height})">')
        lines.extend(panel(figure, results[figure]))
        lines.append("</g>")
    return "\n".join([*lines, "</svg>\n"])


def panel(figure: Figure, values: dict[str, float]) -> Iterator[str]:
    better = "more" if figure.is_rate else "less"
    yield f'<text x="12" y="24" font-size="15" font-weight="bold">{figure.title}</text>'
    yield f'<text x="12" y="42">{figure.quantity.capitalize()}; {better} is better</text>'
    sizes = [MAX_WAIT if math.isinf(value) else value for value in values.values()]
    for index, (name, value) in enumerate(values.items()):
        top = FIRST_BAR_TOP + index * BAR_SPACING
        length = max(1, round(MAX_BAR_LENGTH * sizes[index] / max(sizes)))
        color = OUR_COLOR if is_ours(name) else PEER_COLOR
        label = figure.format(value)
        yield f'<text x="12" y="{top + 12}">{name}</text>'
        yield f'<rect x="{BAR_LEFT}" y="{top}" width="{length}" height="16" fill="{color}"/>'
        yield f'<text x="{BAR_LEFT + length + 5}" y="{top + 12}">{label}</text>'
