"""Changes many keys for `kv sync` and `kv import`: validates first, writes in batches, and reports how to revert.

Each write is a check-and-set on the index that the plan saw, so it never overwrites a concurrent write or lock.
The keys that need no write can change too, as when two jobs sync different commits. The first transaction checks as
many of them as fit. No transaction can check for new keys, so `check_result` reads everything again at the end.
"""

import base64
import json
import shlex
import signal
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final

import click

from raftreg.cli.common.output import format_key_count, progress, say, warn
from raftreg.cli.common.transport import Client, CommandFailed, CommandResponse
from raftreg.model.keys import ROLLBACK_BYTES_MAX, ROLLBACK_KEYS_MAX, SEMAPHORE_FLAG

OPERATIONS_MAX: Final = 128  # in one transaction or rollout
VALUE_MAX: Final = 512 * 1024  # bytes
_BODY_MAX: Final = 500 * 1024  # bytes of JSON per transaction (the limit is 512 KiB)
_DELETED_HISTORIES_MAX: Final = 4096
_VALIDATE: Final = "/v1/raftreg/kv/validate"
_PROBLEMS_MAX: Final = 100  # lines in a report


@dataclass(frozen=True, slots=True)
class StoredKey:
    """A key as it was read for a plan. `is_held` means that a session holds its lock."""

    value: bytes
    flags: int = 0
    index: int = 0
    is_held: bool = False


@dataclass(frozen=True, slots=True)
class PlannedChange:
    """A write, or a deletion if `value` is None. `before` is None if the key does not exist."""

    key: str
    value: bytes | None
    flags: int = 0
    before: StoredKey | None = None

    @property
    def action(self) -> str:
        return "delete" if self.value is None else "create" if self.before is None else "update"

    @property
    def cas(self) -> int:
        return 0 if self.before is None else self.before.index

    def operation(self, *, check_index: bool = True) -> dict[str, object]:
        """Return the change as an operation of /v1/txn."""
        if self.value is None:
            return {"KV": {"Verb": "delete-cas", "Key": self.key, "Index": self.cas}}
        verb = {"Verb": "cas", "Index": self.cas} if check_index else {"Verb": "set"}
        value = base64.b64encode(self.value).decode()
        return {"KV": {**verb, "Key": self.key, "Value": value, "Flags": self.flags}}

    def staged(self) -> dict[str, object]:
        """Return the change as an element of `Changes`, for a validation or a rollout."""
        if self.value is None:
            return {"Key": self.key, "Delete": True}
        return {"Key": self.key, "Base64": base64.b64encode(self.value).decode()}


def stored_keys(rows: Sequence[Mapping[str, Any]]) -> dict[str, StoredKey]:
    """Convert the entries of a response from /v1/kv."""
    # The key that lists the holders of a semaphore has no session. Each holder has a held key next to it.
    folders = {row["Key"].rpartition("/")[0] for row in rows if row.get("Session")}
    return {
        row["Key"]: StoredKey(
            base64.b64decode(row["Value"] or ""),
            row["Flags"],
            row["ModifyIndex"],
            bool(row.get("Session"))
            or (row["Flags"] == SEMAPHORE_FLAG and row["Key"].rpartition("/")[0] in folders),
        )
        for row in rows
    }


def read_keys(client: Client, prefix: str) -> dict[str, StoredKey]:
    response = client.call(
        "GET", f"/v1/kv/{prefix}", {"recurse": True, "consistent": True}, accept=(200, 404)
    )
    return stored_keys(response.rows()) if response.status == 200 else {}


def _revert_size(change: PlannedChange) -> int:
    return len(json.dumps(change.key)) + 32 + (0 if change.before is None else len(change.before.value))


def batches(changes: Sequence[PlannedChange]) -> list[list[PlannedChange]]:
    """Split changes so that each batch fits a transaction, and a rollback of it. A large value gets its own batch."""
    result: list[list[PlannedChange]] = []
    size = old_size = 0
    for change in changes:
        length = len(json.dumps(change.operation()))
        old_length = _revert_size(change)
        size = size + length
        old_size = old_size + old_length
        is_too_large = size > _BODY_MAX or old_size > ROLLBACK_BYTES_MAX
        if not result or len(result[-1]) == OPERATIONS_MAX or is_too_large:
            result.append([])
            size = length
            old_size = old_length
        result[-1].append(change)
    return result


def fail_on(problems: Sequence[str], outcome: str = "nothing was changed") -> None:
    """If there are problems, print them and raise CommandFailed."""
    if len(problems) == 1:
        raise CommandFailed(f"{problems[0].removesuffix('.')}; {outcome}")
    for problem in problems[:_PROBLEMS_MAX]:
        warn(problem)
    if problems:
        listed = f", of which the first {_PROBLEMS_MAX} are listed" if len(problems) > _PROBLEMS_MAX else ""
        raise CommandFailed(f"found {len(problems)} problems{listed}; {outcome}")


@dataclass(slots=True)
class ValidationReport:
    """`errors` has the reason for each key that cannot be written. The other fields list keys."""

    errors: dict[str, str] = field(default_factory=dict)
    without_rule: list[str] = field(default_factory=list)
    without_history: list[str] = field(default_factory=list)
    staged: list[str] = field(default_factory=list)  # in a running rollout


def validate_changes(
    client: Client, changes: Sequence[PlannedChange], *, dry_run: bool
) -> ValidationReport | None:
    """Check the changes against the rules and, unless in a dry run, the token. Return None if the node is too old."""
    report = ValidationReport()
    done = 0
    # An older node would reject a large body with 413 before it finds that it lacks the route.
    if changes and client.post(_VALIDATE, {}, accept=(200, 404)).status == 404:
        return None
    with progress(lambda: f"validated {done} of {len(changes)} keys"):
        for batch in batches(changes):
            body = {"Changes": [change.staged() for change in batch]}
            response = client.post(_VALIDATE, body)
            for change, row in zip(batch, response.rows(), strict=True):
                if row["Error"] or not (dry_run or row["Writable"]):
                    report.errors[change.key] = row["Error"] or f'the token may not write "{change.key}"'
                if row["History"] is None:
                    report.without_rule.append(change.key)
                if not row["History"]:
                    report.without_history.append(change.key)
                if row["Staged"]:
                    report.staged.append(change.key)
            done += len(batch)
    return report


def format_keys(keys: Sequence[str]) -> str:
    return f'"{keys[0]}"' + (f" and {len(keys) - 1} more" if len(keys) > 1 else "")


def revert_obstacle(changes: Sequence[PlannedChange], report: ValidationReport) -> str:
    """Return why rollbacks cannot revert all of the changes, or ""."""
    if report.without_history:
        keys_text = format_keys(report.without_history)
        return f"no rule keeps the history of {keys_text} (see `raftreg kv rule set`)"
    if sum(change.value is None for change in changes) > _DELETED_HISTORIES_MAX:
        return f"only the last {_DELETED_HISTORIES_MAX} deleted keys keep their history"
    return ""


def fits_one_rollback(changes: Sequence[PlannedChange]) -> bool:
    return len(changes) <= ROLLBACK_KEYS_MAX and sum(map(_revert_size, changes)) <= ROLLBACK_BYTES_MAX


class BatchRejected(CommandFailed):
    """The node responded that it did not apply a batch."""


class BatchWriter:
    """Applies changes, and records how far it got.

    `indexes` has the index of each applied batch. After a failure, `uncertain` is the batch whose outcome is unknown.
    """

    def __init__(
        self,
        client: Client,
        headers: Mapping[str, str],
        *,
        check_index: bool = True,
        unchanged: Mapping[str, StoredKey] | None = None,
    ) -> None:
        """`unchanged` has the keys that the plan leaves out because they already had the right value."""
        self._client = client
        self._headers = headers
        self._check_index = check_index
        self._unchanged = unchanged or {}
        self.applied: list[PlannedChange] = []
        self.indexes: list[int] = []
        self.uncertain: Sequence[PlannedChange] = ()

    def apply(self, changes: Sequence[PlannedChange], status: Callable[[int], str]) -> str:
        """Return why it stopped early, or "". `status` makes the progress line from the number of applied changes."""
        try:
            with _sigterm_interrupts(), progress(lambda: status(len(self.applied))):
                for batch in batches(changes):
                    self.uncertain = batch
                    self.indexes.append(self.write(batch))
                    self.applied += batch
                    self.uncertain = ()
        except KeyboardInterrupt:
            return "interrupted"
        except CommandFailed as failed:
            if isinstance(failed, BatchRejected):
                self.uncertain = ()
            return str(failed)
        return ""

    def write(self, batch: Sequence[PlannedChange]) -> int:
        """Write one batch, and return its index. Raises BatchRejected if none of it was applied."""
        # These statuses mean that nothing was applied.
        accept = (200, 400, 403, 409, 413, 429, 507)
        first = batch[0]
        operations = [change.operation(check_index=self._check_index) for change in batch]
        guards = {} if self.applied else _index_checks(self._unchanged, operations)
        if len(batch) == 1 and first.value is not None and not guards:
            # A PUT accepts values that are too large for a transaction.
            parameters = {"flags": first.flags, "cas": first.cas if self._check_index else None}
            path = f"/v1/kv/{first.key}"
            response = self._client.call(
                "PUT", path, parameters, first.value, accept=accept, headers=self._headers
            )
            stale = [first.key] if response.status == 200 and response.json() is not True else []
        else:
            body = [*operations, *guards.values()]
            keys = [*(change.key for change in batch), *guards]
            response = self._client.put("/v1/txn", body, accept=accept, headers=self._headers)
            stale = [keys[place] for place in _stale_operations(response)]
        if stale:
            raise BatchRejected(f"another client changed or locked {format_keys(stale)} in the meantime")
        if response.status != 200:
            raise BatchRejected(str(self._client.failure(response)))
        # Early releases send no index.
        return int(response.headers.get("x-consul-index", 0))

    def check_result(self, plan_again: Callable[[], Sequence[PlannedChange]]) -> str:
        """After `apply`, return why the keys may be a mixture with another client's changes, or "".

        `plan_again` reads the keys, and returns the changes that are still needed.
        """
        try:
            remaining = plan_again()
        except CommandFailed as failed:
            return f"the result could not be read back ({failed})"
        # A write after the last batch is an ordinary later change. A sync that made it reports the mixture.
        keys = [change.key for change in remaining if change.cas <= self.indexes[-1]]
        if not keys:
            return ""
        return f"another client changed {format_keys(keys)} in the meantime, so the keys are a mixture of both changes"

    def revert_commands(self, prefix: str, options: Sequence[str]) -> list[str]:
        """Return the commands that revert what was applied: one if it fits, and else one for each batch."""
        if not self.indexes:
            return []
        points = [("--undo", index) for index in reversed(self.indexes)]
        if (len(points) > 1 or self.uncertain) and fits_one_rollback([*self.applied, *self.uncertain]):
            points = [("--to", self.indexes[0] - 1)]
        return [
            shlex.join(["raftreg", "kv", "rollback", prefix, flag, str(index), *options])
            for flag, index in points
        ]


def _index_checks(unchanged: Mapping[str, StoredKey], operations: Sequence[object]) -> dict[str, object]:
    """Return a check-index operation by key, for as many keys as fit into one transaction with `operations`."""
    checks: dict[str, object] = {}
    size = len(json.dumps(operations))
    for key, stored in islice(unchanged.items(), OPERATIONS_MAX - len(operations)):
        check = {"KV": {"Verb": "check-index", "Key": key, "Index": stored.index}}
        size += len(json.dumps(check))
        if size > _BODY_MAX:
            break
        checks[key] = check
    return checks


def _stale_operations(response: CommandResponse) -> list[int]:
    if response.status != 409 or not response.body.startswith(b"{"):
        return []
    errors = response.table("Errors")["Errors"]
    return [error["OpIndex"] for error in errors if _is_stale_error(error["What"])]


def _is_stale_error(text: str) -> bool:
    return text.endswith("index is stale") or text.startswith(("failed index check", "failed to check index"))


@contextmanager
def _sigterm_interrupts() -> Iterator[None]:
    """Treat SIGTERM like Ctrl-C, so that a cancelled CI job still reports what it has applied."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous)


def target_options(client: Client) -> list[str]:
    """Return the options that send a printed command to the same cluster as the current one."""
    context: click.Context | None = click.get_current_context(silent=True)
    while context is not None and not context.params.get("http_addr"):
        context = context.parent
    address = [] if context is None else ["--http-addr", context.params["http_addr"]]
    return address + (["--dc", client.datacenter] if client.datacenter else [])


def rollout_command(client: Client, *words: str) -> str:
    """Return a `kv rollout` command for the user to run against the same cluster."""
    return shlex.join(["raftreg", "kv", "rollout", *words, *target_options(client)])


def print_applied(writer: BatchWriter, commands: Sequence[str], obstacle: str, summary: str = "") -> None:
    """Print each change that was applied or may have been, and how to revert them."""
    for change in writer.applied:
        say(f"{change.action}d {change.key}")
    for change in writer.uncertain:
        say(f"may have {change.action}d {change.key}")
    if summary:
        say(summary)
    if not writer.applied:
        return
    if obstacle:
        say(f"a rollback cannot revert this, because {obstacle}")
        return
    if len(commands) > 1:
        say("this is too large for one rollback; to revert it, run these commands in order:")
    elif len(writer.indexes) > 1 or writer.uncertain:
        say("to revert this, and all later changes below the prefix, run:")
    else:
        say("to revert this, run:")
    for command in commands:
        say(f"  {command}")


def stopped(writer: BatchWriter, total: int, reason: str) -> CommandFailed:
    """Return the error for a run that `BatchWriter.apply` did not complete."""
    done = f"changed {len(writer.applied)} of {format_key_count(total)}"
    unknown = f", and the outcome for {len(writer.uncertain)} more is unknown" if writer.uncertain else ""
    return CommandFailed(f"{done}{unknown}: {reason.removesuffix('.')}. To finish, run the command again.")
