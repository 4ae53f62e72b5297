"""Builds SVG markup: elements, axis scales and charts."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from html import escape


def tag(name: str, content: str = "", /, **attributes: object) -> str:
    """Return one element. Attribute names are converted: `class_` to class, `stroke_width` to stroke-width.

    Floats are rounded, and attributes that are None are omitted.
    """
    markup = "".join(
        f' {key.rstrip("_").replace("_", "-")}="{_value(value)}"'
        for key, value in attributes.items()
        if value is not None
    )
    return f"<{name}{markup}>{content}</{name}>" if content else f"<{name}{markup}/>"


def _value(value: object) -> str:
    return f"{value:.2f}".rstrip("0").rstrip(".") if isinstance(value, float) else escape(str(value))


def text(x: float, y: float, words: str, class_: str = "", anchor: str = "start", hint: str = "") -> str:
    """Return a text element; `hint` is its tooltip."""
    content = escape(words) + (tag("title", escape(hint)) if hint else "")
    return tag("text", content, x=x, y=y, class_=class_ or None, text_anchor=anchor)


def box(x: float, y: float, width: float, height: float, class_: str, hint: str = "") -> str:
    content = tag("title", escape(hint)) if hint else ""
    return tag("rect", content, x=x, y=y, width=max(width, 0.0), height=max(height, 0.0), class_=class_)


def line(x1: float, y1: float, x2: float, y2: float, class_: str) -> str:
    return tag("line", x1=x1, y1=y1, x2=x2, y2=y2, class_=class_)


def polyline(points: Iterable[tuple[float, float]], class_: str) -> str:
    """Return a polyline, or "" if there are no points."""
    joined = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    return tag("polyline", points=joined, class_=class_) if joined else ""


def area(points: Sequence[tuple[float, float]], floor: float, class_: str) -> str:
    """Return the area between a polyline and the baseline `floor`, or "" if there are no points."""
    if not points:
        return ""
    corners = [(points[0][0], floor), *points, (points[-1][0], floor)]
    return tag("polygon", points=" ".join(f"{x:.1f},{y:.1f}" for x, y in corners), class_=class_)


def drawing(width: float, height: float, parts: Iterable[str], label: str) -> str:
    """Return the root <svg> element. `label` is for screen readers."""
    content = "\n".join(part for part in parts if part)
    view_box = f"0 0 {width:g} {height:g}"
    return tag(
        "svg", content, xmlns="http://www.w3.org/2000/svg", viewBox=view_box, role="img", aria_label=label
    )


@dataclass(frozen=True, slots=True)
class Scale:
    """A linear or logarithmic scale that maps values from `low` to `high` onto positions from `start` to `end`."""

    low: float
    high: float
    start: float
    end: float
    is_log: bool = False

    def __call__(self, value: float) -> float:
        """Return the position of a value, clamped to the range."""
        value = min(max(value, self.low), self.high)
        if self.is_log:
            share = math.log(value / self.low) / math.log(self.high / self.low)
        else:
            share = (value - self.low) / ((self.high - self.low) or 1.0)
        return self.start + share * (self.end - self.start)

    def ticks(self, count: int = 6) -> list[float]:
        """Return about `count` round values, or powers of ten if `is_log`."""
        if self.is_log:
            powers = range(math.ceil(math.log10(self.low)), math.floor(math.log10(self.high)) + 1)
            return [float(10.0**power) for power in powers]
        rough = ((self.high - self.low) or 1.0) / count
        magnitude = 10.0 ** math.floor(math.log10(rough))
        step = next(size * magnitude for size in (1, 2, 5, 10) if size * magnitude >= rough)
        first = math.ceil(self.low / step - 1e-9)
        last = math.floor(self.high / step + 1e-9)
        return [number * step for number in range(first, last + 1)]


def seconds(value_s: float) -> str:
    """Format a duration for display: 0.8 ms, 12 ms, 1.5 s."""
    if value_s < 0.00995:
        return f"{value_s * 1000:.1f} ms"
    return f"{value_s * 1000:.0f} ms" if value_s < 0.9995 else f"{value_s:.3g} s"


# --- Charts

WIDTH = 560.0
HEIGHT = 330.0
LEFT = 62.0
RIGHT = 22.0
BOTTOM = 44.0
LEGEND_ROW = 17.0
LABEL_ROW = 14.0
CHARACTER = 6.6


@dataclass(frozen=True, slots=True)
class Axis:
    """`title` includes the unit. The range covers the data, and 0 on a linear axis."""

    title: str
    is_log: bool = False

    def scale(self, values: Sequence[float], start: float, end: float) -> Scale:
        if self.is_log:
            positive = [value for value in values if value > 0] or [1.0]
            return Scale(min(positive) / 1.5, max(positive) * 1.5, start, end, is_log=True)
        return Scale(min(0.0, *values), max(values) * 1.03 or 1.0, start, end)


@dataclass(frozen=True, slots=True)
class Series:
    """`style` has CSS classes: a colour from c0 to c3, and optionally dashed or dotted."""

    name: str
    points: Sequence[tuple[float, float]]
    style: str = "c0"
    has_line: bool = True
    has_dots: bool = False


@dataclass(frozen=True, slots=True)
class Annotations:
    """Named vertical lines, and a named shaded range, on the x axis."""

    lines: dict[str, float] = field(default_factory=dict)
    bands: dict[str, tuple[float, float]] = field(default_factory=dict)


def cdf_series(name: str, cdf: Sequence[tuple[float, float]], style: str = "c0") -> Series:
    """Return a staircase for (seconds, share) points, in milliseconds and percent."""
    points: list[tuple[float, float]] = []
    for value_s, share in cdf:
        points += [(value_s * 1000, points[-1][1] if points else 0.0), (value_s * 1000, share * 100)]
    return Series(name, points, style)


def chart(x_axis: Axis, y_axis: Axis, series: Sequence[Series], notes: Annotations | None = None) -> str:
    """Return the SVG, or an empty string if there is no data."""
    series = [each for each in series if each.points]
    notes = notes or Annotations()
    if not series:
        return ""
    parts, labels_top = _legend(series, notes)
    top = labels_top + LABEL_ROW * len(notes.lines)
    floor = HEIGHT - BOTTOM
    x = x_axis.scale([point[0] for each in series for point in each.points], LEFT, WIDTH - RIGHT)
    y = y_axis.scale([point[1] for each in series for point in each.points], floor, top)
    for start, end in notes.bands.values():
        parts.append(box(x(start), top, x(end) - x(start), floor - top, "fault"))
    for tick in _ticks(x):
        parts.append(line(x(tick), top, x(tick), floor, "grid"))
        parts.append(text(x(tick), floor + 16.0, f"{tick:,g}", "tick", "middle"))
    for tick in _ticks(y):
        parts.append(line(LEFT, y(tick), WIDTH - RIGHT, y(tick), "grid"))
        parts.append(text(LEFT - 7.0, y(tick) + 4.0, f"{tick:,g}", "tick", "end"))
    parts.append(line(LEFT, floor, WIDTH - RIGHT, floor, "axis"))
    parts.append(text((LEFT + WIDTH - RIGHT) / 2, HEIGHT - 7.0, _title(x_axis), "caption", "middle"))
    y_title = text(-(top + floor) / 2, 14.0, _title(y_axis), "caption", "middle")
    parts.append(tag("g", y_title, transform="rotate(-90)"))
    for each in series:
        parts.append(_marks(each, [(x(across), y(up)) for across, up in each.points]))
    for row, (name, at) in enumerate(notes.lines.items()):
        parts.append(line(x(at), labels_top + LABEL_ROW * row, x(at), floor, "axis dashed"))
        parts.append(text(x(at) + 4.0, labels_top + LABEL_ROW * row + 9.0, name, "caption"))
    return drawing(WIDTH, HEIGHT, parts, f"{y_axis.title} against {x_axis.title}")


def _title(axis: Axis) -> str:
    return axis.title + (", log scale" if axis.is_log else "")


def _ticks(scale: Scale) -> list[float]:
    if not scale.is_log:
        return scale.ticks(7)
    steps = (1, 2, 5) if scale.high / scale.low < 2000 else (1,)
    powers = range(math.floor(math.log10(scale.low)), math.ceil(math.log10(scale.high)))
    ticks = [step * 10.0**power for power in powers for step in steps]
    return [tick for tick in ticks if scale.low <= tick <= scale.high]


def _marks(series: Series, points: Sequence[tuple[float, float]]) -> str:
    dots = "".join(tag("circle", cx=x, cy=y, r=2.4) for x, y in points if series.has_dots)
    return tag("g", (polyline(points, "curve") if series.has_line else "") + dots, class_=series.style)


def _legend(series: Sequence[Series], notes: Annotations) -> tuple[list[str], float]:
    """Return the legend, and where the plot begins below it."""
    parts: list[str] = []
    x, y = LEFT, 12.0
    entries: list[Series | str] = [*series, *notes.bands]
    for each in entries:
        name = each if isinstance(each, str) else each.name
        if x + 26.0 + len(name) * CHARACTER > WIDTH:
            x, y = LEFT, y + LEGEND_ROW
        if isinstance(each, str):
            parts.append(box(x, y - 10.0, 20.0, 12.0, "fault"))
        else:
            parts.append(
                _marks(each, [(x + step, y - 4.0) for step in ((0, 20) if each.has_line else (14,))])
            )
        parts.append(text(x + 26.0, y, name, "caption"))
        x += 42.0 + len(name) * CHARACTER
    return parts, y + 12.0
