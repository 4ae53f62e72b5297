"""The command line.

`agent` and `dev` run a node in this process. Client commands are stateless and use a node's HTTP API at --http-addr,
else RAFTREG_HTTP_ADDR, else CONSUL_HTTP_ADDR, else 127.0.0.1:8500. With several addresses, they fail over in order.

Exit codes:
    0   success
    1   failure, with a one-line message on standard error
    2   usage error, such as a missing or invalid setting
    70  the node shut itself down, because continuing could have violated a guarantee
    75  a listen address of the node does not exist yet; start it again
"""

import gc
import os
import sys


def main() -> None:
    """Run the command line and exit."""
    if sys.argv[1:2] == ["agent"]:
        from raftreg.cli.cluster.agent_fast_start import run_agent

        run_agent(sys.argv[2:])
    if os.getpid() == 1:
        from raftreg.cli.supervisor.signals import exit_on_signals

        # The kernel drops the signals for which PID 1 has no handler.
        exit_on_signals()
    # Imported late, so that the fast path of `agent` does not load click.
    gc.disable()
    try:
        from raftreg.cli import root
    except KeyboardInterrupt:
        sys.exit(130)
    # Modules live until the process ends. Collecting them, now or at exit, would take a fifth of a short command.
    gc.freeze()
    gc.enable()

    root.main()
