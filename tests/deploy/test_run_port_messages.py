"""What `raftreg run` logs about its service's port."""

import threading

from raftreg.cli.common.transport import Client
from raftreg.cli.services import run
from raftreg.cli.services.run import Instance
from raftreg.formats.addresses import Address
from tests.e2e.cluster import free_ports


def test_port_that_never_opens_is_logged_once(monkeypatch, capsys):
    monkeypatch.setattr(run, "SILENT_S", 0.1)
    (port,) = free_ports(1)
    instance = Instance("web", "w1", "127.0.0.1", port)
    keeper = run.InstanceReporter(Client(Address("127.0.0.1", 1)), instance, "tcp", is_guess=False)
    threading.Timer(1.0, keeper.leave).start()
    keeper.keep()
    (line,) = capsys.readouterr().err.splitlines()
    assert f"raftreg: w1 is not registered yet, because port {port} does not respond: " in line
