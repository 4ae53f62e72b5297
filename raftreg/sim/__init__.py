"""Deterministic simulation of whole clusters: real nodes on a simulated event loop, clock, network and disk.

Guarantees
    * The same seed, profile and duration give the same run, event by event. This needs PYTHONHASHSEED=0, which `python
      -m raftreg.sim` sets.
    * The code under test is the production node, Raft, log, snapshots, registry and state. Only the environment
      (`raftreg.consensus.environment`), pysyncobj's clock, and the sizes of segments, slices and chunks are replaced.
    * In every run that passes:
        - each term has at most one leader, which has every previously committed entry
        - logs match up to every entry that they share, and all nodes apply the same entries and reach the same states
        - committed entries are on the disks of a majority, and durable entries survive a crash
        - every acknowledged write is applied exactly once
        - reads are linearizable, and indexes never decrease while a process runs
        - blocking queries return as soon as the value changes
        - at most one session holds the lock
        - no node halts for having seen two histories
        - no node campaigns unless it can reach a majority
        - a fault-free majority commits and its members keep up, whatever faults the others have
        - soon after all faults end, all members follow one leader and an operator can repair the configuration
    * The `members-...` profiles change the membership, and also check that:
        - consecutive committed configurations differ by at most one voter
        - each leader was elected by a majority of its own configuration, and had all previously committed ones
        - a node uses the configuration from its snapshot and log
        - a removed node commits nothing more
        - all nodes end up in one cluster, whichever disks were lost

Not simulated
    * CPU time: callbacks take none. Threads: a job runs immediately, and completes when its simulated disk I/O does.
    * Sockets, authenticated handshakes and the HTTP API. Duties do not run, so sessions do not expire.
    * Reordering within a connection, as in TCP. Only the `duplicate` and `late` faults go beyond TCP, by delivering
      data twice or after that of a later connection.
    * Loss of a majority, except in `disasters`: a disk is lost only if every possible configuration keeps a majority.
    * An old copy of a disk combined with other faults that outlast the silent period of a starting process.
    * Durability of acknowledged writes in the `restores` profile, which rolls back to snapshots.

Data flow: seed -> fault schedule -> cluster -> invariant checks -> history -> checkers -> `RunOutcome`. `mutants` test
the simulation itself by removing safeguards one at a time. `schedules` reproduce known failure scenarios with a
`script`. `sweep` runs many seeds.
"""
