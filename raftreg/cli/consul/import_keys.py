"""Imports keys in the batches of `raftreg kv import`. Each write is a check-and-set that only creates."""

import base64
from collections.abc import Sequence

from raftreg.cli.common.options import author
from raftreg.cli.common.output import progress
from raftreg.cli.consul.records import Record, describe_unknown, omit, pick
from raftreg.cli.consul.report import ImportReport
from raftreg.cli.consul.sides import Side
from raftreg.cli.kv.changes import (
    VALUE_MAX,
    BatchRejected,
    BatchWriter,
    PlannedChange,
    batches,
    validate_changes,
)
from raftreg.model.keys import LOCK_FLAG, SEMAPHORE_FLAG


def read_entries(side: Side) -> list[Record]:
    return side.read("kv/", absent=(404,), recurse=True) or []


def import_keys(report: ImportReport, in_consul: list[Record], in_raftreg: list[Record]) -> None:
    client = report.raftreg.client
    with progress(lambda: f"comparing {len(in_consul)} keys"):
        missing = _compare(report, in_consul, in_raftreg)
    validation = validate_changes(client, missing, dry_run=report.dry_run)
    invalid = validation.errors if validation else {}
    for key in invalid:
        # The node's reason may quote the value.
        report.add("skip", f"key {key}", "raftreg rejects its name or value; `raftreg kv put` shows why")
    valid = [change for change in missing if change.key not in invalid]
    writer = BatchWriter(client, author("import from Consul"))
    done = 0
    with progress(lambda: f"imported {done} of {len(valid)} keys"):
        for batch in batches(valid):
            _write(report, writer, batch)
            done += len(batch)


def _compare(report: ImportReport, in_consul: list[Record], in_raftreg: list[Record]) -> list[PlannedChange]:
    """Return the writes for the missing keys, and report all other keys."""
    unmatched = {entry["Key"]: entry for entry in in_raftreg}
    missing = []
    for entry in in_consul:
        subject = f"key {entry['Key']}"
        present = unmatched.pop(entry["Key"], None)
        value = base64.b64decode(entry["Value"] or "")
        if unknown := omit(entry, "Key", "Value", "Flags", "Session", "LockIndex"):
            report.add("check", subject, describe_unknown(set(unknown)))
        if entry.get("Session") or entry["Flags"] in (LOCK_FLAG, SEMAPHORE_FLAG):
            # The copy of a held key would name a leader, and no session would ever remove it.
            report.add("skip", subject, "it is a lock; stop all its users, then start them with raftreg")
        elif present is not None:
            report.compare(subject, pick(entry, "Value", "Flags"), pick(present, "Value", "Flags"))
        elif "\ufffd" in entry["Key"]:
            report.add("skip", subject, "its name is not valid UTF-8")
        elif len(value) > VALUE_MAX:
            report.add("skip", subject, f"its value has {len(value)} bytes, and the limit is {VALUE_MAX}")
        else:
            missing.append(PlannedChange(entry["Key"], value, entry["Flags"]))
    for key in unmatched:
        report.add("extra", f"key {key}", "Consul does not have it")
    return missing


def _write(report: ImportReport, writer: BatchWriter, batch: Sequence[PlannedChange]) -> None:
    try:
        if not report.dry_run:
            writer.write(batch)
    except BatchRejected as error:
        if len(batch) == 1:
            report.add("skip", f"key {batch[0].key}", str(error))
            return
        # Unless the token is the cause, one key must not keep the others out.
        report.raftreg.verify()
        for change in batch:
            _write(report, writer, [change])
    else:
        for change in batch:
            report.add_created(f"key {change.key}")
