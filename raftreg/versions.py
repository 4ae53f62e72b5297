"""Protocol versions and feature levels, which make rolling upgrades safe.

    protocol  the format of messages between nodes; two nodes use the highest that both support
    level     the feature level: which commands, entries and files a cluster may write
    Consul    the API version reported to clients; raftreg's own version is `raftreg.__version__`

The feature level is part of the replicated state and never decreases. The leader raises it once all members support and
allow the next one, so no node writes what another cannot read. Format changes follow two rules:

    * Every release reads what all earlier releases wrote.
    * Anything that older releases cannot read gets its own number (command, entry kind or file version) and a feature
      level here, and is written only from that level on.

Code that meets a newer format raises `errors.NewerFormat`; it never skips or guesses.
"""

CONSUL = "1.22.0"  # the Consul version reported to clients, which check it

PROTOCOL_MIN = 1
PROTOCOL_MAX = 1

LEVEL_MIN = 1  # the lowest cluster feature level that this release supports
LEVEL_MAX = 12

STANDBYS = 2  # permanent learners in the Raft configuration
# An instance is identified by ID and address, and its record moves between nodes with the sessions that depend on its
# checks. Also adds `extra` to nodes and prepared queries, the transaction verb get-or-empty, removal of sidecars with
# their service, and `cas` for deleting configuration entries.
INSTANCES = 3
TOKENS = 4  # ACL tokens, policies, roles and mode
TIMES = 5  # timestamps in log entries, check statuses and locks
ENCRYPTION = 5  # nodes with a cluster key require TLS between each other
BOUNDED_TOMBSTONES = 6  # tombstones are limited in bytes, not only in number
LOGINS = 5  # auth methods, binding rules, and tokens from logins
HOSTS = 6  # instances of different hosts never replace each other, and the state remembers departed ones
SESSION_CHECKS = 6  # checks of type `session` change with the sessions that they name
PRECONDITIONS = 6  # a write names the ACL state that authorized it, and is rejected if that has changed
# Records store why a check is critical, and through which node a moved instance was registered.
REMOVAL_HOLDS = 6
KEY_RULES = 7  # rules for key prefixes, with histories, rollbacks and rollouts
# Changes under a lock get versions, lost histories are remembered by name, and histories can be trimmed and evicted.
HISTORY_GAPS = 9
# An absent member keeps its instances and sessions for a grace period, and an instance is replaced through any node.
MEMBER_GRACE = 8
LEVEL_HOLDS = 8  # Releases that support this level report their `max-feature-level` to the leader.
SCALE_DOWN = 8  # `raftreg operator accept-scale-down`
COMPACTION = 8  # `raftreg operator compact`
# Rollouts choose instances by ID and address, record their fetches, and survive writes that change nothing.
ROLLOUT_EVIDENCE = 9
RULE_FORMATS = 9  # the formats `properties` and `auto` in rules for keys
MESH = 10  # the certificate authority and intentions
# Instances that only their member can vouch for are marked when it is absent, and never move.
LOCAL_INSTANCES = 11
MOVED_NAMES = (
    11  # A moved instance remembers its previous ID, and its checks get the suffix of its own address.
)
OUTAGE_EVIDENCE = 11  # Any check can record that it passed while its member was down, which rollouts rely on.
MEMBER_CALLS = 11  # calls between any two members, for indirect probes and the handover of TTL deadlines
HEALTH_ONLY_ROLLOUTS = 11  # rollouts whose steps do not wait for fetches
AUDIT_MODE = 11  # the field `Mode` of `service-intentions` entries, which may then have no sources
SIDECAR_DECLARATIONS = 11  # the removal of a sidecar records in its instance that it has declared one
RECORD_CAS = 11  # `cas` for ACL records, intentions and key rules
HOST_CHECKS = 12  # checks and maintenance that apply to the instances of one application host
HISTORIES = 12  # the commit index in the Raft log, and a checksum of the committed entries in snapshots

Range = tuple[int, int]
_DIGITS_MAX = 9


def protocols() -> str:
    """Return the supported protocol versions, formatted for the handshake."""
    return f"{PROTOCOL_MIN}..{PROTOCOL_MAX}"


def levels() -> str:
    """Return the supported feature levels, formatted for the handshake."""
    return f"{LEVEL_MIN}..{LEVEL_MAX}"


def parse_range(text: str, default: Range) -> Range:
    """Parse `1..2` into (min, max). Return `default` for anything else, since early releases send no range."""
    least, dots, greatest = text.partition("..")
    numbers = (least, greatest)
    if not dots or not all(number.isdecimal() and len(number) <= _DIGITS_MAX for number in numbers):
        return default
    return (int(least), int(greatest)) if int(least) <= int(greatest) else default


def level_mismatch_text(name: str, known: Range, level: int) -> str | None:
    """Explain why a node that supports the levels `known` cannot join a cluster at `level`, or return None."""
    least, greatest = known
    if least <= level <= greatest:
        return None
    why = f"the cluster is at feature level {level}, and {name} knows levels {least} to {greatest}"
    if greatest < level:
        return f"{why}: upgrade raftreg on {name}"
    return (
        f"{why}. Start that node with a release that also supports level {level}, and upgrade it after "
        "the level has risen"
    )


def level_required_text(what: str, needed: int, level: int) -> str:
    """Explain that a feature needs a higher feature level, and how that is reached."""
    return (
        f"{what} needs feature level {needed}, and the cluster is at {level}. The level rises once every "
        f"member is connected, supports level {needed}, and allows it in `max-feature-level`. To see "
        "which member does not, run `raftreg status`."
    )
