"""`raftreg verify` runs load and faults on a cluster, and checks its guarantees."""

import json
import os
import shutil
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from raftreg.cli.common.environment import find_token
from raftreg.cli.common.options import F, find_tls, tls_options, token_file
from raftreg.cli.common.transport import CommandFailed
from raftreg.clock import SystemClock
from raftreg.formats.addresses import Address, HttpsAddress
from raftreg.verify.history import VerdictKind
from raftreg.verify.options import (
    ALL_WORKLOADS,
    FAULT_DRIVERS,
    FAULTS,
    NODE_COUNTS,
    WORKLOADS,
    ConflictingOptions,
    VerifyOptions,
    parse_pairs,
    parse_urls,
)
from raftreg.verify.run import Finished, RunProgress
from raftreg.verify.summary import fault_counts, headline, replay_command, tried

if TYPE_CHECKING:
    from raftreg.tls.client import ClientTls
    from raftreg.verify.remote_cluster import Remote


# --- Progress and verdict

BAR = 24
EVERY_S = 10.0  # interval between lines if standard error is not a terminal
COLOURS = {VerdictKind.PASS: "green", VerdictKind.FAIL: "red", VerdictKind.EMPTY: "yellow"}


def bar(share: float) -> str:
    """Return a progress bar with its percentage."""
    full = round(share * BAR)
    return f"{'█' * full}{'░' * (BAR - full)} {share:4.0%}"


class ProgressLine:
    """Updates one line on standard error, or prints periodic lines if that is not a terminal."""

    def __init__(self, *, is_quiet: bool) -> None:
        self._is_quiet = is_quiet
        self._is_terminal = sys.stderr.isatty()
        self._clock = SystemClock()
        self._width = 0
        self._stage = ""
        self._printed_at_s = 0.0

    def show(self, progress: RunProgress) -> None:
        self.update(progress.stage, self._progress_text(progress))

    def update(self, stage: str, words: str) -> None:
        """Show a line. Without a terminal, it is printed only for a new stage or after a while."""
        if self._is_quiet:
            return
        if self._is_terminal:
            words = words[: shutil.get_terminal_size().columns - 1]
            click.echo(f"\r{words:{self._width}}", nl=False, err=True)
            self._width = len(words)
        elif stage != self._stage or self._clock.now() > self._printed_at_s + EVERY_S:
            click.echo(words, err=True)
            self._printed_at_s = self._clock.now()
        self._stage = stage

    def end(self) -> None:
        if self._is_terminal and self._width:
            click.echo(f"\r{'':{self._width}}\r", nl=False, err=True)
            self._width = 0

    @staticmethod
    def _progress_text(progress: RunProgress) -> str:
        if progress.share is None:
            return f"{progress.stage} ..."
        summary = f"{progress.calls:,} operations, {progress.unknown:,} unknown, leader {progress.leader or 'none':4}"
        return f"{bar(progress.share)}  {summary}  {progress.fault}"


def show_verdict(finished: Finished) -> None:
    """Print one line per check, the run's statistics, and the overall verdict."""
    run = finished.run
    verdicts = finished.verdicts
    width = max(len(verdict.title) for verdict in verdicts)
    for verdict in verdicts:
        word = click.style(f"{verdict.outcome:5}", fg=COLOURS[verdict.outcome], bold=True)
        click.echo(f"{word}  {verdict.title:{width}}  {verdict.text}")
    click.echo()
    click.echo("load       " + ", ".join(f"{value} {meaning}" for value, meaning in tried(run)))
    click.echo(f"faults     {fault_counts(run)}")
    if finished.staleness is not None:
        click.echo(f"?stale     {finished.staleness}")
    click.echo(f"replay     {replay_command(run.options)}")
    if run.options.report is not None:
        click.echo(f"report     {run.options.report}")
    if finished.kept is not None:
        click.echo(f"kept       {finished.kept}")
    click.echo(f"\n{headline(run, verdicts)}.")


INTERRUPTED = 130  # the exit code of a shell after Ctrl-C
_FAULT_LINES = "\n".join(f"  {name:13}{meaning}" for name, meaning in FAULTS.items())
HELP = f"""Run load and fault injection against a cluster, and check the recorded history for violations.

\b
  raftreg verify                          three nodes on this machine, 30 seconds, every fault
  raftreg verify --nodes 5 --seconds 600
  raftreg verify --http 10.0.0.1:8500,10.0.0.2:8500,10.0.0.3:8500     an existing cluster, no faults
  raftreg verify --http ... --allow-faults --docker n1=reg-1,n2=reg-2,n3=reg-3

Without --http it starts its own cluster in a temporary directory, needs no root, and removes the cluster afterwards.
With --http it verifies any cluster that speaks Consul's API. It writes only under raftreg-verify/, deletes that at the
end, and injects faults only with --allow-faults and a fault driver.

\b
Workloads (--workloads):
  registers    reads in every mode, writes, compare-and-set    linearizability, read-your-writes
  set          keys created once and deleted                   no lost, resurrected or duplicate writes
  bank         transfers and reads in transactions             atomicity, no lost updates
  locks        sessions that write under a lock                mutual exclusion, fencing tokens
  services     registrations, deregistrations, checks          no lost registration or status
  tokens       deleted ACL tokens, tried on every node         revocation (with --http only if named)

\b
Faults (--faults, all by default, or none):
{_FAULT_LINES}

Each check ends as PASS, as FAIL with the operations that violate it, or as EMPTY if the run gave no evidence.

\b
Exit codes: 0 every check passed; 1 a check failed or had no evidence, or the run was not possible;
  2 wrong usage; 130 interrupted.
"""


def _names(choices: tuple[str, ...]) -> Any:
    """Return an option callback that parses a comma-separated list of names, `all` or `none`."""

    def parse(context: click.Context, parameter: click.Parameter, text: str) -> tuple[str, ...]:
        if text in ("all", "none"):
            return choices if text == "all" else ()
        chosen = [word.strip() for word in text.split(",")]
        for word in chosen:
            if word not in choices:
                raise click.BadParameter(f'"{word}" is not one of {", ".join(choices)}', context, parameter)
        return tuple(name for name in choices if name in chosen)

    return parse


def _workloads(context: click.Context, parameter: click.Parameter, text: str) -> tuple[str, ...] | None:
    """Parse the names of workloads. Return None for `all`, whose meaning depends on the cluster."""
    return None if text == "all" else tuple(_names(ALL_WORKLOADS)(context, parameter, text))


def fault_options(function: F) -> F:
    """Add the options that select a fault driver for an existing cluster. See `remote_target`."""
    options = (
        click.option(
            "--allow-faults", is_flag=True, help="Inject faults into the --http cluster with one of:"
        ),
        click.option(
            "--pids", metavar="NODE=PID,...", help="Processes on this machine; they are only paused."
        ),
        click.option("--systemd", metavar="NODE=UNIT,...", help="systemd units on this machine."),
        click.option("--docker", metavar="NODE=NAME,...", help="Docker containers."),
        click.option("--kubectl", metavar="NODE=POD,...", help="Pods that their controller restarts."),
        click.option(
            "--fault-script",
            metavar="FILE",
            type=click.Path(exists=True, dir_okay=False, path_type=Path),
            help="Called with: kill|stop|start|pause|resume NODE, cut FROM TO, heal. Exit code 3: not supported.",
        ),
    )
    for option in reversed(options):
        function = option(function)
    return function


@click.command(help=HELP, short_help="Test a cluster under load and faults, and give a verdict.")
@click.option(
    "--nodes",
    type=click.Choice([str(count) for count in NODE_COUNTS]),
    default="3",
    help="Size of the cluster that is started.  [3]",
)
@click.option(
    "--http",
    metavar="URL,...",
    help="Test an existing cluster instead; nodes may be named: n1=http://10.0.0.1:8500,...",
)
@click.option("--seconds", type=click.FloatRange(min=1.0), default=30.0, help="How long the load runs.  [30]")
@click.option("--seed", type=int, default=1, help="Determines the faults and the operations.  [1]")
@click.option(
    "--workloads", metavar="NAME,...", default="all", callback=_workloads, help="Workloads to run.  [all]"
)
@click.option(
    "--faults",
    metavar="NAME,...",
    default="all",
    callback=_names(tuple(FAULTS)),
    help="Faults to inject, all, or none.  [all]",
)
@click.option("--clients", type=click.IntRange(min=1), default=15, help="Concurrent clients.  [15]")
@click.option(
    "--rate",
    type=click.FloatRange(min=0.0),
    default=600.0,
    help="Maximum total operations per second; 0 for no limit.  [600]",
)
@click.option(
    "--timeout", type=click.FloatRange(min=0.1), default=3.0, help="Request timeout in seconds.  [3]"
)
@fault_options
@click.option(
    "--report",
    metavar="FILE",
    type=click.Path(dir_okay=False, path_type=Path),
    default=Path("raftreg-verify.html"),
    help="The HTML report.  [raftreg-verify.html]",
)
@click.option("--no-report", is_flag=True, help="Do not write a report.")
@click.option("--json", "as_json", is_flag=True, help="Print the results as JSON.")
@click.option(
    "--data",
    metavar="DIR",
    type=click.Path(exists=True, file_okay=False, writable=True, path_type=Path),
    help="Directory for the data of the started nodes.  [temporary]",
)
@click.option("--keep", is_flag=True, help="Keep data and logs, or the keys in an existing cluster.")
@click.option("--quiet", is_flag=True, help="Do not show progress.")
@token_file
@tls_options
def verify(**given: Any) -> None:
    """See HELP."""
    try:
        options = _options(given)
        target = remote_target(given)
    except (ValueError, ConflictingOptions) as error:
        raise click.UsageError(str(error)) from None
    # Imported here, because no other command needs it.

    from raftreg.verify.history import all_passed
    from raftreg.verify.report import page
    from raftreg.verify.run import Interrupted, verify
    from raftreg.verify.summary import document

    line = ProgressLine(is_quiet=given["quiet"])
    try:
        finished = verify(options, target, line.show)
    except Interrupted:
        line.end()
        click.echo("interrupted: there is no verdict", err=True)
        sys.exit(INTERRUPTED)
    finally:
        line.end()
    if options.report is not None:
        write_report(options.report, page(finished.run, finished.verdicts, finished.staleness))
    if given["as_json"]:
        click.echo(json.dumps(document(finished.run, finished.verdicts, finished.staleness), indent=2))
    else:
        show_verdict(finished)
    sys.exit(0 if all_passed(finished.verdicts) else 1)


def _options(given: dict[str, Any]) -> VerifyOptions:
    """Return the options of the run. Raises WrongUse or ValueError if they contradict each other."""
    urls = parse_urls(given["http"]) if given["http"] else {}
    faults = given["faults"]
    if urls and not given["allow_faults"]:
        faults = ()
    workloads = given["workloads"]
    if workloads is None:
        workloads = WORKLOADS if urls else ALL_WORKLOADS
    if not workloads:
        raise ConflictingOptions("--workloads none: nothing would be checked")
    report = None if given["no_report"] else given["report"]
    if report is not None and not os.access(report.absolute().parent, os.W_OK):
        raise ConflictingOptions(
            f"--report {report} cannot be written: choose another directory, or pass --no-report"
        )
    token, tls = credentials(urls)
    return VerifyOptions(
        seconds=given["seconds"],
        seed=given["seed"],
        nodes=int(given["nodes"]),
        urls=urls,
        faults=faults,
        workloads=workloads,
        clients=given["clients"],
        rate=given["rate"],
        timeout_s=given["timeout"],
        report=report,
        data=given["data"],
        keep=given["keep"],
        token=token,
        tls=tls,
    )


def credentials(urls: Mapping[str, Address]) -> "tuple[str, ClientTls | None]":
    """Return the ACL token and the TLS settings for the nodes of an existing cluster."""
    is_https = any(isinstance(url, HttpsAddress) for url in urls.values())
    return find_token()() if urls else "", find_tls()() if is_https else None


def remote_target(given: dict[str, Any]) -> "Remote | None":
    """Return the existing cluster, or None to start one. Raises WrongUse or ValueError for invalid options."""
    ways = [way for way in FAULT_DRIVERS if given[way]]
    script = given["fault_script"]
    if not given["http"]:
        if ways or script or given["allow_faults"]:
            raise ConflictingOptions(
                "--allow-faults and fault drivers apply only to an existing cluster: omit them, or pass --http"
            )
        return None
    urls = parse_urls(given["http"])
    if given["allow_faults"] != bool(ways or script):
        raise ConflictingOptions(
            "--allow-faults needs one of --pids, --systemd, --docker, --kubectl, --fault-script, and vice versa"
        )
    if len(ways) + bool(script) > 1:
        raise ConflictingOptions("pass only one fault driver")
    names = parse_pairs(given[ways[0]], "NAME") if ways else {}
    unknown = sorted(set(names) - set(urls))
    if unknown:
        raise ConflictingOptions(f"{unknown[0]} is not a node: --http lists {', '.join(urls)}")
    from raftreg.verify.remote_cluster import Remote

    return Remote(urls, ways[0] if ways else "", names, script.resolve() if script else None)


def write_report(path: Path, text: str) -> None:
    """Write an HTML report. Raises CommandFailed if that fails."""
    try:
        path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise CommandFailed(f"{path} cannot be written: {error.strerror}") from None
