"""`raftreg acl` and `login` do what the `consul` command does, with objects that either of them wrote."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftreg.cli.root import raftreg
from tests.cli.test_acl_objects import RULES, Manager, managed_node
from tests.interop.installed import CONSUL, needs
from tests.jwts import Issuer

pytestmark = needs("consul")
ISSUER = Issuer()
LINKS = (
    "-policy-name=one",
    "-service-identity=web:dc1,dc2",
    "-service-identity=api",
    "-node-identity=n9:dc1",
)


def consul(manager: Manager, *words: str) -> str:
    """Run `consul acl`, and return what it prints."""
    done = run_consul(manager.environ, "acl", *words)
    assert 0 == done.returncode, done.stdout + done.stderr
    return done.stdout


def run_consul(environ: dict[str, str], *words: str) -> subprocess.CompletedProcess[str]:
    """Run `consul` with the variables that `raftreg` would have."""
    named = {name.replace("RAFTREG", "CONSUL"): value for name, value in environ.items()}
    whole = named | {"PATH": os.environ["PATH"]}
    return subprocess.run([str(CONSUL), *words], env=whole, capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def acl(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Manager]:
    """A node with ACLs enabled and objects created by both CLIs."""
    folder = tmp_path_factory.mktemp("acl")
    with managed_node(folder) as manager:
        consul(manager, "policy", "create", "-name=one", f"-rules={RULES}", "-description=first")
        manager.output("policy", "create", "--name", "two", "--rules", RULES, "--valid-datacenter", "dc1")
        consul(manager, "role", "create", "-name=ops", *LINKS)
        manager.output("role", "create", "--name", "dev", "--policy-name", "two", "--policy-name", "one")
        consul(manager, "token", "create", "-accessor=11111111-0000-4000-8000-000000000000", *LINKS)
        consul(
            manager, "token", "update", "-id=1111", "-role-name=dev", "-merge-policies", "-description=new"
        )
        (folder / "ci.json").write_text(json.dumps(ISSUER.config))
        config = f"-config=@{folder}/ci.json"
        consul(manager, "auth-method", "create", "-name=ci", "-type=jwt", config, "-max-token-ttl=5m")
        manager.output(
            "auth-method", "create", "--name", "pods", "--type", "jwt", config.replace("-", "--", 1)
        )
        consul(
            manager,
            "binding-rule",
            "create",
            "-method=ci",
            "-bind-type=service",
            "-bind-name=${value.project}",
        )
        yield manager


@pytest.mark.parametrize(
    "typed",
    [
        *("policy read -name=one", "policy read -name=two -meta", "policy list", "policy list -meta"),
        *("role read -name=ops", "role read -name=dev -meta", "role list", "role list -meta"),
        *("token read -id=1111", "token read -self -meta", "token list", "token list -meta"),
        *("auth-method read -name=ci", "auth-method read -name=pods -meta", "auth-method list -meta"),
        *("binding-rule list", "binding-rule list -method=ci -meta"),
    ],
)
def test_text_output_matches_consul(acl: Manager, typed: str) -> None:
    words = typed.split()
    options = (word.replace("-", "--", 1) if word[0] == "-" else word for word in words)
    ours = acl.run(*options, "--format=pretty").stdout
    # It also prints a field of tokens that raftreg never has.
    theirs = [line for line in consul(acl, *words).splitlines() if line and "Legacy" not in line]
    assert theirs == [line for line in ours.splitlines() if line]


def test_json_output_matches_consul(acl: Manager) -> None:
    theirs = json.loads(consul(acl, "token", "read", "-self", "-format=json"))
    assert theirs == acl.json("token", "read", "--self")


def test_login_and_logout_interoperate_with_consul(acl: Manager, tmp_path: Path) -> None:
    proof, sink = tmp_path / "jwt", tmp_path / "token"
    proof.write_text(ISSUER.token())
    address = {"RAFTREG_HTTP_ADDR": acl.environ["RAFTREG_HTTP_ADDR"]}
    words = ("login", "-method=ci", f"-bearer-token-file={proof}", f"-token-sink-file={sink}", "-meta=job=7")
    kinds = []
    for login, logout in ((run_consul, run_raftreg), (run_raftreg, run_consul)):
        assert (0, "") == ((done := login(address, *words)).returncode, done.stdout + done.stderr)
        with_token = address | {"RAFTREG_HTTP_TOKEN": sink.read_text()}
        token = Manager(address["RAFTREG_HTTP_ADDR"], sink.read_text()).json("token", "read", "--self")
        kinds.append((token["Description"], token["ServiceIdentities"], oct(sink.stat().st_mode)))
        assert [0, 1] == [logout(with_token, "logout").returncode for _ in range(2)]
    assert [('token created via login: {"job":"7"}', [{"ServiceName": "web"}], "0o100600")] * 2 == kinds


def run_raftreg(environ: dict[str, str], *words: str) -> subprocess.CompletedProcess[str]:
    """Run `raftreg` in this process."""
    result = CliRunner(env=environ).invoke(raftreg, words, prog_name="raftreg")
    return subprocess.CompletedProcess(words, result.exit_code, result.stdout, result.stderr)
