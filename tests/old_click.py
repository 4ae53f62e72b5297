"""A pytest plugin for `run.sh --lowest`. It makes the test runner of click 8.1 capture stderr as later ones do."""

from functools import partialmethod

from click.testing import CliRunner, Result

CliRunner.__init__ = partialmethod(CliRunner.__init__, mix_stderr=False)
Result.output = property(lambda result: result.stdout + result.stderr)
