"""`raftreg snapshot`: saves, inspects, verifies and restores backups."""

import asyncio
import os
import re
import signal
import sys
import threading
from collections.abc import Callable
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final

import click

from raftreg.api.schema.snapshot_archive import Meta, pack, unpack_all
from raftreg.cli.common import output as table
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import DATACENTER, CommandGroup, datacenter, http_address, output, read_bytes
from raftreg.cli.common.output import progress
from raftreg.cli.common.transport import NO_LEADER, Client, CommandFailed, Timeouts
from raftreg.cli.supervisor.child import run_handler
from raftreg.cli.supervisor.signals import reap_orphans_as_pid_1
from raftreg.clock import Clock, SystemClock
from raftreg.config.parsers import parse_timeout
from raftreg.consensus.storage.atomic_files import sync_directory
from raftreg.errors import ConfigError, RaftregError, Refused

# --- Snapshot files: private, written atomically, and verified before older ones are deleted

_NAME: Final = re.compile(r"raftreg-\d{8}T\d{6}\.\d{3}Z-(?P<index>\d+)\.snap")  # sorts chronologically
_TEMP_PREFIX: Final = ".raftreg-part-"  # prefix of temporary files
_TEMP_AGE_S_MAX: Final = 24 * 3600.0  # older temporary files are from a killed save


def store(content: bytes, target: Path, clock: Clock) -> Path:
    """Write a snapshot to the file `target`, or to a new file in that directory, and return its path.

    Raises CommandFailed, leaving any existing file untouched, if the write fails or the data does not verify when read
    back. Warns if the snapshot is marked as stale.
    """
    target = target.resolve() if target.is_symlink() else target
    if target.exists() and not (target.is_file() or target.is_dir()):
        raise CommandFailed(f"{target} is a device or a pipe: give a file or a directory")
    folder = target if target.is_dir() else target.parent
    part = folder / f"{_TEMP_PREFIX}{clock.token(8).hex()}"
    try:
        _delete_leftovers(folder, clock)
        handle = os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            with os.fdopen(handle, "wb") as stream:
                stream.write(content)
                stream.flush()
                os.fsync(stream.fileno())
            meta, _ = unpack_all([part.read_bytes()])
            path = target if folder != target else folder / _name(meta.index, clock)
            part.replace(path)
        finally:
            part.unlink(missing_ok=True)
    except Refused as error:
        raise CommandFailed(f"nothing was saved, because the snapshot is corrupt: {error}") from None
    except OSError as error:
        raise CommandFailed(f"{target} cannot be written: {error.strerror}") from None
    sync_directory(folder)
    _warn_if_stale(path, meta)
    return path


def _warn_if_stale(file: Path | str, meta: Meta) -> None:
    if meta.is_stale:
        table.warn(f"{file} may be stale: it was saved without a leader, so it may lack acknowledged writes")


def delete_older(newest: Path, keep: int) -> tuple[list[Path], list[Path]]:
    """Delete the oldest snapshots next to `newest` until `keep` remain. Return (deleted, protected).

    Snapshots with a higher index than `newest` are protected and not counted. A cluster's index never decreases, so
    they come from another cluster or from before a data loss, and may be the last copies of that data.
    """
    others = sorted(path for path in newest.parent.iterdir() if path != newest and _NAME.fullmatch(path.name))
    higher_indexed = [path for path in others if _index(path) > _index(newest)]
    candidates = [path for path in others if path not in higher_indexed]
    old = candidates[: max(0, len(candidates) - keep + 1)]
    for path in old:
        try:
            path.unlink(missing_ok=True)
        except OSError as error:
            raise CommandFailed(f"{path} cannot be deleted: {error.strerror}") from None
    return old, higher_indexed


def _name(index: int, clock: Clock) -> str:
    made = datetime.fromtimestamp(clock.wall(), UTC)
    return f"raftreg-{made:%Y%m%dT%H%M%S}.{made.microsecond // 1000:03}Z-{index}.snap"


def _index(path: Path) -> int:
    found = _NAME.fullmatch(path.name)
    return int(found["index"]) if found else 0


def _delete_leftovers(folder: Path, clock: Clock) -> None:
    for path in folder.glob(f"{_TEMP_PREFIX}*"):
        if clock.wall() - path.stat().st_mtime > _TEMP_AGE_S_MAX:
            path.unlink(missing_ok=True)


_PATH: Final = "/v1/snapshot"
_SAVE_TIMEOUTS: Final = Timeouts(answer_s=300.0)  # the node compresses the whole snapshot first
_RESTORE_TIMEOUTS: Final = Timeouts(answer_s=3600.0)  # The whole snapshot is replicated through the Raft log.
_RETRY_S: Final = 60.0


@click.group(cls=CommandGroup)
def snapshot() -> None:
    """Save, verify and restore backups.

    \b
      raftreg snapshot save backup.snap
      raftreg snapshot check backup.snap
      raftreg snapshot restore backup.snap
    """


@dataclass(frozen=True, slots=True)
class _Job:
    """The options of a `snapshot save`, which may run repeatedly."""

    fetch: Callable[[], bytes]
    target: Path
    keep: int | None
    command: str | None

    def save(self) -> Path:
        """Fetch a snapshot and write it to the target."""
        with progress(lambda: "saving the snapshot"):
            content = self.fetch()
            path = store(content, self.target, SystemClock())
        table.say(f"saved {path}, {len(content)} bytes")
        return path

    def finish(self, path: Path) -> None:
        """Run the --then command, then prune old snapshots. If it fails, raise CommandFailed and delete nothing."""
        if self.command is not None:
            _run(self.command, path)
        if self.keep is None:
            return
        old, higher_indexed = delete_older(path, self.keep)
        for one in old:
            table.say(f"deleted {one}")
        if higher_indexed:
            names = ", ".join(one.name for one in higher_indexed)
            why = "the cluster is now at a lower index and may lack their data"
            table.warn(f"kept, because {why}: {names}")


@snapshot.command()
@click.argument("target", metavar="FILE|DIR/")
@click.option(
    "--keep",
    type=click.IntRange(min=1),
    metavar="N",
    help="Keep the N newest snapshots in DIR and delete older ones.",
)
@click.option(
    "--every", metavar="DURATION", help="Save at this interval, such as 1h, until Ctrl-C or SIGTERM."
)
@click.option(
    "--then",
    "command",
    metavar="COMMAND",
    help='Run this shell command after each save. The file name is passed as "$1", or else appended.',
)
@click.option("--stale", is_flag=True, help="Save the node's local state, even without a leader.")
@click.option(
    "--data-dir",
    metavar="DIR",
    type=click.Path(path_type=Path),
    help="Read the data directory of a stopped node instead of contacting a node.",
)
@datacenter
@http_address
def save(
    target: str,
    keep: int | None,
    every: str | None,
    command: str | None,
    stale: bool,
    http_addr: str | None,
    data_dir: Path | None = None,
) -> None:
    """Save a snapshot of all cluster data to FILE, or to a new file in DIR.

    The file is written atomically, verified, and readable only by you. Older snapshots are deleted afterwards, and
    only if the --then command succeeds.

    \b
      raftreg snapshot save backup.snap
      raftreg snapshot save backups/ --keep 24 --every 1h
      raftreg snapshot save backups/ --then 'scp "$1" backup.example.com:'
    """
    every_s = None if every is None else _seconds(every)
    path = Path(target).expanduser()
    if target.endswith("/"):
        _make_folder(path)
    if keep is not None and not path.is_dir():
        raise ConfigError(f"--keep requires a directory: use {target}/")
    if data_dir is None:
        job = _Job(partial(_download, client_for(http_addr, _SAVE_TIMEOUTS), stale), path, keep, command)
    elif DATACENTER in click.get_current_context().meta:
        raise ConfigError("--dc needs a running node: omit --data-dir")
    elif every_s is None:
        job = _Job(partial(_read_directory, data_dir), path, keep, command)
    else:
        raise ConfigError("--every needs a running node: omit --data-dir")
    if every_s is None:
        job.finish(job.save())
        return
    reap_orphans_as_pid_1()
    # SIGTERM is the normal way to stop, so it exits with 0.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        _save_periodically(job, every_s)
    except KeyboardInterrupt:
        return


@snapshot.command()
@click.argument("file")
@output
def inspect(file: str, as_json: bool) -> None:
    """Show the time and index of the snapshot FILE, and verify its checksums."""
    meta, dump = read_archive(file, read_bytes(file))
    size = sum(map(len, dump))
    saved = _time_of(meta)
    if as_json:
        servers = [{"ID": member, "Address": address} for member, address in meta.servers]
        document = {"Saved": saved, "Index": meta.index, "Term": meta.term, "Size": size, "Servers": servers}
        table.show_json(document | {"Stale": meta.is_stale})
        return
    voters = ", ".join(address for _, address in meta.servers)
    rows = (("Saved", saved), ("Index", meta.index), ("Term", meta.term), ("Unpacked bytes", size))
    table.show(("Snapshot", file), (*rows, ("Voters", voters)))


@snapshot.command()
@click.argument("file")
@output
def check(file: str, as_json: bool) -> None:
    """Test the snapshot FILE by restoring it into a temporary in-memory node.

    No running node is contacted. Exits with 1 if FILE cannot be restored.
    """
    # Imported here, because the other commands need no node.
    from raftreg.server.restore_check import dry_run_restore

    content = read_bytes(file)
    try:
        with progress(lambda: "checking the snapshot"):
            read_archive(file, content)
            restored = asyncio.run(dry_run_restore([content]))
    except Refused as error:
        raise restore_error(file, error) from None
    if as_json:
        table.show_json({name.title().replace("_", ""): count for name, count in asdict(restored).items()})
        return
    counts = [
        f"{count} {name.removesuffix('s') if count == 1 else name}"
        for name, count in asdict(restored).items()
        if name != "state_bytes"
    ]
    table.say(f"{file} can be restored: {', '.join(counts)}")
    mebibytes = max(1, -(-restored.state_bytes >> 20))
    table.say(
        f"its state takes {restored.state_bytes} bytes, so a max-state-bytes of {mebibytes}MiB is enough"
    )


@snapshot.command()
@click.argument("file")
@click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")
@http_address
def restore(file: str, yes: bool, http_addr: str | None) -> None:
    """Replace all cluster data with the snapshot FILE.

    Everything written after the snapshot was saved is lost. On a terminal, the command asks for confirmation.
    """
    content = read_bytes(file)
    meta, _ = read_archive(file, content)
    client = client_for(http_addr, _RESTORE_TIMEOUTS)
    saved = _time_of(meta)
    question = f"replace all data in the cluster at {client.address} with the snapshot from {saved}?"
    if not yes and sys.stdin.isatty() and not click.confirm(question, err=True):
        raise CommandFailed("nothing was restored")
    with progress(lambda: f"restoring {len(content):,} bytes"):
        client.call("PUT", _PATH, None, content)
    table.say(f"restored {file}: the cluster now has the state of {saved}")


def _download(client: Client, stale: bool) -> bytes:
    try:
        return client.get(_PATH, {"stale": stale}).body
    except CommandFailed as failed:
        if not stale or NO_LEADER.decode() not in str(failed):
            raise
        raise CommandFailed(
            "The node has no leader, so it cannot check the token, or it has no data yet. Use the token in its "
            "acl-management-token-file, or stop the node and use --data-dir."
        ) from None


def _read_directory(data_dir: Path) -> bytes:
    # Imported here, because the other commands need no node.
    from raftreg.registry.recovery import RecoveryDirectory

    clock = SystemClock()
    with RecoveryDirectory(data_dir, clock) as directory:
        meta = Meta(directory.state.index, directory.survivor.term, (), clock.wall(), is_stale=True)
        return b"".join(pack(meta, directory.state.freeze_archive()()))


def _save_periodically(job: _Job, every_s: float) -> None:
    """Save periodically until interrupted. Failures are retried sooner, in case the cluster is just starting."""
    clock = SystemClock()
    pause = threading.Event()
    while True:
        next_s = clock.now() + every_s
        try:
            path = job.save()
        except RaftregError as error:
            next_s = min(next_s, clock.now() + _RETRY_S)
            table.warn(f"{error}; retrying")
        else:
            try:
                job.finish(path)
            except CommandFailed as error:
                table.warn(f"{error}")
        pause.wait(max(0.0, next_s - clock.now()))


def _run(command: str, path: Path) -> None:
    line = command if "$1" in command else f'{command} "$1"'
    code = run_handler(["sh", "-c", line, "sh", str(path.absolute())], os.environ)
    if code:
        raise CommandFailed(
            f"saved {path}, but {command} exited with code {code}; no older snapshot was deleted"
        )


def _seconds(text: str) -> float:
    try:
        return parse_timeout(text)
    except ValueError as error:
        raise ConfigError(f"--every: {error}") from None


def _make_folder(path: Path) -> None:
    try:
        path.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise CommandFailed(f"cannot create the directory {path}: {error.strerror}") from None


def _time_of(meta: Meta) -> str:
    return datetime.fromtimestamp(meta.wall_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def read_archive(file: str, content: bytes) -> tuple[Meta, list[bytes]]:
    """Verify and unpack a snapshot, and warn if it is stale. Raises CommandFailed."""
    try:
        meta, dump = unpack_all([content])
    except Refused as error:
        raise restore_error(file, error) from None
    _warn_if_stale(file, meta)
    return meta, dump


def restore_error(file: str, error: Refused) -> CommandFailed:
    return CommandFailed(f"{file} cannot be restored, use another snapshot: {error}")
