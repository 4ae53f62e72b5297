"""`raftreg consul sync`: keeps a copy of each side's instances on the other side."""

import threading
from collections.abc import Iterable
from typing import Final, NoReturn

from raftreg.cli.common.output import say, warn
from raftreg.cli.common.transport import CommandFailed
from raftreg.cli.consul.catalog import Catalog
from raftreg.cli.consul.copies import (
    SYNC_SERVICE,
    CatalogWrite,
    desired_copies,
    meta_for_consul,
    originals,
    plan_writes,
    removal,
)
from raftreg.cli.consul.records import describe_unknown
from raftreg.cli.consul.sides import Rejected, Side, verify_both
from raftreg.clock import SystemClock
from raftreg.errors import RaftregError

_INTERVAL_S: Final = 1.0
_PAUSE_S_MIN: Final = 0.1
_HEALTH_TTL: Final = "30s"
_LISTED_MAX: Final = 20  # instances or problems in one message


class Sync:
    def __init__(self, consul: Side, raftreg: Side, *, dry_run: bool = False) -> None:
        self._consul = Catalog(consul)
        self._raftreg = Catalog(raftreg)
        self._dry_run = dry_run
        self._logged: set[str] = set()
        self._has_failed = False

    def run(self) -> NoReturn:
        clock = SystemClock()
        while True:
            next_round = clock.now() + _INTERVAL_S
            self.run_round()
            threading.Event().wait(max(_PAUSE_S_MIN, next_round - clock.now()))

    def run_round(self) -> None:
        """Update the copies and report the result. Only a dry run raises an error if a side fails."""
        try:
            problems = self._update_copies()
        except RaftregError as error:
            if self._dry_run:
                raise
            # The side may come back with other data at the same indexes.
            self._consul.invalidate()
            self._raftreg.invalidate()
            self._has_failed = True
            status = "critical"
            problems = [f"{str(error).removesuffix('.')}. The copies are kept, and the sync retries."]
            messages = set(problems)
        else:
            if self._has_failed:
                warn("The sync works again.")
            self._has_failed = False
            status = "warning" if problems else "passing"
            messages = {*problems, *self._notes(), *self._omitted_meta()}
        if not self._dry_run:
            try:
                self._report_health(status, "\n".join(problems[:_LISTED_MAX]))
            except CommandFailed as error:
                # After a failed round, this would repeat the cause.
                if not self._has_failed:
                    messages.add(f"cannot report the health of {SYNC_SERVICE}: {error}")
        for message in sorted(messages - self._logged):
            warn(message)
        self._logged = messages

    def _update_copies(self) -> list[str]:
        verify_both(self._consul.side, self._raftreg.side)
        self._consul.refresh()
        self._raftreg.refresh()
        rejections = []
        for source, target in ((self._consul, self._raftreg), (self._raftreg, self._consul)):
            rejections += self._apply(target.side, plan_writes(target, desired_copies(source, target)))
        return rejections

    def _apply(self, side: Side, writes: Iterable[CatalogWrite]) -> list[str]:
        """Return a message for each rejected write."""
        rejections = []
        for write in writes:
            action = f"{write.verb} {write.subject} in {side.name}"
            try:
                if not self._dry_run:
                    side.write(f"catalog/{write.verb}", write.body)
            except Rejected as error:
                rejections.append(f"cannot {action}: {error}")
            else:
                say(action)
        return rejections

    def _notes(self) -> list[str]:
        """Describe which instances have yet to move, and what their copies lack."""
        in_consul = originals(self._consul)
        moved = {instance.endpoint for instance in originals(self._raftreg) if instance.status != "critical"}
        remaining = sorted(
            f"{instance.id} on {instance.node_name}"
            for instance in in_consul
            if instance.status != "critical" and instance.endpoint not in moved
        )
        count = "1 instance is" if len(remaining) == 1 else f"{len(remaining)} instances are"
        summary = f"{count} healthy only in Consul"
        if remaining:
            summary += ": " + ", ".join(remaining[:_LISTED_MAX])
        if len(remaining) > _LISTED_MAX:
            summary += f" and {len(remaining) - _LISTED_MAX} more"
        unknown = {field for instance in in_consul for field in instance.unknown_fields}
        return [summary, describe_unknown(unknown)] if unknown else [summary]

    def _omitted_meta(self) -> set[str]:
        return {
            f"The copies of {instance.name} lack the metadata that Consul cannot store."
            for instance in originals(self._raftreg)
            if len(meta_for_consul(instance)) < len(instance.meta)
        }

    def _report_health(self, status: str, output: str) -> None:
        raftreg = self._raftreg.side
        path = f"agent/check/update/service:{SYNC_SERVICE}"
        result = {"Status": status, "Output": output}
        try:
            raftreg.write(path, result)
        except Rejected:
            # The service is missing at the first start, and after a restore.
            check = {"TTL": _HEALTH_TTL, "Status": status}
            raftreg.write("agent/service/register", {"Name": SYNC_SERVICE, "Check": check})
            raftreg.write(path, result)

    def remove_copies(self) -> None:
        """Clean each side that responds, because Consul may be gone by now. Raises CommandFailed if any copy stays."""
        problems = []
        for catalog in (self._raftreg, self._consul):
            try:
                catalog.side.verify()
                catalog.refresh()
                writes = plan_writes(catalog, {})
                if catalog is self._raftreg:
                    writes += [
                        removal(instance) for instance in catalog.instances() if instance.name == SYNC_SERVICE
                    ]
                problems += self._apply(catalog.side, writes)
            except CommandFailed as error:
                problems.append(f"{str(error).removesuffix('.')}. The copies in {catalog.side.name} remain.")
        if problems:
            raise CommandFailed(" ".join(problems[:_LISTED_MAX]))
