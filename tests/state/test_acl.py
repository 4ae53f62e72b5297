"""The ACL tables: commands, snapshots and restores."""

import itertools
from dataclasses import replace

import pytest

from raftreg.model.acl import ANONYMOUS, MANAGEMENT, AclPolicy, AclRole, AclToken, AuthMethod, BindingRule
from raftreg.state import State
from raftreg.state.changes import Changes
from raftreg.state.commands import Command, Failed, KVSet, LevelRaise, Ok, RestoreCommit, WriteRequest
from raftreg.state.features.acl import (
    AclBootstrap,
    AclModeSet,
    AuthMethodDelete,
    AuthMethodPut,
    BindingRuleDelete,
    BindingRulePut,
    Login,
    PolicyDelete,
    PolicyPut,
    RoleDelete,
    RolePut,
    TokenDelete,
    TokenPut,
)
from raftreg.versions import INSTANCES, LEVEL_MAX, TOKENS
from tests.state.restores import restore_commands

ADMIN = AclToken("admin", "secret of admin", policies=(MANAGEMENT,))
APP = AclToken("app", "secret of app", policies=("p1",))
_ids = itertools.count()


def do(state: State, command: Command) -> object:
    """Apply a command with a fresh ID. Return its value or its error message."""
    result = state.apply(WriteRequest(str(next(_ids)).encode(), state.index, command)).result
    return result.value if isinstance(result, Ok) else result.text


def used() -> State:
    """A cluster with default deny and two tokens."""
    state = State()
    do(state, LevelRaise(LEVEL_MAX))
    do(state, AclBootstrap(ADMIN))
    do(state, PolicyPut(AclPolicy("p1", "app", rules='key_prefix "" { policy = "read" }'), is_new=True))
    do(state, TokenPut(APP, is_new=True))
    assert "deny" == do(state, AclModeSet("deny"))
    return state


def test_snapshot_round_trips_tokens_policies_and_mode():
    state, other = used(), State()
    other.load(state.dump())
    assert state.dump() == other.dump()
    assert ("deny", "app") == (other.acl.mode, other.acl.accessors["secret of app"])


def test_state_without_acls_keeps_the_older_format():
    state = State()
    do(state, LevelRaise(INSTANCES))
    assert b"Anonymous" not in state.dump()
    assert b"global-management" not in state.dump()


def test_results_contain_no_secrets():
    """Results are retained and sent between nodes."""
    state = State()
    for command in (AclBootstrap(ADMIN), TokenPut(APP, is_new=True), TokenPut(APP, is_new=True)):
        assert "secret" not in str(do(state, command)).lower().replace("secretid", "")


def test_last_management_token_is_deleted_only_with_force():
    state = used()
    assert "last management token" in str(do(state, TokenDelete("admin")))
    assert "last management token" in str(do(state, TokenPut(AclToken("admin", ""), is_new=False)))
    assert True is do(state, TokenDelete("admin", force=True))
    do(state, AclModeSet("allow"))
    assert "no management token" in str(do(state, AclModeSet("deny")))


def test_role_of_the_last_management_token_cannot_be_deleted():
    state = used()
    do(state, RolePut(AclRole("r", "admins", policies=(MANAGEMENT,)), is_new=True))
    do(state, TokenPut(AclToken("b", "another", roles=("r",)), is_new=True))
    do(state, TokenDelete("admin"))
    for command in (RoleDelete("r"), RolePut(AclRole("r", "admins"), is_new=False)):
        assert "This role gives" in str(do(state, command))
    assert "r" == do(state, RolePut(AclRole("r", "chiefs", policies=(MANAGEMENT,)), is_new=False))
    do(state, TokenPut(ADMIN, is_new=True))
    assert True is do(state, RoleDelete("r"))


def test_second_bootstrap_needs_the_reset_index():
    state = used()
    again = AclToken("b", "another")
    assert "reset index" in str(do(state, AclBootstrap(again)))
    assert "b" == do(state, AclBootstrap(again, reset=state.acl.bootstrapped))


def test_leader_setting_never_lowers_the_acl_mode():
    state = used()
    assert "deny" == do(state, AclModeSet("allow", only_raises=True))


def test_deleting_a_missing_object_wakes_no_watcher():
    state = used()
    before = state.acl.changed
    assert [True, True] == [do(state, PolicyDelete("none")), do(state, TokenDelete("none"))]
    assert before == state.acl.changed


def restore(state: State, archive: bytes, keeps: str | None) -> None:
    """Restore a backup as the API does."""
    for command in restore_commands(archive):
        if isinstance(command, RestoreCommit):
            command = replace(command, keeps=keeps)
        assert True is do(state, command)


def archive_of(state: State) -> bytes:
    """What `raftreg snapshot save` writes."""
    return b"".join(state.freeze_archive()())


def test_restoring_a_backup_without_acls_keeps_existing_tokens():
    old, state = State(), used()
    do(old, KVSet("a", b"1"))
    restore(state, archive_of(old), None)
    assert ("deny", "admin") == (state.acl.mode, state.acl.accessors["secret of admin"])
    assert state.kv.get("a") is not None


def test_restore_keeps_the_restoring_token_and_the_acl_mode():
    other = State()
    do(other, LevelRaise(LEVEL_MAX))
    do(other, AclBootstrap(AclToken("x", "secret of x", policies=(MANAGEMENT,)), mode="allow"))
    do(other, PolicyPut(AclPolicy("p9", "app"), is_new=True))
    state = used()
    restore(state, archive_of(other), "app")
    kept = state.acl.find("secret of app")
    assert kept is not None
    assert "read" in state.acl.policies[kept.policies[0]].rules
    assert (None, "deny") == (state.acl.find("secret of admin"), state.acl.mode)
    assert {"x", "app", ANONYMOUS} == set(state.acl.tokens)
    copy = State()
    copy.load(state.dump())
    assert copy.dump() == state.dump()


def test_backup_with_tokens_requires_its_feature_level():
    state = State()
    do(state, LevelRaise(INSTANCES))
    with pytest.raises(ValueError, match="needs feature level 4"):
        state.check_archive([archive_of(used())])


def test_rejected_command_is_recorded_as_failed():
    state = used()
    result = state.apply(WriteRequest(b"again", state.index, TokenPut(APP, is_new=True))).result
    assert isinstance(result, Failed)


METHOD = AuthMethod("ci", "jwt", config={"JWTValidationPubKeys": ["key"]})
RULE = BindingRule("r1", "ci", "policy", "app")
JOB = AclToken("job", "secret of job", policies=("p1",), auth_method="ci")


def with_logins() -> State:
    """A cluster with default deny, in which a job has logged in."""
    state = used()
    for command in (AuthMethodPut(METHOD), BindingRulePut(RULE, is_new=True), Login(JOB)):
        do(state, command)
    assert "job" in state.acl.tokens
    return state


def test_login_needs_an_existing_auth_method_and_a_grant():
    """Either may be deleted while the login is in flight."""
    state = with_logins()
    assert "Permission denied" == do(state, Login(replace(JOB, accessor="b", secret="b", policies=("gone",))))
    do(state, AuthMethodDelete("ci"))
    assert "ACL not found" == do(state, Login(replace(JOB, accessor="b", secret="b")))
    assert ({}, None) == (state.acl.logins.rules, state.acl.find("secret of job"))
    assert "cannot find auth method" in str(do(state, BindingRulePut(RULE, is_new=True)))


def test_login_token_does_not_count_as_the_last_management_token():
    state = with_logins()
    do(state, Login(AclToken("chief", "chief", policies=(MANAGEMENT,), auth_method="ci")))
    assert "last management token" in str(do(state, TokenDelete("admin")))
    assert True is do(state, AuthMethodDelete("ci"))


def test_backup_without_auth_methods_keeps_the_existing_ones():
    state, other = with_logins(), used()
    restore(state, archive_of(other), "admin")
    assert ({"ci"}, {"r1"}) == (set(state.acl.logins.methods), set(state.acl.logins.rules))
    copy = State()
    copy.load(state.dump())
    assert copy.dump() == state.dump()
    do(other, AuthMethodPut(replace(METHOD, name="pods")))
    restore(state, archive_of(other), "admin")
    assert ({"pods"}, {}) == (set(state.acl.logins.methods), state.acl.logins.rules)


def test_backup_with_auth_methods_requires_its_feature_level():
    state = State()
    do(state, LevelRaise(TOKENS))
    with pytest.raises(ValueError, match="needs feature level 5"):
        state.check_archive([archive_of(with_logins())])


def test_applying_to_a_fork_leaves_the_original_tables_unchanged():
    state = with_logins()
    before = state.dump()
    for command in (
        AuthMethodPut(replace(METHOD, name="pods")),
        BindingRuleDelete("r1"),
        BindingRulePut(replace(RULE, id="r2"), is_new=True),
        TokenPut(replace(APP, accessor="b", secret="b"), is_new=True),
        AuthMethodDelete("ci"),
    ):
        fork = state.acl.fork()
        fork.apply(Changes(state.index + 1), command)
        assert state.index + 1 == fork.changed
        assert before == state.dump(), command
    assert True is do(state, AuthMethodDelete("ci"))
    assert state.acl.find("secret of job") is None
