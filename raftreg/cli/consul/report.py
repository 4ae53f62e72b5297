"""The findings of an import, and the step that all kinds of record share: compare, or else create."""

import json
from collections import Counter
from collections.abc import Callable
from typing import Literal, get_args

from raftreg.api.schema.decode import Object, decode_body
from raftreg.cli.consul.records import Record, differing_fields
from raftreg.cli.consul.sides import Raftreg, Rejected
from raftreg.errors import Refused
from raftreg.model.acl_rules import RulesError

Outcome = Literal["create", "same", "differs", "extra", "skip", "check"]


def rejection(body: Record, shape: Object, validate: Callable[[Record], object]) -> str:
    """Return why the nodes would reject a request body, or "". Their decoders also reject unknown fields."""
    try:
        validate(decode_body(json.dumps(body).encode(), shape))
    except Refused as refused:
        return f"raftreg rejects it ({refused.text})"
    except RulesError as error:
        return f"raftreg rejects its rules ({error})"
    return ""


class ImportReport:
    """A `subject` is the kind and the name of a record."""

    def __init__(self, raftreg: Raftreg, *, dry_run: bool) -> None:
        self.raftreg = raftreg
        self.dry_run = dry_run
        self.lines: list[str] = []
        self.counts: Counter[Outcome] = Counter()

    @property
    def needs_attention(self) -> bool:
        return bool(self.counts.keys() - {"create", "same"})

    def summary(self) -> str:
        counts = ", ".join(f"{self.counts[word]} {word}" for word in get_args(Outcome) if self.counts[word])
        return ("dry run: " if self.dry_run else "") + (counts or "nothing to import")

    def add(self, outcome: Outcome, subject: str, reason: str) -> None:
        self.counts[outcome] += 1
        self.lines.append(f"{outcome} {subject}: {reason}")

    def add_created(self, subject: str) -> None:
        if self.dry_run:
            self.add("create", subject, "raftreg does not have it")
        else:
            self.counts["create"] += 1

    def compare(self, subject: str, in_consul: Record, in_raftreg: Record) -> bool:
        """Report whether the two versions are equal, and return that."""
        if fields := differing_fields(in_consul, in_raftreg):
            self.add("differs", subject, f"raftreg keeps its own {', '.join(fields)}")
            return False
        self.counts["same"] += 1
        return True

    def create(
        self, subject: str, path: str, body: Record, method: str = "PUT", cas: int | None = None
    ) -> bool:
        """Write a record, except in a dry run, and report the result. Return False if raftreg rejects it."""
        try:
            if not self.dry_run:
                self.raftreg.write(path, body, method, cas)
        except Rejected as error:
            self.add("skip", subject, str(error))
            return False
        self.add_created(subject)
        return True
