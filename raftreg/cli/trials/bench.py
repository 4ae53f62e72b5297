"""`raftreg bench` measures election latency, replication latency, consistency and the impact of faults on clients."""

import json
import math
import re
import sys
import textwrap
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from raftreg.cli.common.options import seconds, tls_options, token_file
from raftreg.cli.common.output import plain
from raftreg.cli.trials.verify import INTERRUPTED, credentials, fault_options, remote_target, write_report
from raftreg.verify.options import NODE_COUNTS, ConflictingOptions

if TYPE_CHECKING:
    from raftreg.bench.run import BenchOptions, BenchResults
    from raftreg.bench.summary import ResultTable

PARTS = ("election", "replication", "consistency", "impact")
# A longer round trip would exceed the election timeout.
DELAY_MAX_S = {"lan": 0.05, "wan": 0.1}
WIDTH = 80
HELP = """Measure election latency, replication latency, consistency under node failure, and what clients notice.

\b
  raftreg bench                            all four parts, under three minutes
  raftreg bench election --rounds 50
  raftreg bench election --instances 5000
  raftreg bench replication --delay 20ms
  raftreg bench --http 10.0.0.1:8500,10.0.0.2:8500,10.0.0.3:8500

\b
  election      write outage when the leader is killed, stopped, paused or partitioned
  replication   commit and follower latency, and latency against throughput
  consistency   the checks of `raftreg verify` while nodes fail
  impact        wake-ups, changed lookups, lost locks and failed requests while nodes fail

Without --http it starts its own cluster in a temporary directory, and leaves only the HTML report behind. With --http
it loads an existing cluster to saturation, under keys that it deletes afterwards; faults then need --allow-faults.

\b
Exit codes: 0 success; 1 a consistency violation, or a part without results;
  2 wrong usage; 130 interrupted.
"""


@click.command(help=HELP, short_help="Measure election latency, replication latency and consistency.")
@click.argument("part", type=click.Choice(PARTS), required=False)
@click.option(
    "--nodes", type=click.Choice(list(map(str, NODE_COUNTS))), default="3", help="Cluster size.  [3]"
)
@click.option(
    "--instances",
    type=click.IntRange(min=0),
    metavar="N",
    default=0,
    help="Register this many service instances before each part.  [0]",
)
@click.option("--rounds", type=click.IntRange(min=1), metavar="N", help="Elections per kind of fault.  [10]")
@click.option(
    "--seconds",
    type=click.FloatRange(1.0, 3600.0),
    metavar="SECONDS",
    default=20.0,
    help="Load duration of the replication part, and of the consistency part.  [20]",
)
@click.option("--seed", type=int, default=1, help="Determines the faults and their order.  [1]")
@click.option(
    "--timing", type=click.Choice(list(DELAY_MAX_S)), default="lan", help="Election timeouts.  [lan]"
)
@click.option(
    "--delay",
    metavar="DURATION",
    default="0s",
    callback=seconds,
    help="One-way delay between the nodes in the replication part, such as 20ms.",
)
@click.option(
    "--data",
    metavar="DIR",
    type=click.Path(exists=True, file_okay=False, writable=True, path_type=Path),
    help="Directory on the disk to measure.  [temporary]",
)
@click.option(
    "--out",
    metavar="FILE",
    type=click.Path(dir_okay=False, writable=True, path_type=Path),
    default=Path("raftreg-bench.html"),
    help="The HTML report.  [raftreg-bench.html]",
)
@click.option("--json", "as_json", is_flag=True, help="Print the results as JSON.")
@click.option("--quiet", is_flag=True, help="Do not show progress.")
@click.option("--http", metavar="URL,...", help="All nodes of an existing cluster: n1=10.0.0.1:8500,...")
@fault_options
@token_file
@tls_options
def bench(**given: Any) -> None:
    """See HELP."""
    # Imported here, because no other command needs them.
    from raftreg.bench import report, run, summary
    from raftreg.cli.trials.verify import ProgressLine, bar

    try:
        options = _options(given)
    except (ValueError, ConflictingOptions) as error:
        raise click.UsageError(str(error)) from None
    line = ProgressLine(is_quiet=given["quiet"])
    try:
        results = run.bench(
            options, lambda share, part, step: line.update(part, f"{bar(share)}  {part}: {step}")
        )
    finally:
        line.end()
    if not given["part"] and "election" not in options.parts:
        results.warnings.append("the election part was skipped: it needs --allow-faults and a fault driver")
    if not given["part"] and options.remote:
        results.warnings.append("the impact part was skipped: it needs a cluster that bench starts")
    has_results = len(results.missing) < len(options.parts)
    try:
        # An earlier report is not replaced by an empty one.
        if has_results:
            write_report(given["out"], report.page(results))
    finally:
        click.echo(json.dumps(summary.document(results), indent=2) if given["as_json"] else _text(results))
    if has_results and not given["as_json"]:
        click.echo(f"\nReport: {plain(str(given['out']))}")
    sys.exit(INTERRUPTED if results.is_interrupted else int(results.has_violation or bool(results.missing)))


def _options(given: dict[str, Any]) -> "BenchOptions":
    """Raises ConflictingOptions or ValueError if the options contradict each other."""
    from raftreg.bench.catalog import instances_max
    from raftreg.bench.run import BenchOptions

    if given["http"] == "":
        raise ConflictingOptions("--http is empty: list the nodes, or omit it to start a temporary cluster")
    remote = remote_target(given)
    parts: tuple[str, ...] = (given["part"],) if given["part"] else PARTS
    source = click.get_current_context().get_parameter_source
    for name in ("nodes", "instances", "timing", "delay", "data") if remote else ():
        if source(name) is not ParameterSource.DEFAULT:
            raise ConflictingOptions(
                f"--{name} applies only to a cluster that bench starts: omit it, or omit --http"
            )
    if remote and given["part"] == "impact":
        raise ConflictingOptions("the impact part needs a cluster that bench starts: omit --http")
    if remote and not given["allow_faults"]:
        parts = tuple(part for part in parts if part != "election")
        if not parts:
            raise ConflictingOptions(
                "the election part fails the leader: pass --allow-faults and a fault driver"
            )
    if math.isnan(given["seconds"]):
        raise ConflictingOptions("--seconds must be a number")
    if given["delay"] and "replication" not in parts:
        raise ConflictingOptions("--delay applies only to the replication part")
    if given["delay"] > (maximum := DELAY_MAX_S[given["timing"]]):
        message = f"--delay can be at most {maximum * 1000:g}ms with --timing {given['timing']}"
        raise ConflictingOptions(message)
    capacity = instances_max(int(given["nodes"]))
    if given["instances"] > capacity:
        raise ConflictingOptions(
            f"--instances can be at most {capacity} here: more do not fit the storage quota of "
            f"{given['nodes']} nodes that share this machine's memory"
        )
    _check_writable(given["out"])
    named = {name: given[name] for name in ("rounds", "seconds", "seed", "timing", "data", "instances")}
    token, tls = credentials(remote.nodes if remote else {})
    return BenchOptions(
        parts, int(given["nodes"]), delay_s=given["delay"], remote=remote, token=token, tls=tls, **named
    )


def _check_writable(out: Path) -> None:
    """Raise ConflictingOptions now if the report could not be written after the run."""
    try:
        if not out.exists():
            out.touch()
            out.resolve().unlink()
        elif out.is_dir():
            raise ConflictingOptions("--out needs a file name")
    except OSError as error:
        raise ConflictingOptions(f"--out {out} cannot be written: {error.strerror}") from None


def _text(results: "BenchResults") -> str:
    """Return the summary for the terminal: tables, warnings, and last the verdict."""
    from raftreg.bench import summary

    blocks = [[plain(summary.setup(results))]]
    blocks += map(_table, (summary.election_table(results), summary.replication_table(results)))
    if results.checked:
        facts = [_item(f"  {name}", text) for name, text in summary.consistency_facts(results).items()]
        for each in results.checked.verdicts:
            if each.outcome != "PASS":
                color = "red" if each.outcome == "FAIL" else "yellow"
                facts.append(_item(f"  {each.outcome}", f"{each.title}: {each.text}", color))
        blocks.append([click.style("Consistency", bold=True), *facts])
    blocks += map(_table, summary.impact_tables(results))
    blocks.append([_item("Warning", text, "yellow") for text in summary.caveats(results)])
    colours = dict.fromkeys(results.missing, "red")
    if results.has_violation:
        colours["consistency"] = "red"
    if not all(each.is_harmless for each in results.impacts):
        colours["impact"] = "yellow"
    sentences = summary.sentences(results).items()
    blocks.append([_item(part.title(), text, colours.get(part, "green")) for part, text in sentences])
    return "\n\n".join("\n".join(block) for block in blocks if block)


def _table(table: "ResultTable") -> list[str]:
    """Return the lines of a table, or none if it has no rows."""
    rows = [table.heads, *table.rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(["", row[0].ljust(widths[0]), *map(str.rjust, row[1:], widths[1:])]) for row in rows]
    lines += textwrap.wrap(table.note, WIDTH, initial_indent="  ", subsequent_indent="  ")
    return [click.style(table.title, bold=True), *lines] if table.rows else []


def _item(name: str, text: str, colour: str | None = None) -> str:
    """Return a name with its text wrapped beside it. A warning stays on one line."""
    # A null character, which `plain` has escaped, keeps a number with its unit.
    joined = re.sub(r" (?=m?s\b|Ki?B\b|B\b|-9)", "\0", plain(text))
    wrapped = [joined] if name == "Warning" else textwrap.wrap(joined, WIDTH - 15, break_on_hyphens=False)
    lines = [line.replace("\0", " ") for line in wrapped]
    return click.style(f"{name:15}", fg=colour, bold=colour is not None) + f"\n{'':15}".join(lines)
