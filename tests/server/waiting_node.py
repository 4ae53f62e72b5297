"""Runs a raftreg node that waits for a leader indefinitely before it reports to systemd that it is ready."""

import math
from unittest import mock

from raftreg.cli import main
from raftreg.server import systemd

if __name__ == "__main__":
    with mock.patch.object(systemd, "LONELY_S", math.inf):
        main()
