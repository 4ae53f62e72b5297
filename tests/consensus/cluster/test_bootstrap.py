"""Cluster bootstrap, and which peers are accepted."""

from dataclasses import dataclass

import pytest

from raftreg.consensus.cluster.bootstrap import (
    NOT_ADMITTED,
    PENDING_NODES_MAX,
    Bootstrap,
    pending_node_rejection,
    refusal,
    refusal_without_cluster,
    what_to_run,
)
from raftreg.consensus.members import CONFIG, Members

NAMES = ("n1", "n2", "n3")


@dataclass(frozen=True)
class Hello:
    """The fields of a hello that bootstrap uses."""

    name: str
    member_id: str
    cluster_id: str | None = None


def test_lowest_name_creates_the_genesis_once_all_peers_connect() -> None:
    boot = Bootstrap("n1", "n1.x", NAMES)
    boot.met(Hello("n3", "n3.z"))
    assert (None, ["n2"]) == (boot.genesis(), boot.missing)
    boot.met(Hello("n2", "n2.y"))
    members = Members.decode(boot.genesis() or b"")
    assert members is not None
    assert frozenset({"n1.x", "n2.y", "n3.z"}) == members.voters


def test_peer_names_are_case_insensitive() -> None:
    boot = Bootstrap("n1", "n1.x", ("N1", "N2", "n3"))
    boot.met(Hello("n2", "n2.y"))
    assert ["n3"] == boot.missing
    boot.met(Hello("N3", "N3.z"))
    members = Members.decode(boot.genesis() or b"")
    assert members is not None
    assert frozenset({"n1.x", "n2.y", "N3.z"}) == members.voters
    assert refusal_without_cluster("n1", ("N1", "N2"), Hello("n2", "n2.y")) is None


def test_other_nodes_wait_for_the_genesis() -> None:
    boot = Bootstrap("n2", "n2.y", NAMES)
    boot.met(Hello("n1", "n1.x"))
    boot.met(Hello("n3", "n3.z"))
    assert boot.genesis() is None


def test_two_wiped_nodes_of_three_do_not_form_a_second_cluster() -> None:
    boot = Bootstrap("n1", "n1.x", NAMES)
    boot.met(Hello("n2", "n2.y"))
    boot.met(Hello("n3", "n3.z", "cluster"))
    boot.met(Hello("n3", "n3.q"))
    assert boot.genesis() is None


def test_bootstrap_waits_again_for_a_peer_that_disconnected() -> None:
    boot = Bootstrap("n1", "n1.x", NAMES)
    boot.met(Hello("n2", "n2.y"))
    boot.met(Hello("n3", "n3.z"))
    boot.lost("n2.y")
    assert boot.genesis() is None


def test_single_node_bootstraps_immediately() -> None:
    assert Bootstrap("n1", "n1.x", ["n1"]).genesis() is not None


def test_cluster_id_is_derived_from_the_incarnations() -> None:
    assert Members.genesis(["a.1", "b.1"]).cluster_id != Members.genesis(["a.2", "b.1"]).cluster_id


MEMBERS = Members("c1", frozenset({"n1.x", "n2.y", "n3.z"}))


def test_nodes_of_different_clusters_reject_each_other() -> None:
    assert refusal("c1", "n1", Hello("n2", "n2.y", "c1")) is None
    assert refusal("c1", "n1", Hello("n9", "n9.w")) is None
    told = refusal("c1", "n1", Hello("n2", "n2.y", "c2")) or ""
    assert told.startswith(NOT_ADMITTED)
    assert "has the data of cluster c2, but n1 is in cluster c1. Check `--data-dir`" in told


@pytest.mark.parametrize(
    ("hello", "connected", "why"),
    [
        (Hello("n4", "n4.w"), ["n2.y"], None),
        (Hello("n2", "n2.w"), ["n3.z"], None),
        (Hello("n2", "n2.w"), ["n2.w", "n3.z"], None),
        (Hello("n2", "n2.w"), ["n2.y"], "n2.y is still running, and n2.w has the same name"),
        (Hello("N2", "N2.w"), ["n2.y"], "n2.y is still running"),
        (Hello("n4", "n4.w"), ["n4.v"], "n4.v is still running"),
        (
            Hello("n4", "n4.w"),
            [f"m{number}.w" for number in range(PENDING_NODES_MAX)],
            "16 nodes are already waiting",
        ),
        (Hello("n4", "n4.w"), ["n2.y", *(f"m{number}.w" for number in range(PENDING_NODES_MAX - 1))], None),
    ],
)
def test_pending_nodes_need_a_free_name_and_are_limited_in_number(
    hello: Hello, connected: list[str], why: str | None
) -> None:
    told = pending_node_rejection(hello, connected, MEMBERS.all)
    if why is None:
        assert told is None
    else:
        assert told is not None
        assert why in told
        assert not told.startswith(NOT_ADMITTED)


def test_hint_for_pending_node_is_add_or_replace() -> None:
    assert "raftreg operator raft replace n2" == what_to_run("n2", "n2.w", MEMBERS.all)
    assert "raftreg operator raft add n4" == what_to_run("n4", "n4.w", MEMBERS.all)
    assert "raftreg operator raft add n2" == what_to_run("n2", "n2.y", MEMBERS.all)


def test_joining_node_never_bootstraps_a_cluster() -> None:
    boot = Bootstrap("n4", "n4.w", ())
    assert boot.genesis() is None
    assert refusal_without_cluster("n4", (), Hello("n1", "n1.x", "c1")) is None
    told = refusal_without_cluster("n4", (), Hello("n5", "n5.v")) or ""
    # A member with an unexpected name can try other nodes, so it need not exit.
    other = refusal_without_cluster("n1", NAMES, Hello("n7", "n7.y", "c1")) or ""
    assert "--join" in other
    assert not other.startswith(NOT_ADMITTED)
    assert "Neither n4 nor n5 has a cluster yet" in told
    assert not told.startswith(NOT_ADMITTED)


def test_node_without_a_cluster_accepts_only_configured_peers() -> None:
    assert refusal_without_cluster("n1", NAMES, Hello("n2", "n2.y")) is None
    assert "n7 is not in the `--peers` of n1" in (
        refusal_without_cluster("n1", NAMES, Hello("n7", "n7.y")) or ""
    )


def test_malformed_member_set_raises_value_error() -> None:
    for junk in (
        b"",
        b"\xff",
        b"\x93\x01\x02\x03",
        b"\x95\x01\xa1c\x90\x90\x90",
        b"\x95\x00\xa1c\x91\xa1a\x90\x90",
    ):
        with pytest.raises(ValueError, match=r"member|voters"):
            Members.decode(CONFIG + junk)
