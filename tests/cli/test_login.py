"""`raftreg login`, `logout` and their setup commands, against a node with ACLs enabled."""

import json
from collections.abc import Iterator
from pathlib import Path

import jwt
import pytest
from click.testing import CliRunner, Result

from raftreg.cli.root import raftreg
from tests.cli.test_acl_objects import Manager, managed_node
from tests.jwts import Issuer

ISSUER, NEXT = Issuer(), Issuer()


def key_set(*issuers: Issuer) -> str:
    """Return an issuer's JWKS, including a key that is not for signatures."""
    keys = [jwt.algorithms.ECAlgorithm.to_jwk(one.key.public_key(), as_dict=True) for one in issuers]
    return json.dumps({"keys": [*({"kid": "1", **key} for key in keys), {"kty": "EC", "use": "enc"}]})


@pytest.fixture(scope="module")
def acl(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Manager]:
    """A node with ACLs and an auth method whose keys come from the issuer's JWKS."""
    folder = tmp_path_factory.mktemp("logins")
    with managed_node(folder) as manager:
        config = {name: value for name, value in ISSUER.config.items() if name != "JWTValidationPubKeys"}
        (folder / "keys.json").write_text(key_set(ISSUER))
        method = ("--type", "jwt", "--config", json.dumps(config), "--key-set", f"@{folder}/keys.json")
        created = manager.output(
            "auth-method", "create", "--name", "ci", *method, "--token-name-format", "a job"
        )
        assert "TokenNameFormat: a job\n" in created
        rule = ("--method", "ci", "--bind-type", "service", "--bind-name", "${value.project}")
        manager.output("binding-rule", "create", *rule)
        yield manager


def run(manager: Manager, *words: str, token: str = "") -> Result:
    """One command with another token than that of the manager, by default with none."""
    environ = {"RAFTREG_HTTP_ADDR": manager.environ["RAFTREG_HTTP_ADDR"], "RAFTREG_HTTP_TOKEN_FILE": token}
    return CliRunner(env=environ).invoke(raftreg, words, prog_name="raftreg")


def test_a_job_logs_in_and_out(acl: Manager, tmp_path: Path) -> None:
    """The file for its token need not exist before, and nobody else can read it."""
    (tmp_path / "jwt").write_text(ISSUER.token() + "\n")
    sink = tmp_path / "token"
    words = ("login", "--method", "ci", "--bearer-token-file", f"{tmp_path}/jwt")
    logged_in = run(acl, *words, "--token-sink-file", str(sink), "--meta", "job=7", token=str(sink))
    assert (0, "") == (logged_in.exit_code, logged_in.output)
    assert (0o600, [sink.name, "jwt"]) == (
        sink.stat().st_mode & 0o777,
        sorted((file.name for file in tmp_path.iterdir()), reverse=True),
    )
    assert 0 == run(acl, "services", "register", "web", token=str(sink)).exit_code
    assert (0, "") == ((out := run(acl, "logout", token=str(sink))).exit_code, out.output)
    assert "the token is unknown or has expired" in run(acl, "logout", token=str(sink)).stderr
    assert "SecretID" in json.loads(run(acl, *words, "--json").stdout)
    stored = json.loads(run(acl, *words, "--json", "--token-sink-file", str(sink)).stdout)
    assert ("ci", False) == (stored["AuthMethod"], "SecretID" in stored)
    printed = run(acl, *words).stdout.strip()
    assert (
        "a job"
        == Manager(acl.environ["RAFTREG_HTTP_ADDR"], printed).json("token", "read", "--self")["Description"]
    )


def test_login_errors_give_the_reason_without_the_jwt(acl: Manager, tmp_path: Path) -> None:
    proof = tmp_path / "jwt"
    for claims, method, text in (
        (
            {"exp": 1, "iat": None},
            "ci",
            "login rejected: error validating claims: validation failed, token is expired",
        ),
        ({}, "none", 'no such auth method "none"'),
    ):
        proof.write_text(ISSUER.token(**claims))
        told = run(acl, "login", "--method", method, "--bearer-token-file", str(proof))
        assert (1, True, False) == (told.exit_code, text in told.stderr, "eyJ" in told.stderr), told.stderr
        assert "RAFTREG_HTTP_TOKEN" not in told.stderr
    refused = acl.run("token", "list")
    assert 0 == refused.exit_code
    own = CliRunner(env=acl.environ).invoke(raftreg, ["logout"], prog_name="raftreg")
    assert "The token was not issued by a login" in own.stderr


def test_updating_issuer_keys_preserves_the_auth_method(acl: Manager, tmp_path: Path) -> None:
    proof = tmp_path / "jwt"
    proof.write_text(NEXT.token())
    words = ("login", "--method", "ci", "--bearer-token-file", str(proof))
    assert "no known key" in run(acl, *words).stderr
    before = acl.json("auth-method", "read", "--name", "ci")["Config"]
    acl.output("auth-method", "update", "--name", "ci", "--key-set", "-", given=key_set(ISSUER, NEXT))
    assert 0 == run(acl, *words).exit_code
    after = acl.json("auth-method", "read", "--name", "ci")["Config"]
    assert before | {"JWTValidationPubKeys": [ISSUER.public, NEXT.public]} == after
    told = acl.failure("auth-method", "update", "--name", "ci", "--key-set", '{"keys": []}', code=2)
    assert "a JWKS document with public keys for signatures is expected" in told


def test_binding_rule_lifecycle(acl: Manager) -> None:
    bound = (
        "--bind-type",
        "templated-policy",
        "--bind-name",
        "builtin/service",
        "--bind-vars",
        "name:${value.ref}",
    )
    rule = acl.json("binding-rule", "create", "--method", "ci", *bound, "--selector", "value.ref != main")
    begin = ("--id", rule["ID"][:13])
    text = acl.output("binding-rule", "update", *begin, "--description", "branches")
    assert "BindVars:\n   Name: ${value.ref}\n" in text
    assert "Selector:     value.ref != main\n" in text
    assert 'Binding rule "ID" deleted successfully\n' == acl.output("binding-rule", "delete", *begin)
    acl.output("auth-method", "create", "--name", "pods", "--type", "jwt", "--key-set", key_set(ISSUER))
    assert 'Auth method "pods" deleted successfully\n' == acl.output(
        "auth-method", "delete", "--name", "pods"
    )
