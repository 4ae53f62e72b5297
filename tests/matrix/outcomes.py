"""Runs all programs through one fault, and compares what each does with the outcome that its cell states."""

import re
import time
from contextlib import ExitStack, contextmanager

from tests.matrix.deployment import Deployment
from tests.matrix.programs import kind_of

# The rule allows 30 s. The rest is for a loaded machine; a cell that holds does not wait for it.
_TIMEOUT_S = 60.0
_STARTS_AT_ONCE = 6  # More would take the CPU from the nodes.
_POLL_S = 0.5
_LOG_LINES_MAX = 40
# After every program has reacted, the fault lasts for some more retries, which must not be logged.
_HOLD_S = 3.0
_RECOVERY = re.compile(r"^INFO| INFO |^raftreg: registered|has recovered|updates again")


class Programs:
    """The programs of some rows, and their registry. They keep running from one column to the next."""

    def __init__(self, rows, new_folder):
        self._rows = rows
        self._new_folder = new_folder
        self._stack = ExitStack()
        self._programs = []

    def __iter__(self):
        return iter(self._programs)

    def _set_up(self):
        self.deployment = Deployment(self._new_folder(), self._stack)
        self.deployment.publish()
        self._programs = [kind_of(row)(row, self.deployment) for row in self._rows]

    def close(self):
        with self._stack:
            while self._programs:
                self._programs.pop().stop()

    def publish(self):
        self.deployment.publish()
        for program in self:
            program.challenge()

    def start_ended(self):
        """Start the programs that do not run, as a process supervisor would."""
        ended = [program for program in self if program.has_ended()]
        for first in range(0, len(ended), _STARTS_AT_ONCE):
            batch = ended[first : first + _STARTS_AT_ONCE]
            for program in batch:
                program.start()
                program.challenge()
            _wait(batch, _works)
        return _wait(ended, _works)

    def wait_until_current(self):
        _wait(self, _works)

    def run(self, column, outcomes):
        """Return what is wrong with each row that does not behave as `outcomes` says."""
        try:
            if not self._programs:
                self._set_up()
            return self._run(column, outcomes)
        except BaseException:
            # The fault may still be in place, so the next column must start afresh.
            self.close()
            raise

    def _run(self, column, outcomes):
        problems = {}

        def note(when, found):
            for program, problem in found.items():
                problems[program.row] = "\n".join(
                    [f"{when}, {problem}. Its log:", *program.log()[-_LOG_LINES_MAX:]]
                )
                program.stop()

        def check(when, step, timeout_s=_TIMEOUT_S):
            remaining = [program for program in self if program.row not in problems]
            note(when, _wait(remaining, lambda one: step(one, outcomes[one.row], fault), timeout_s))

        note("At its start", self.start_ended())
        for program in self:
            program.forget()
        with contextmanager(column)(self.deployment, self) as fault:
            if fault.accepts_writes:
                self.publish()
            check("During the fault", _reacts)
            time.sleep(_HOLD_S)
            check("During the fault", _keeps_its_data, timeout_s=0)
        self.publish()
        check("After the fault", _recovers)
        check("In all", _logs_no_more_than_needed, timeout_s=0)
        return problems


def _wait(programs, find_problem, timeout_s=_TIMEOUT_S):
    """Wait until each program has been without a problem once. Return the problems that remain."""
    deadline = time.monotonic() + timeout_s
    while True:
        is_final = time.monotonic() >= deadline or all(program.has_ended() for program in programs)
        problems = {program: problem for program in programs if (problem := find_problem(program))}
        if is_final or not problems:
            return problems
        programs = list(problems)
        time.sleep(_POLL_S)


def _warnings(program):
    return [line for line in program.log() if not _RECOVERY.search(line)]


# --- Each of these returns what is wrong with the program, or None


def _works(program):
    if program.has_ended():
        return f"it has ended with exit code {program.exit_code}"
    if not program.is_current():
        return "it does not follow the registry"
    if program.is_healthy() is False:
        return "health() reports a problem"
    return None


def _reacts(program, outcome, fault):
    if outcome in ("quiet", "on", "-"):
        return _works(program) if fault.accepts_writes else None
    if outcome == "ends":
        if not program.exit_code:
            return "it does not end with an error"
        if not any(re.search(program.last_words, line) for line in program.log()):
            return f'no line matches "{program.last_words}"'
        return None
    if not any(re.search(fault.cause, line, re.IGNORECASE) for line in _warnings(program)):
        return f'no warning matches "{fault.cause}"'
    if not any(program.warns_about in line for line in _warnings(program)):
        return f'no warning contains "{program.warns_about}"'
    if program.is_healthy():
        return "health() reports no problem"
    return None


def _keeps_its_data(program, outcome, fault):
    if outcome != "denies" and 0 in program.versions():
        return "it replaced its data by a default or an empty result"
    if outcome == "denies" and program.versions()[-1:] != [0]:
        return "it still admits callers"
    return None


def _recovers(program, outcome, fault):
    if outcome == "ends":
        return None
    if outcome != "resets" and _warnings(program) and not _RECOVERY.search(program.log()[-1]):
        return _works(program) or "it does not say that it has recovered"
    return _works(program)


def _logs_no_more_than_needed(program, outcome, fault):
    if outcome in ("quiet", "-") and program.log():
        return "it is not quiet"
    if outcome != "ends" and len(_warnings(program)) > program.watches:
        return f"it logs more than {program.watches} warnings"
    return None
