"""Runs raftreg with the event loop probe, and with election timeouts that outlast the stalls of a busy machine."""

from bench.event_loop import probe
from raftreg.config import ELECTION_TIMINGS

if __name__ == "__main__":
    # The shortest and the longest election timeout, and the heartbeat interval, in seconds.
    ELECTION_TIMINGS["lan"] = (2.5, 3.5, 0.06)
    probe.main()
