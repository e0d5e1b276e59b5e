"""Draws the SVG charts of docs/images. Their white background keeps them readable on dark pages."""

from collections.abc import Iterable
from dataclasses import dataclass
from statistics import mean, median

from bench_derived import each_second, phases
from bench_results import KV, REQUESTS, Run
from bench_sections import EMULATED_LOADS, LOADS
from bench_tables import number, ratio, unique
from markdown import significant

WIDTH = 860
FONT = 'font-family="ui-sans-serif, Helvetica, Arial, sans-serif" font-size="13"'
FIGURE_STYLE = ".figure{fill:#475569;font-size:12px}"

# The bar chart. FIGURES is the room to the right of the longest bar.
LABELS, FIGURES, BAR, GROUP, TOP = 290, 150, 15, 44, 56

# The overload chart.
LEFT, RIGHT = 70, WIDTH - 24
# The top of the throughput axis, as a multiple of the capacity. Higher offered rates are stated in the labels.
RATE_AXIS_FACTOR = 2.5
# The clients' default timeout.
LATENCY_AXIS_MS = 5000


def _svg(height: float, label: str, style: str, elements: Iterable[str]) -> str:
    root = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" {FONT} role="img"'
    background = f'<rect width="{WIDTH}" height="{height}" rx="8" fill="#ffffff"/>'
    lines = [f'{root} aria-label="{label}">', f"<style>{style}{FIGURE_STYLE}</style>", background, *elements]
    return "\n  ".join(lines) + "\n</svg>\n"


def _text(x: float, y: float, text: str, attributes: str = "") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}"{attributes and " "}{attributes}>{text}</text>'


def throughput(run: Run) -> str:
    """The bar chart of kv's and etcd's throughput."""
    rates = {
        load: {system: median(rounds) for system in [KV, "etcd"] if (rounds := run.rounds(load, "keys", system))}
        for load in unique(row.load for row in run.rows)
    }
    scale = (WIDTH - LABELS - FIGURES) / max(1, *(rate for bars in rates.values() for rate in bars.values()))
    elements = [_text(16, 30, "Keys per second, three nodes and the load on one machine", 'font-weight="600"')]
    for system, x in [(KV, WIDTH - 140), ("etcd", WIDTH - 84)]:
        elements.append(f'<rect class="{system}" x="{x}" y="19" width="12" height="12" rx="2"/>')
        elements.append(_text(x + 18, 30, system))
    for index, (load, bars) in enumerate(rates.items()):
        top = TOP + index * GROUP
        elements.append(_text(LABELS - 12, top + BAR + 5, LOADS.get(load, load), 'text-anchor="end"'))
        for position, (system, rate) in enumerate(bars.items()):
            y, width = top + position * (BAR + 2), max(rate * scale, 1)
            lead = f" ({significant(rate / bars['etcd'], 2)} x)" if system == KV and bars.get("etcd") else ""
            elements.append(f'<rect class="{system}" x="{LABELS}" y="{y}" width="{width:.1f}" height="{BAR}" rx="2"/>')
            elements.append(_text(LABELS + width + 6, y + BAR - 3, number(rate) + lead, 'class="figure"'))
    label = "Keys per second of kv and etcd under the same loads"
    return _svg(TOP + len(rates) * GROUP + 12, label, ".kv{fill:#4f46e5}.etcd{fill:#94a3b8}", elements)


def scale_out(run: Run) -> str:
    """The bar chart of each larger cluster's gain over three nodes. A dashed line marks its ideal gain."""
    loads = unique(row.load for row in run.rows)
    baseline, *sizes = unique(row.system for row in run.rows)
    ideals = {size: int(size.split()[0]) / int(baseline.split()[0]) for size in sizes}
    styles = {size: "largest" if size == sizes[-1] else "smaller" for size in sizes}
    gains = {
        (load, size): ratio(run.rounds(load, REQUESTS, size), run.rounds(load, REQUESTS, baseline)) or 0
        for load in loads
        for size in sizes
    }
    scale = (WIDTH - LABELS - FIGURES) / max([1, *ideals.values(), *gains.values()])
    top, group = TOP + BAR, len(sizes) * (BAR + 2) + 10
    bottom = top + len(loads) * group
    elements = [_text(16, 30, f"Throughput as a multiple of {baseline}, on emulated machines", 'font-weight="600"')]
    for position, size in enumerate(sizes):
        legend, ideal = WIDTH - 90 * (len(sizes) - position), LABELS + ideals[size] * scale
        elements += [
            f'<rect class="{styles[size]}" x="{legend}" y="19" width="12" height="12" rx="2"/>',
            _text(legend + 18, 30, size),
            f'<path class="ideal" d="M{ideal:.1f} {top - 4}V{bottom - 6}"/>',
            _text(ideal, top - 10, f"ideal for {size}", 'class="figure" text-anchor="middle"'),
        ]
    for index, load in enumerate(loads):
        first = top + index * group
        elements.append(_text(LABELS - 12, first + group / 2 - 2, EMULATED_LOADS.get(load, load), 'text-anchor="end"'))
        for position, size in enumerate(sizes):
            y, width = first + position * (BAR + 2), max(gains[load, size] * scale, 1)
            elements += [
                f'<rect class="{styles[size]}" x="{LABELS}" y="{y}" width="{width:.1f}" height="{BAR}" rx="2"/>',
                _text(LABELS + width + 6, y + BAR - 3, f"{significant(gains[load, size], 2)} x", 'class="figure"'),
            ]
    style = ".largest{fill:#4f46e5}.smaller{fill:#94a3b8}.ideal{stroke:#94a3b8;stroke-dasharray:4}"
    return _svg(bottom + 12, f"The throughput of larger clusters as a multiple of {baseline}", style, elements)


@dataclass(frozen=True)
class _Plot:
    """A plot of values over time, with one value for each step of the time axis."""

    top: float
    bottom: float
    # The value at the top. Higher values are cut off.
    value_max: float
    seconds: int

    def x(self, second: float) -> float:
        return LEFT + second * (RIGHT - LEFT) / self.seconds

    def y(self, value: float) -> float:
        return self.bottom - min(value / self.value_max, 1) * (self.bottom - self.top)

    def grid_line(self, value: float, label: str) -> str:
        text = _text(LEFT - 8, self.y(value) + 4, label, 'class="figure" text-anchor="end"')
        return f'<path class="grid" d="M{LEFT} {self.y(value):.1f}H{RIGHT}"/>{text}'

    def curve(self, style: str, values: Iterable[float]) -> str:
        points = " ".join(f"{self.x(second + 0.5):.1f},{self.y(value):.1f}" for second, value in enumerate(values))
        return f'<polyline class="{style}" points="{points}"/>'


def overload(run: Run) -> str:
    """The offered and completed puts, and their latency, over time."""
    offered, completed, failures, p99_ms = (
        [value for phase in phases(run) for value in each_second(run, phase, measure)]
        for measure in ["offered", "completed", "failures", "p99"]
    )
    capacity = run.parameters["capacity"]
    rates = _Plot(88, 268, RATE_AXIS_FACTOR * capacity, len(offered))
    latencies = _Plot(324, 434, LATENCY_AXIS_MS, len(offered))
    title = f"Puts per second, three nodes with {number(run.parameters['cores'])} cores each"
    elements = [
        _text(16, 30, title, 'font-weight="600"'),
        '<path class="kv" d="M520 25h18"/>' + _text(544, 30, "completed"),
        '<path class="offered" d="M630 25h18"/>' + _text(654, 30, "offered, cut off at the top"),
        _text(16, 306, "p99 latency of the puts that succeeded", 'font-weight="600"'),
    ]
    end, centred = 0, 'class="figure" text-anchor="middle"'
    for phase in phases(run):
        seconds = each_second(run, phase, "offered")
        end += len(seconds)
        x, middle = rates.x(end), rates.x(end - len(seconds) / 2)
        elements += [
            _text(middle, 60, f"{number(run.rounds(phase, 'target')[0])} x capacity", 'text-anchor="middle"'),
            _text(middle, 77, f"{number(mean(seconds))} offered", centred),
            *(f'<path class="grid" d="M{x:.1f} {plot.top}V{plot.bottom}"/>' for plot in [rates, latencies]),
            _text(x, latencies.bottom + 18, f"{end} s", centred),
        ]
    # A second in which every put failed is drawn at the timeout.
    shown_ms = (
        ms if failed < sent else LATENCY_AXIS_MS for ms, failed, sent in zip(p99_ms, failures, offered, strict=True)
    )
    elements += [
        *(rates.grid_line(factor * capacity, number(factor * capacity)) for factor in [0, 1, 2]),
        *(latencies.grid_line(ms, f"{number(ms / 1000)} s") for ms in [0, LATENCY_AXIS_MS / 2, LATENCY_AXIS_MS]),
        rates.curve("offered", offered),
        rates.curve("kv", completed),
        latencies.curve("kv", shown_ms),
    ]
    style = (
        ".kv,.offered{fill:none;stroke-width:2;stroke-linejoin:round}"
        ".kv{stroke:#4f46e5}.offered{stroke:#94a3b8}.grid{stroke:#e2e8f0}"
    )
    label = "Offered and completed puts per second, and their latency, at up to ten times the capacity"
    return _svg(470, label, style, elements)


def growth(run: Run) -> str:
    """The CPU use of each node while the cluster grows and shrinks."""
    nodes = [row.rounds for row in run.rows if row.measure == "CPU in each interval"]
    step = run.parameters["sample_seconds"]
    highest = max(map(max, nodes))
    plot = _Plot(72, 312, 1.05 * highest, len(nodes[0]))
    centred = 'class="figure" text-anchor="middle"'
    elements = [
        _text(16, 30, "CPU cores used by each node, under a steady load", 'font-weight="600"'),
        '<path class="first" d="M560 25h18"/>' + _text(584, 30, "first three nodes"),
        '<path class="added" d="M720 25h18"/>' + _text(744, 30, "added nodes"),
        *(plot.grid_line(share * highest, number(share * highest, 2)) for share in [0, 0.5, 1]),
    ]
    for event, title in [("grown_second", "nodes join"), ("drained_second", "drains begin")]:
        x = plot.x(run.parameters[event] / step)
        elements += [f'<path class="event" d="M{x:.1f} {plot.top}V{plot.bottom}"/>', _text(x, 62, title, centred)]
    seconds = int(plot.seconds * step)
    for second in range(0, seconds + 1, 60 * (seconds // 600 + 1)):
        elements.append(_text(plot.x(second / step), plot.bottom + 18, f"{second // 60} min", centred))
    elements += [plot.curve("added", cores) for cores in nodes[3:]]
    elements += [plot.curve("first", cores) for cores in nodes[:3]]
    style = (
        ".first,.added{fill:none;stroke-width:1.5;stroke-linejoin:round}.first{stroke:#4f46e5}.added{stroke:#f59e0b}"
        ".grid{stroke:#e2e8f0}.event{stroke:#94a3b8;stroke-dasharray:4}"
    )
    return _svg(348, "The CPU use of each node while a cluster grows and shrinks again", style, elements)
