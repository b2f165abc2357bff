"""Draws the demo's output images: the survival curves and the lineage diagram of the final asset."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from demo_main.lineage import Lineage, LineageVersion
from demo_main.patients import Fits

SEXES: Final = {"sex=1": "men", "sex=2": "women"}
COLORS: Final = {"sex=1": "#1f5f8b", "sex=2": "#c2571a"}
OUTCOME_COLORS: Final = {"execute": "#e3f1e3", "restrict": "#fdf0d5"}
INK: Final = "#333333"
_DPI: Final = 150
_CARD_WIDTH: Final = 2.35
"""The width of the box for one asset version, in inches. Four boxes side by side are still readable on a page."""
_GAP: Final = 0.35
"""The space between two columns, in inches, which leaves room for an arrow."""
_LINE_HEIGHT: Final = 0.165
"""The height of a line of text, in inches."""
_FONT_SIZE: Final = 8.0
"""The font size, in points."""
_LINE_CHARS: Final = 36
"""The number of characters that fit on one line of a version's box."""
_HEADING_CHARS: Final = 130
"""The number of heading characters that fit above three boxes."""


def _import_pyplot() -> Any:
    import matplotlib as mpl

    mpl.use("Agg")
    from matplotlib import pyplot as plt

    return plt


def draw_curves(fits: Fits, direct: Fits, path: Path) -> None:
    """Plot the pipeline's Kaplan-Meier curves, overlaid with the curves that were fitted without Comity."""
    plt = _import_pyplot()
    figure, axes = plt.subplots(figsize=(7.2, 4.4), layout="constrained")
    for sex, name in SEXES.items():
        axes.step(
            *_get_curve_points(fits, sex),
            where="post",
            color=COLORS[sex],
            linewidth=2.2,
            label=f"{name}, with Comity",
        )
    for sex in SEXES:
        label = "both, without Comity" if sex == next(iter(SEXES)) else None
        axes.step(
            *_get_curve_points(direct, sex),
            where="post",
            color="black",
            linewidth=1.0,
            linestyle=":",
            label=label,
        )
    axes.set_xlabel("days")
    axes.set_ylabel("survival probability")
    axes.set_ylim(0, 1.02)
    axes.set_xlim(left=0)
    axes.set_title("NCCTG lung cancer study: survival in the data released by two clinics", fontsize=11)
    axes.legend(frameon=False, fontsize=9)
    axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=_DPI)
    plt.close(figure)


def _get_curve_points(fits: Fits, sex: str) -> tuple[list[float], list[float]]:
    """Return the times and survival probabilities of the Kaplan-Meier curve for one sex."""
    points = sorted(
        (time, value) for (what, of, time), value in fits.items() if (what, of) == ("survival", sex)
    )
    return [time for time, _ in points], [value for _, value in points]


def draw_lineage(lineage: Lineage, names: Mapping[str, str], *paths: Path) -> None:
    """Draw a diagram of who produced each version, from which inputs, and who voted for it, and save it to `paths`.

    Args:
        names: The display name of each member.
    """
    plt = _import_pyplot()
    positions = _compute_card_positions(lineage)
    texts = {version.id: _format_card_lines(version, names) for version in lineage.made}
    heights = {key: (len(lines) + 2.5) * _LINE_HEIGHT for key, lines in texts.items()}
    tallest = max(heights.values())
    columns = 1 + max(column for column, _ in positions.values())
    rows = 1 + max(row for _, row in positions.values())
    step = (_CARD_WIDTH + _GAP, tallest + 2.2 * _LINE_HEIGHT)
    heading = _format_heading(lineage)
    top = (len(heading) + 1.2) * _LINE_HEIGHT
    width = columns * step[0] - _GAP + 0.3
    height = top + rows * step[1] + 0.1
    figure = plt.figure(figsize=(width, height))
    axes = figure.add_axes((0, 0, 1, 1))
    axes.set_xlim(0, width)
    axes.set_ylim(-height, 0)
    axes.axis("off")
    # Center the boxes of a row vertically, so that the arrows between them are horizontal.
    middles = {
        key: (0.15 + column * step[0], -top - row * step[1] - tallest / 2)
        for key, (column, row) in positions.items()
    }
    for materialization in lineage.made:
        for source in materialization.inputs:
            _draw_arrow(axes, middles[source], middles[materialization.id])
    for materialization in lineage.made:
        _draw_card(
            axes,
            materialization,
            texts[materialization.id],
            names,
            middles[materialization.id],
            heights[materialization.id],
        )
    for index, line in enumerate(heading):
        axes.text(0.15, -(index + 1) * _LINE_HEIGHT, line, fontsize=_FONT_SIZE, color=INK, va="center")
    for path in paths:
        figure.savefig(path, dpi=_DPI)
    plt.close(figure)


def _format_heading(lineage: Lineage) -> list[str]:
    """Return the heading lines of the lineage diagram: a legend, and a summary of the records it is based on."""
    kinds = ", ".join(f"{kind.replace('_', ' ')} {count}" for kind, count in lineage.kinds.items())
    legend = "Lineage and votes for each asset. Green: fully permitted. Yellow: permitted with restrictions."
    source_note = f"Based on the bundle's {lineage.records} records: {kinds}."
    return [legend, *textwrap.wrap(source_note, _HEADING_CHARS)]


def _format_card_lines(version: LineageVersion, names: Mapping[str, str]) -> list[str]:
    """Return the text for one version's box in the lineage diagram, wrapped to fit the box."""
    facts = [f"{version.mode}: {version.rows} rows, {len(version.columns)} columns"]
    facts += list(version.obligations)
    for what, members in (
        ("permitted by", version.voters),
        ("approved by", version.approvals),
        ("consent waived by", version.transitions),
        ("owners:", version.owners),
    ):
        if members:
            # Use non-breaking spaces, so that names are not split across lines.
            member_list = ", ".join(names.get(m, m).replace(" ", "\N{NO-BREAK SPACE}") for m in members)
            facts.append(f"{what} {member_list}")
    return [line for fact in facts for line in textwrap.wrap(fact, _LINE_CHARS, subsequent_indent="   ")]


def _compute_card_positions(lineage: Lineage) -> dict[str, tuple[int, float]]:
    """Assign each version a column by its depth in the lineage, and a row midway between its inputs."""
    columns: dict[str, int] = {}
    for version in lineage.made:
        columns[version.id] = 1 + max((columns[i] for i in version.inputs), default=-1)
    positions: dict[str, tuple[int, float]] = {}
    first = [version for version in lineage.made if columns[version.id] == 0]
    for row, version in enumerate(first):
        positions[version.id] = (0, float(row))
    for version in lineage.made:
        if version.inputs:
            rows = [positions[i][1] for i in version.inputs]
            positions[version.id] = (columns[version.id], sum(rows) / len(rows))
    return positions


def _draw_arrow(axes: Any, source: tuple[float, float], target: tuple[float, float]) -> None:
    """Draw an arrow from the right edge of one box to the left edge of another.

    `source` and `target` are the midpoints of the boxes' left edges.
    """
    start = (source[0] + _CARD_WIDTH, source[1])
    axes.annotate(
        "", xy=target, xytext=start, arrowprops={"arrowstyle": "-|>", "color": INK, "linewidth": 1.2}
    )


def _draw_card(
    axes: Any,
    version: LineageVersion,
    lines: list[str],
    names: Mapping[str, str],
    middle: tuple[float, float],
    height: float,
) -> None:
    """Draw the box for one version in the lineage diagram. `middle` is the midpoint of its left edge."""
    from matplotlib.patches import FancyBboxPatch

    corner = (middle[0], middle[1] - height / 2)
    axes.add_patch(
        FancyBboxPatch(
            corner,
            _CARD_WIDTH,
            height,
            boxstyle="round,pad=0,rounding_size=0.06",
            facecolor=OUTCOME_COLORS[version.mode],
            edgecolor=INK,
            linewidth=1.0,
        )
    )
    x = corner[0] + 0.08
    right = corner[0] + _CARD_WIDTH - 0.08
    top = corner[1] + height
    axes.text(
        x,
        top - 1.1 * _LINE_HEIGHT,
        version.name,
        fontsize=_FONT_SIZE + 3,
        weight="bold",
        color=INK,
        va="center",
    )
    member_title = names.get(version.member, version.member)
    axes.text(
        right, top - 1.1 * _LINE_HEIGHT, member_title, fontsize=_FONT_SIZE, color=INK, va="center", ha="right"
    )
    for index, line in enumerate(lines):
        axes.text(x, top - (2.5 + index) * _LINE_HEIGHT, line, fontsize=_FONT_SIZE, color=INK, va="center")
    caption = f"record {version.id[:16]}"
    axes.text(
        x, corner[1] - 0.7 * _LINE_HEIGHT, caption, fontsize=_FONT_SIZE - 1, color="#777777", va="center"
    )
