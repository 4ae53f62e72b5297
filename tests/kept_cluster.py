"""`ThrowAwayCluster`, adapted to this suite's rules for failed tests."""

import shutil

from raftreg.testing import ThrowAwayCluster
from tests import retention
from tests.failures import exit_failure


class KeptCluster(ThrowAwayCluster):
    """Leaves its logs and data with those of the run, and does not report a node's exit as a timeout."""

    def close(self):
        self.stop_all()
        if self._folder.exists():
            print("The cluster's files are in", shutil.move(self._folder, retention.directory))

    def _wait(self, what, probe):
        try:
            return super()._wait(what, probe)
        except TimeoutError as error:
            reason = str(error).partition("\n")[0]
            if "exited unexpectedly" in reason:
                raise exit_failure(str(error), reason) from None
            raise
