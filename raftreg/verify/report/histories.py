"""Draws a history: one row per client, and one bar per operation from invocation to response."""

from collections.abc import Sequence
from dataclasses import replace

from raftreg.checkers.history import Operation
from raftreg.verify.report.svg import Scale, box, drawing, line, seconds, text

WIDTH = 1180.0
LEFT = 92.0
RIGHT = 12.0
ROW = 34.0
BAR = 15.0
DISPLAYED_MAX = 24
CHARACTER = 6.2  # average width of a bold letter
WORDS_MAX = 96


def words(operation: Operation) -> str:
    """Describe an operation and its result. Long descriptions are truncated; the JSON has them in full."""
    full = _describe(operation)
    return full if len(full) <= WORDS_MAX else f"{full[: WORDS_MAX - 2]} …"


def _describe(operation: Operation) -> str:
    argument = "" if operation.argument is None else f" {_plain(operation.argument)}"
    if operation.ok is None:
        return f"{operation.kind}{argument} → ?"
    if operation.ok is False:
        return f"{operation.kind}{argument} → rejected"
    if operation.kind in ("read",) or operation.result is not None:
        return f"{operation.kind}{argument} → {_plain(operation.result)}"
    return f"{operation.kind}{argument} → ok"


def _plain(value: object) -> str:
    if value is None:
        return "nothing"
    if isinstance(value, tuple | list):
        return "(" + ", ".join(_plain(part) for part in value) + ")" if value else "nothing"
    return {True: "true", False: "false"}.get(value, str(value)) if isinstance(value, bool) else str(value)


def history(operations: Sequence[Operation], began_s: float) -> str:
    """Draw the operations, or the end of a long history. The last operation is highlighted as the violation."""
    moved = [_relative_times(each, began_s) for each in operations]
    culprit = moved[-1]
    ordered = sorted(moved, key=lambda each: (each.ended_s, each.invoked_s))
    completed = [each for each in ordered if each.returned_s is not None]
    displayed = ordered if len(ordered) <= DISPLAYED_MAX else [*completed[-DISPLAYED_MAX:]]
    displayed = sorted(displayed, key=lambda each: each.invoked_s)
    moments = [each.invoked_s for each in displayed] + [
        each.returned_s for each in displayed if each.returned_s is not None
    ]
    start = min(moments)
    end = max(moments)
    slack = max((end - start) * 0.04, 0.0005)
    x = Scale(start - slack, end + slack, LEFT, WIDTH - RIGHT)
    rows = _rows(displayed, x)
    parts: list[str] = []
    height = len(rows) * ROW + 12.0
    for number, (client, calls) in enumerate(rows):
        y = 10.0 + number * ROW
        parts.append(line(LEFT, y + ROW - 6.0, WIDTH - RIGHT, y + ROW - 6.0, "grid"))
        parts.append(text(LEFT - 8.0, y + 20.0, f"client {client}", "label", "end"))
        for call in calls:
            parts += _bar(call, x, y, is_culprit=call is culprit)
    for tick in x.ticks(8):
        parts.append(line(x(tick), 4.0, x(tick), height, "grid upright"))
        parts.append(text(x(tick), height + 14.0, f"{tick:.6g}", "label", "middle"))
    parts.append(text(WIDTH - RIGHT, height + 29.0, "Time since the start of the load (s)", "label", "end"))
    left_out = len(operations) - len(displayed)
    if left_out > 0:
        parts.append(
            text(LEFT, height + 29.0, f"{left_out} earlier operations are in the JSON only", "label")
        )
    return drawing(WIDTH, height + 36.0, parts, "The operations that violate the check")


def _relative_times(operation: Operation, began_s: float) -> Operation:
    """Return the operation with times relative to the start of the load."""
    end = operation.returned_s
    return replace(
        operation, invoked_s=operation.invoked_s - began_s, returned_s=None if end is None else end - began_s
    )


def _rows(operations: Sequence[Operation], x: Scale) -> list[tuple[int, list[Operation]]]:
    """Group operations by client, adding a row where labels would overlap."""
    rows: list[tuple[int, list[Operation]]] = []
    taken: list[float] = []
    for call in operations:
        begin, reach = _label_span(call, x)
        begin = min(begin, x(call.invoked_s))
        reach = max(reach, x(call.returned_s or call.invoked_s))
        for number, (client, calls) in enumerate(rows):
            if client == call.client and taken[number] < begin:
                calls.append(call)
                taken[number] = reach + 8.0
                break
        else:
            rows.append((call.client, [call]))
            taken.append(reach + 8.0)
    order = {client: place for place, client in enumerate(dict.fromkeys(client for client, _ in rows))}
    return sorted(rows, key=lambda row: order[row[0]])


def _label_span(call: Operation, x: Scale) -> tuple[float, float]:
    """Return the label's start and end: at the bar, shifted left if it would overflow."""
    width = len(words(call)) * CHARACTER + 6.0
    begin = max(LEFT + 2.0, min(x(call.invoked_s), WIDTH - RIGHT - width))
    return begin, begin + width


def _bar(call: Operation, x: Scale, y: float, *, is_culprit: bool) -> list[str]:
    start = x(call.invoked_s)
    end = x(call.returned_s) if call.returned_s is not None else WIDTH - RIGHT
    kind = "call" if call.ok else "call-open" if call.ok is None else "call-refused"
    span = "no response" if call.returned_s is None else seconds(call.returned_s - call.invoked_s)
    hint = f"{_describe(call)}, {span}"
    begin, _ = _label_span(call, x)
    return [
        box(
            start, y + 14.0, max(2.5, end - start), BAR - 6.0, f"{kind} culprit" if is_culprit else kind, hint
        ),
        text(begin, y + 10.0, words(call), "label strong" if is_culprit else "label", hint=hint),
    ]
