"""`raftreg kv sync` makes the keys below a prefix equal to a directory of plain files.

If two jobs sync different commits at once, either the keys end up matching one commit, or a job fails. It can fail
after it has written, if the other job only adds keys or the keys exceed one transaction. The keys are then a mixture
of both commits until the next sync.
"""

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import click

from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import author, datacenter, http_address, output, why_option
from raftreg.cli.common.output import format_key_count, say, show_bytes, show_json, warn
from raftreg.cli.common.transport import Client, CommandFailed
from raftreg.cli.common.typos import warn_about_keys
from raftreg.cli.kv import rollout as kv_rollout
from raftreg.cli.kv.changes import (
    OPERATIONS_MAX,
    BatchWriter,
    PlannedChange,
    StoredKey,
    ValidationReport,
    batches,
    fail_on,
    fits_one_rollback,
    format_keys,
    print_applied,
    read_keys,
    revert_obstacle,
    rollout_command,
    stopped,
    target_options,
    validate_changes,
)
from raftreg.cli.kv.files import empty_directories, folder_prefix, is_folder_key, path_problem, read_directory
from raftreg.cli.kv.value_diff import value_differences
from raftreg.errors import ConfigError

_ROLLOUTS: Final = "/v1/raftreg/kv/rollouts"
_ROLLOUT_BODY_MAX: Final = 1_000_000  # bytes of changes in JSON (the limit of the body is 1 MiB)
# The options that come from `kv rollout start`, each with its field in the request.
_SCHEDULE_FIELDS: Final = {"steps": "Steps", "wait": "Wait", "grace": "Grace", "health_only": "HealthOnly"}


@dataclass(slots=True)
class SyncPlan:
    """`changes` has the deletions last.

    `blocked` lists the keys that differ from their files while a session holds them. `spared` has the reason for each
    key that has no file and still is not deleted. `unchanged` has the keys that match their files and are not held.
    """

    changes: list[PlannedChange] = field(default_factory=list)
    blocked: list[str] = field(default_factory=list)
    spared: dict[str, str] = field(default_factory=dict)
    unchanged: dict[str, StoredKey] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class _SyncJob:
    """The state that a sync has to reach: `files` by relative path below `prefix`, and with `delete` nothing else."""

    client: Client
    files: Mapping[str, bytes]
    prefix: str
    delete: bool

    def plan(self, stored: Mapping[str, StoredKey] | None = None) -> SyncPlan:
        """Compare the files with `stored`, or else with the current keys."""
        if stored is None:
            stored = read_keys(self.client, self.prefix)
        return plan_sync(self.files, self.prefix, stored, delete=self.delete)


def plan_sync(
    files: Mapping[str, bytes], prefix: str, stored: Mapping[str, StoredKey], *, delete: bool = False
) -> SyncPlan:
    """Compare files, by their relative paths, with the stored keys. A key keeps its flags."""
    plan = SyncPlan()
    prefix = folder_prefix(prefix)
    for name in sorted(files):
        key = prefix + name
        before = stored.get(prefix + name)
        if before is None:
            plan.changes.append(PlannedChange(key, files[name]))
        elif before.value != files[name] and before.is_held:
            plan.blocked.append(key)
        elif before.value != files[name]:
            plan.changes.append(PlannedChange(key, files[name], before.flags, before))
        elif not before.is_held:
            plan.unchanged[key] = before
    for key in sorted(stored) if delete else ():
        name = key.removeprefix(prefix)
        before = stored[key]
        if not key.startswith(prefix) or name in files or is_folder_key(key, before.value):
            continue
        if reason := "a session holds its lock" if before.is_held else path_problem(name):
            plan.spared[key] = reason
        else:
            plan.changes.append(PlannedChange(key, None, 0, before))
    return plan


@click.command()
@click.argument("directory", metavar="DIR", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.argument("prefix")
@click.option(
    "--delete", is_flag=True, help="Also delete the keys that have no file, unless they are locked."
)
@click.option("--yes", is_flag=True, help="Let --delete remove the keys of a directory that has no files.")
@click.option("--dry-run", is_flag=True, help="Validate and print a diff, but change nothing.")
@click.option("--rollout", "service", metavar="SERVICE", help="Stage the change on this service, in --steps.")
@why_option
@output
@datacenter
@http_address
def sync(
    directory: Path,
    prefix: str,
    delete: bool,
    yes: bool,
    dry_run: bool,
    service: str | None,
    why: str | None,
    as_json: bool,
    http_addr: str | None,
    **schedule: object,
) -> None:
    """Make the keys below PREFIX equal to the files in DIR, and print the command that reverts this.

    All files are validated before the first write, and only changed keys are written. Dot files are skipped.

    \b
      raftreg kv sync config/ app/ --delete --dry-run
      raftreg kv sync config/ app/ --delete --why "$(git rev-parse HEAD)"
      raftreg kv sync config/ app/ --rollout web --steps 10,50 --wait 5m
    """
    prefix = folder_prefix(prefix)
    schedule = {_SCHEDULE_FIELDS[name]: value for name, value in schedule.items() if value}
    if delete and not prefix:
        raise ConfigError("--delete needs a PREFIX that is not empty")
    if (service is not None or schedule) and not (service and "Steps" in schedule):
        raise ConfigError("a staged change needs both --rollout SERVICE and --steps, such as --steps 10,50")
    files, problems = read_directory(directory)
    if delete and not (files or problems or yes):
        raise CommandFailed(f'{directory} has no files. To delete all keys below "{prefix}", add --yes.')
    warn_about_keys([prefix])
    client = client_for(http_addr)
    job = _SyncJob(client, files, prefix, delete)
    plan = job.plan()
    changes = plan.changes
    # A directory whose files cannot be read would look empty too.
    if not yes and not problems:
        problems += _empty_directory_problems(job, directory, changes)
    report = validate_changes(client, changes, dry_run=dry_run)
    if report is None:
        raise CommandFailed(
            f"{client.address} cannot validate values before they are written; upgrade that node"
        )
    errors = report.errors | {key: f'a session holds the lock on "{key}"' for key in plan.blocked}
    problems += [f"{directory / key.removeprefix(prefix)}: {error}" for key, error in errors.items()]
    diverging = _diverging_rollouts(job, changes)
    if service:
        problems += _rollout_problems(changes, report)
        problems += _service_problems(client, service, changes) if dry_run else diverging
    fail_on(problems)
    for line in [*diverging, *(f'"{key}" is not deleted, because {why}' for key, why in plan.spared.items())]:
        warn(line)
    if report.staged:
        effect = "another cannot start" if service else "this change aborts it"
        warn(f"a running rollout has {format_keys(report.staged)}, so {effect}")
    obstacle = revert_obstacle(changes, report)
    if dry_run or not changes:
        if as_json:
            _print_json(changes)
        elif changes:
            _print_dry_run(changes, obstacle)
        else:
            say(f'nothing to change: "{prefix}" matches {directory}')
    elif service:
        _stage(job, changes, {"Service": service, **schedule}, why, as_json)
    else:
        _apply(job, plan, obstacle, why, as_json)


# The options of the schedule are those of `kv rollout start`. They follow --rollout in the help.
sync.params[6:6] = [one for one in kv_rollout.start.params if one.name in _SCHEDULE_FIELDS]


def _empty_directory_problems(job: _SyncJob, directory: Path, changes: Sequence[PlannedChange]) -> list[str]:
    deleted = [change.key.removeprefix(job.prefix) for change in changes if change.value is None]
    return [
        f"{directory / name} has no files. If it is a Git submodule, run `git submodule update --init`. "
        f'To delete the keys below "{job.prefix}{name}/", add --yes.'
        for name in empty_directories(directory, job.files, deleted)
    ]


def _summary(changes: Sequence[PlannedChange]) -> str:
    counts = Counter(change.action for change in changes)
    return ", ".join(f"{counts[action]} {action}d" for action in ("create", "update", "delete"))


def _print_json(changes: Sequence[PlannedChange], **more: object) -> None:
    rows = [{"Key": change.key, "Action": change.action} for change in changes]
    show_json({"Changes": rows, "Uncertain": [], "Revert": [], "Rollout": None} | more)


def _print_dry_run(changes: Sequence[PlannedChange], obstacle: str) -> None:
    for change in changes:
        old = None if change.before is None else change.before.value
        say(f"--- {change.key}{' (absent)' if old is None else ''}")
        say(f"+++ {change.key}{' (absent)' if change.value is None else ''}")
        for line in value_differences(old, change.value):
            show_bytes(line)
    say(f"dry run: {format_key_count(len(changes))} would change ({_summary(changes)})")
    if obstacle:
        say(f"a rollback could not revert this, because {obstacle}")
    elif not fits_one_rollback(changes):
        say(f"this is too large for one rollback: reverting it would take {len(batches(changes))} commands")


def _apply(job: _SyncJob, plan: SyncPlan, obstacle: str, why: str | None, as_json: bool) -> None:
    changes = plan.changes
    writer = BatchWriter(job.client, author(why), unchanged=plan.unchanged)
    reason = writer.apply(changes, lambda done: f"synced {done} of {len(changes)} keys")
    if not reason:
        reason = writer.check_result(lambda: job.plan().changes)
    commands = [] if obstacle else writer.revert_commands(job.prefix, target_options(job.client))
    if as_json:
        _print_json(writer.applied, Uncertain=[change.key for change in writer.uncertain], Revert=commands)
    else:
        summary = "" if reason else f"changed {format_key_count(len(changes))} ({_summary(changes)})"
        print_applied(writer, commands, obstacle, summary)
    if reason:
        raise stopped(writer, len(changes), reason)


def _diverging_rollouts(job: _SyncJob, changes: Sequence[PlannedChange]) -> list[str]:
    """Describe the running rollouts of keys that already match the directory, as after a commit was reverted."""
    response = job.client.call("GET", _ROLLOUTS, accept=(200, 403, 404, 409), warns=False)
    changed = {change.key for change in changes}
    lines = []
    for rollout in response.rows() if response.status == 200 else ():
        keys = [key for key in rollout["Keys"] if key.startswith(job.prefix)]
        keys = [key for key in keys if job.delete or key.removeprefix(job.prefix) in job.files]
        if rollout["Status"] == "running" and keys and changed.isdisjoint(rollout["Keys"]):
            abort = rollout_command(job.client, "abort", rollout["ID"])
            lines.append(
                f"a running rollout will make {format_keys(keys)} differ from the directory. To stop it, run `{abort}`."
            )
    return lines


def _rollout_problems(changes: Sequence[PlannedChange], report: ValidationReport) -> list[str]:
    problems = [f'"{key}" has no rule, which a rollout needs' for key in report.without_rule]
    if (
        len(changes) > OPERATIONS_MAX
        or len(json.dumps([one.staged() for one in changes])) > _ROLLOUT_BODY_MAX
    ):
        limits = f"{OPERATIONS_MAX} keys and about 700 KiB"
        problems.append(
            f"the change is too large for a rollout (limit: {limits}); split it, or omit --rollout"
        )
    return problems


def _service_problems(client: Client, service: str, changes: Sequence[PlannedChange]) -> list[str]:
    """Check the service for a dry run. What may be different in the real run is only a warning."""
    path = f"/v1/health/service/{service}"
    response = client.call("GET", path, {"consistent": True}, accept=(200, 403), warns=False)
    instances = response.rows() if response.status == 200 else []
    if any(all(check["Status"] != "critical" for check in one["Checks"]) for one in instances):
        return []
    if response.status == 403 or client.hidden(response):
        warn(f'the service "{service}" was not checked, because the token may not read it or its nodes')
    elif instances or not changes:
        warn(f'the service "{service}" has no healthy instance, which a rollout needs')
    else:
        return [f'the service "{service}" does not exist. Check the name after --rollout.']
    return []


def _stage(
    job: _SyncJob,
    changes: Sequence[PlannedChange],
    settings: Mapping[str, object],
    why: str | None,
    as_json: bool,
) -> None:
    client = job.client
    body = {**settings, "Changes": [change.staged() for change in changes]}
    rollout_id = kv_rollout.start_rollout(client, body, why)["ID"]
    wait = rollout_command(client, "wait", rollout_id)
    abort = rollout_command(client, "abort", rollout_id)
    # From now on, a write aborts the rollout. Its promotion would overwrite one that came just before the start.
    try:
        conflict = _rollout_conflict(job, changes)
        if conflict:
            client.post(
                f"{_ROLLOUTS}/{rollout_id}/abort", {}, headers=author("a key was changed during the sync")
            )
    except CommandFailed as failed:
        text = f"started rollout {rollout_id}, but cannot rule out that it overwrites a concurrent write"
        raise CommandFailed(f"{text}: {failed}. To end it, run `{abort}`.") from None
    if conflict:
        raise CommandFailed(f"{conflict} in the meantime, so rollout {rollout_id} was aborted")
    if as_json:
        _print_json(changes, Revert=[abort], Rollout=rollout_id)
        return
    say(f"started rollout {rollout_id} of {format_key_count(len(changes))} ({_summary(changes)})")
    say("to follow it, and get the command that reverts its promotion, run:")
    say(f"  {wait}")
    say("to revert it while it runs, run:")
    say(f"  {abort}")


def _rollout_conflict(job: _SyncJob, changes: Sequence[PlannedChange]) -> str:
    """Return what another client has done between the plan and the start of its rollout, or ""."""
    # Rollouts are read first, so that one which is promoted between the two reads shows in the keys.
    if _diverging_rollouts(job, changes):
        return f'another client started a rollout below "{job.prefix}"'
    stored = read_keys(job.client, job.prefix)
    staged = {change.key for change in changes}
    stale = [change.key for change in changes if _has_conflict(change, stored.get(change.key))]
    stale += [change.key for change in job.plan(stored).changes if change.key not in staged]
    return f"another client changed or locked {format_keys(stale)}" if stale else ""


def _has_conflict(change: PlannedChange, now: StoredKey | None) -> bool:
    """Return whether a key changed after the plan, other than to its new value, as a quick promotion does."""
    if now is None:
        return change.before is not None and change.value is not None
    return now.index != change.cas and (now.is_held or now.value != change.value)
