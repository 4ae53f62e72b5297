"""The wire protocol after the handshake: msgpack lists whose first element is one letter.

The last column gives the sender and the receiver. A stamp is a send time in microseconds (see `read_index`).

    AppendEntries       E  stamp, term, commit index, prev index, prev term, [[data, term], ...]  leader -> member
      its ack           A  term, next index, reset, success, stamp of the append                  member -> leader
    commit index        C  term, commit index                                                     leader -> member
    RequestVote         V  term, last index, last term, forced (a transfer: no stickiness)        candidate -> voter
      vote granted      R  term                                                                   voter -> candidate
    RequestPreVote      P  round, term it would have, last index, last term                       voter -> voter
      pre-vote granted  p  round                                                                  voter -> voter
    newer term          T  term                                                any member -> sender of an older term
    TimeoutNow          X  term, and for a slow disk the number of such transfers in a row        leader -> transferee
    ping / pong         Q, q  term, stamp                                               leader -> voter, and back
    InstallSnapshot     S  term, index, term of index, size, offset, crc, data                    leader -> member
      chunk ack         s  term, index, term of index, bytes that the member has                  member -> leader
    request ReadIndex   I  number, confirm                                                        member -> leader
      ReadIndex         i  number, index or nil                                                   leader -> member
    call                F  number, data                                                           member -> leader
      answer            f  number, error class or nil, bytes or [code, text]                      leader -> member
    genesis             W  genesis entry                                        member -> node without a cluster
    members             M  term, index, newest committed member set, {member: host:port},         any node -> any node
                           and the same three of the set in use, if that is a later one
    join                J  nothing: from now on the sender acts as its member (`admission`)       any node -> any node
    request time        K  the sender's monotonic clock; only to releases that know level 6       any node -> any node
      time              k  that value, wall clock in seconds (`peer_clocks`)                      and back
"""

APPEND_ENTRIES, ACK, COMMIT = "E", "A", "C"
REQUEST_VOTE, VOTE_GRANTED, REQUEST_PREVOTE, PREVOTE_GRANTED = "V", "R", "P", "p"
NEWER_TERM, TIMEOUT_NOW = "T", "X"
PING, PONG = "Q", "q"
INSTALL_SNAPSHOT, CHUNK_ACK = "S", "s"
REQUEST_READ_INDEX, READ_INDEX = "I", "i"
CALL, RESPONSE = "F", "f"
GENESIS, MEMBERS, JOIN = "W", "M", "J"
REQUEST_TIME, TIME = "K", "k"
