"""Draws the suite `shared`: Berth's mean completion time relative to the best baseline of each workload."""

from __future__ import annotations

import math
from dataclasses import dataclass
from html import escape
from statistics import mean, stdev

from tables import Table, find

WIDTH, LEFT, RIGHT, TOP, ROW = 760, 250, 620, 84, 20
INK, MUTED, GRID, BAR, ACCENT = "#1f2328", "#59636e", "#e1e4e8", "#9cc3f0", "#0a56b3"
#: Two-sided 95 % quantiles of Student's t, by the number of samples.
T_QUANTILES = {2: 12.706, 3: 4.303, 4: 3.182}


@dataclass(frozen=True)
class Estimate:
    mean: float
    low: float
    high: float


def ratio(row: dict[str, str]) -> float:
    return float(row["/ best other"].split()[0])


def estimate(rows: Table) -> Estimate:
    """The geometric mean. Workloads of one trace are not independent, so each trace is one sample."""
    by_trace: dict[str, list[float]] = {}
    for row in rows:
        by_trace.setdefault(find("(KTH|Venus|Philly|PAI)", row["workload"])[0], []).append(math.log(ratio(row)))
    logs = [mean(values) for values in by_trace.values()]
    half = T_QUANTILES[len(logs)] * stdev(logs) / math.sqrt(len(logs))
    return Estimate(*(math.exp(mean(logs) + offset) for offset in (0, -half, half)))


def label(x: float, y: float, text: str, attributes: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y + 4:.0f}" {attributes}>{escape(text)}</text>'


def draw(rows: Table, version: str) -> str:
    groups = {
        "One GPU model": [row for row in rows if "speeds" not in row["workload"]],
        "Three GPU models": [row for row in rows if "speeds" in row["workload"]],
    }
    highest = max(1.1, *map(ratio, rows), *(estimate(group).high for group in groups.values()))
    bottom = TOP + ROW * (len(rows) + 3)
    title = "Mean job completion time under Berth, relative to the best baseline"
    bold, muted, centred = 'font-weight="bold"', f'fill="{MUTED}" font-size="12"', 'text-anchor="middle"'

    def x(value: float) -> int:
        return round(LEFT + (RIGHT - LEFT) * value / highest)

    parts = [
        label(16, 24, title, f'{bold} font-size="16"'),
        label(16, 45, "Lower is better. The baseline is the best of FIFO, EASY, EASY++ and multifactor priority on each workload.", muted),
    ]
    for quarter in range(int(4 * highest) + 1):
        parts.append(f'<path d="M{x(quarter / 4)} {TOP}V{bottom}" stroke="{GRID}"/>')
        parts.append(label(x(quarter / 4), bottom + 12, f"{quarter / 4:g}", f"{muted} {centred}"))
    y = TOP + ROW // 2
    for name, group in groups.items():
        total = estimate(group)
        parts += [
            label(16, y, name, bold),
            f'<path d="M{x(total.low)} {y - 5}v10m0 -5H{x(total.high)}m0 -5v10" stroke="{ACCENT}" stroke-width="2"/>',
            f'<circle cx="{x(total.mean)}" cy="{y}" r="5" fill="{ACCENT}"/>',
            label(RIGHT + 10, y, f"{total.mean:.2f}", bold),
            label(RIGHT + 46, y, f"({total.low:.2f}–{total.high:.2f})", muted),
        ]
        for row in group:
            y += ROW
            parts += [
                label(16, y, row["workload"].replace("`", "").removesuffix(", one model"), muted),
                f'<rect x="{LEFT}" y="{y - 6}" width="{x(ratio(row)) - LEFT}" height="12" fill="{BAR}"/>',
                label(RIGHT + 10, y, f"{ratio(row):.2f}"),
            ]
        y += 2 * ROW
    longest = max(float(row["longest wait / `easy`"]) for row in rows)
    parts += [
        f'<path d="M{x(1)} {TOP - 2}V{bottom}" stroke="{INK}" stroke-dasharray="4 3"/>',
        label(x(1), TOP - 12, "baseline", centred),
        label(16, bottom + 38, f"Simulated with {version}. Bars: single runs. Dots: geometric means, with 95 % intervals over traces.", muted),
        label(16, bottom + 56, f"No baseline knows the speeds of GPU models. Berth's longest wait is up to {longest:.1f} times EASY's.", muted),
    ]
    height = bottom + 76
    # An image cannot see its page's theme, so it brings its own background.
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" role="img" '
        f'font-family="Helvetica, Arial, sans-serif" font-size="13" fill="{INK}">\n<title>{title}</title>\n'
        f'<rect width="{WIDTH}" height="{height}" rx="8" fill="#fff"/>\n' + "\n".join(parts) + "\n</svg>\n"
    )
