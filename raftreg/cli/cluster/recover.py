"""`raftreg recover`: creates a new cluster from one data directory after a permanent loss of quorum."""

import shlex
import sys
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import click

from raftreg.cli.common import output as table
from raftreg.cli.common.options import output, wide
from raftreg.cli.common.transport import CommandFailed
from raftreg.clock import SystemClock
from raftreg.errors import ConfigError
from raftreg.registry.recovery import RecoveryDirectory

_COLUMNS = (
    *("Directory", "Node", "Cluster", "Last entry", "Its term", "Snapshot", "Written", "Members"),
    *("Keys", "Services", "Sessions"),
)
_WIDE_COLUMNS = ("Cluster", "Its term", "Snapshot", "Members", "Services", "Sessions")
_NO_DATA = (
    "{name} started with an empty directory, and has none of the cluster's data. Recover from another node, or "
    "from a backup with `raftreg init --from-snapshot FILE`."
)
_CUT_OFF_WARNING = (
    "\nWarning: No majority of the old voters responds to this host. If they are only cut off, they may still be "
    "serving.\nThey halt when they reach the recovered node, which lacks their newer writes. Check them from "
    "another host first."
)


@click.command(short_help="Rebuild a cluster from one node's data after the quorum is permanently lost.")
@click.option(
    "--data-dir",
    "directories",
    metavar="DIR",
    multiple=True,
    required=True,
    type=click.Path(path_type=Path),
    help="A surviving data directory. Repeat it to compare several.",
)
@click.option("--from-this-node", is_flag=True, help="Create the new cluster from the first directory.")
@click.option(
    "--yes-i-understand",
    "word",
    metavar="WORD",
    help="For scripts: the ID of the old cluster, instead of typing it at the prompt.",
)
@click.option("--resume", is_flag=True, help="Let a node that has halted start with its data again.")
@wide
@output
def recover(
    directories: tuple[Path, ...],
    from_this_node: bool,
    word: str | None,
    wide: bool,
    as_json: bool,
    resume: bool = False,
) -> None:
    """Inspect the data directories of stopped nodes, and create a new cluster from the first one.

    Use this only if a majority of the voters is permanently lost. Acknowledged writes that are not in the chosen
    directory are lost too. The new cluster gets a new ID, so that previous members cannot rejoin by accident.

    \b
      raftreg recover --data-dir /var/lib/raftreg --data-dir /mnt/n2/raftreg
      raftreg recover --from-this-node --data-dir /var/lib/raftreg
    """
    if as_json and from_this_node:
        raise ConfigError("--json only inspects the directories and cannot be used with --from-this-node")
    if resume:
        if as_json or from_this_node:
            raise ConfigError("--resume cannot be used with --json or --from-this-node")
        _resume(directories)
        return
    with ExitStack() as stack:
        data_dirs = [stack.enter_context(RecoveryDirectory(path, SystemClock())) for path in directories]
        _show(data_dirs, as_json, wide)
        if as_json:
            return
        first = data_dirs[0]
        if not from_this_node:
            click.echo(f"\nNothing was changed. {_next_step(data_dirs)}")
            return
        _check_first_newest(data_dirs)
        if first.survivor.is_empty_replacement:
            raise CommandFailed(_NO_DATA.format(name=first.survivor.name))
        _warn(first)
        is_running = _check_old_voters(first)
        if not is_running and len(first.members()) > 1:
            click.echo(_CUT_OFF_WARNING)
        _confirm(first.survivor.cluster_id, word)
        if word is None:
            # The old members may have been started or stopped while the prompt waited.
            is_running = _check_old_voters(first)
        cluster_id, previous = first.make_cluster(supersedes=not is_running)
        _print_next_steps(first, cluster_id, previous, is_old_running=is_running)


def _resume(directories: tuple[Path, ...]) -> None:
    for path in directories:
        with RecoveryDirectory(path, SystemClock()) as directory:
            directory.resume()
            click.echo(
                f"{directory.survivor.name} can start again. It halts again if it meets the other history."
            )


def _check_old_voters(directory: RecoveryDirectory) -> bool:
    """Return whether a majority of the old voters is running, and say so.

    Raises CommandFailed if that majority has outvoted this node, because it would halt the recovered node too.
    """
    running = directory.running_majority()
    if running and directory.survivor.was_outvoted:
        raise CommandFailed(
            f"nothing was changed: the majority that lacks the writes of {directory.survivor.name} is still running. "
            f"Stop {', '.join(running)}, and run this command again."
        )
    if running:
        click.echo(
            f"\nWarning: A majority of the old voters is still running ({', '.join(running)}), so the old cluster "
            "may be working.\nThis recovery retires none of its members. To replace that cluster, stop them first."
        )
    return bool(running)


def _show(data_dirs: list[RecoveryDirectory], as_json: bool, wide: bool) -> None:
    rows = []
    for one in data_dirs:
        survivor = one.survivor
        contents = one.contents
        written = datetime.fromtimestamp(survivor.written_at, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
        rows.append(
            (
                *(survivor.path, survivor.name, survivor.cluster_id, survivor.last_index, survivor.last_term),
                *(survivor.snapshot_index or None, written, ",".join(one.members())),
                *(contents.keys, contents.services, contents.sessions),
            )
        )
    if as_json:
        names = [name.title().replace(" ", "") for name in _COLUMNS]
        table.show_json([dict(zip(names, map(_plain, row), strict=True)) for row in rows])
        return
    table.show(_COLUMNS, rows, long=_WIDE_COLUMNS, wide=wide)
    for one in data_dirs:
        if one.survivor.outdated is not None:
            table.say(f"note: {one.survivor.path} is an outdated copy: {one.survivor.outdated}")
        if one.survivor.halted is not None:
            table.say(f"note: {one.survivor.name} has halted. {one.survivor.halted}")


def _plain(cell: object) -> object:
    return str(cell) if isinstance(cell, Path) else cell


def _newest_directory(data_dirs: list[RecoveryDirectory]) -> RecoveryDirectory:
    """Return the directory with the newest Raft log, among those of the same cluster as the first.

    Nodes that were restored from old images reach a higher term with their first election. So terms do not count
    against the node that they outvoted.
    """
    cluster_id = data_dirs[0].survivor.cluster_id
    return max(
        (one for one in data_dirs if one.survivor.cluster_id == cluster_id),
        key=lambda one: (one.survivor.was_outvoted, one.survivor.place),
    )


def _next_step(data_dirs: list[RecoveryDirectory]) -> str:
    best = _newest_directory(data_dirs).survivor
    command = f"raftreg recover --from-this-node --data-dir {shlex.quote(str(best.path))}"
    compared = [one.survivor.name for one in data_dirs if one.survivor.cluster_id == best.cluster_id]
    unseen = [name for name in data_dirs[0].members() if name not in compared]
    if best.is_empty_replacement:
        return _NO_DATA.format(name=best.name)
    if best.was_outvoted:
        return f"{_outvoted_advice(best.name)}\nTo keep the writes of {best.name}, run `{command}`."
    lines = []
    if len(compared) > 1:
        lines.append(f"Of these directories, {best.name} has the newest Raft log.")
    if unseen:
        lines += [
            f"The log of {best.name} ends in term {best.last_term}, at entry {best.last_index}.",
            f"If the data of {' or '.join(unseen)} has survived too, run this command there. Unless it advises "
            "otherwise, choose the highest term, and then the highest entry.",
        ]
    return "\n".join([*lines, f"To recover from {best.name}, run `{command}`."])


def _outvoted_advice(name: str) -> str:
    return (
        f"{name} has committed writes that the majority lacks, even if their term is higher. "
        "A recovery keeps only one side's writes, so save a backup of both first."
    )


def _check_first_newest(data_dirs: list[RecoveryDirectory]) -> None:
    """Raise CommandFailed if another directory has a newer Raft log than the first."""
    first = data_dirs[0].survivor
    best = _newest_directory(data_dirs).survivor
    if best.was_outvoted and not first.was_outvoted:
        raise CommandFailed(
            f"{_outvoted_advice(best.name)} Recover from {best.path}, or omit it and lose its writes."
        )
    if best.place > first.place:
        raise CommandFailed(
            f"{best.path} has a newer Raft log than {first.path}: recover from it, or omit it and "
            "lose its newer writes"
        )


def _warn(one: RecoveryDirectory) -> None:
    survivor = one.survivor
    if survivor.was_outvoted:
        advice = _outvoted_advice(survivor.name)
    else:
        advice = (
            f"If a majority of the voters among {', '.join(one.members())} can be restarted with their current "
            "disks, do that instead: it loses no data."
        )
    click.echo(
        f"\n{advice}\n"
        f"The new cluster starts from Raft log entry {survivor.last_index} of {survivor.name}. "
        "Acknowledged writes that are not in this log are lost,\n"
        "and unacknowledged writes may appear.\n"
        f"{survivor.name} gets a new node ID and cluster ID, so it and the previous members reject "
        "each other."
    )


def _confirm(expected: str, word: str | None) -> None:
    """Raise CommandFailed unless the user confirms with the old cluster's ID."""
    if word is None:
        if not sys.stdin.isatty():
            raise CommandFailed(
                f"nothing was changed: confirm with --yes-i-understand {expected}, the ID of the old cluster"
            )
        word = click.prompt(
            f"\nType the ID of the old cluster to confirm ({expected})", default="", show_default=False
        )
    if word != expected:
        raise CommandFailed(f'nothing was changed: "{word}" is not the cluster ID {expected}')


def _print_next_steps(
    one: RecoveryDirectory, cluster_id: str, previous: Path, *, is_old_running: bool
) -> None:
    name = one.survivor.name
    click.echo(
        f"\n{name} is the only voter of the new cluster {cluster_id}. Its old files are in {previous}; "
        "delete them once the cluster works."
    )
    if is_old_running:
        click.echo("If this was a mistake or a drill, leave the other nodes alone. To replace their cluster:")
    click.echo(
        f"Stop all other nodes, and move their data directories away. Start {name} as before.\n"
        f"Only then start the others with the Raft address of {name} in --join, "
        "and add each with `raftreg operator raft add NAME`."
    )
