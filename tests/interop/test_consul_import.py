"""`raftreg consul import` from a real Consul."""

import json

import pytest

from raftreg.cli.common.transport import CommandFailed
from raftreg.cli.consul.sides import Consul, Raftreg
from raftreg.cli.kv.changes import BatchWriter
from raftreg.model.acl import ANONYMOUS, MANAGEMENT
from raftreg.model.keys import LOCK_FLAG
from tests.certificates import Authority
from tests.cli.test_cli import Runner
from tests.dev_node import DevNode
from tests.e2e.cluster import free_ports, wait_until
from tests.interop.installed import needs
from tests.interop.real_consul import ACL, Api, both_clusters, consul_agent
from tests.jwts import Issuer

pytestmark = needs("consul")
READ = 'key_prefix "" { policy = "read" }'


@pytest.fixture
def clusters(tmp_path):
    with both_clusters(tmp_path) as running:
        yield running


def findings(result):
    assert result.exit_code in (0, 3), result.output
    return {line.partition(": ")[0] for line in result.stdout.splitlines()[:-1]}


def subject(token):
    return f"token {token['AccessorID']} ({token['Description']})"


def populate(consul):
    """Create one record of each kind, and return the token."""
    consul.put("acl/role", {"Name": "team", "ServiceIdentities": [{"ServiceName": "web"}]})
    token = consul.create_token("app", READ, Roles=[{"Name": "team"}], ExpirationTTL="1h")
    consul.put(f"acl/token/{ANONYMOUS}", {"Roles": [{"Name": "team"}]})
    consul.put("kv/a%20b?flags=7", bytes(range(256)))
    consul.put("kv/folder/")
    consul.put("kv/large", b"x" * 512 * 1024)
    consul.put("query", {"Name": "find", "Token": token["SecretID"], "Service": {"Service": "db"}}, "POST")
    check = {"Name": "up", "ServiceID": "db", "Status": "passing", "Definition": {"Interval": "10s"}}
    service = {"Service": "db", "Port": 5432, "Meta": {"empty": ""}}
    consul.put(
        "catalog/register", {"Node": "external", "Address": "127.0.0.9", "Service": service, "Check": check}
    )
    return token


def test_import_copies_each_kind_once(clusters):
    token = populate(clusters.consul)
    dry_run = clusters.run("import", "--dry-run")
    assert f"create {subject(token)}" in findings(dry_run)
    assert token["SecretID"] not in dry_run.output
    # A policy, a role, three tokens, three keys, a query and an instance.
    assert dry_run.stdout.endswith("dry run: 10 create\n")
    for counts in ("10 create\n", "10 same\n"):
        result = clusters.run("import")
        assert (0, counts, "") == (result.exit_code, result.stdout, result.stderr)
    application = Api(clusters.raftreg.port, token["SecretID"])
    own = application.get("acl/token/self")
    assert token["AccessorID"] == own["AccessorID"]
    assert "ExpirationTime" in own
    assert bytes(range(256)) == application.send("GET", "kv/a%20b?raw").body
    assert 403 == application.send("PUT", "kv/large").status
    assert ["db"] == Api(clusters.raftreg.port, "").ids("db?passing")


def test_import_resumes_after_each_write_and_never_writes_to_consul(clusters, monkeypatch):
    populate(clusters.consul)

    def then_fail(write):
        def interrupted(*arguments):
            write(*arguments)
            raise CommandFailed("the response was lost")

        return interrupted

    monkeypatch.setattr(Raftreg, "write", then_fail(Raftreg.write))
    monkeypatch.setattr(BatchWriter, "write", then_fail(BatchWriter.write))
    monkeypatch.setattr(Consul, "write", lambda *_: pytest.fail("a write to Consul"))
    # Seven records, and two batches of keys.
    assert [1] * 9 == [clusters.run("import").exit_code for _ in range(9)]
    assert "10 same\n" == clusters.run("import").stdout


def test_no_token_gains_a_permission(clusters):
    consul, raftreg = clusters.consul, clusters.raftreg
    clusters.run("import")
    extra = raftreg.create_token("app", READ.replace("read", "write"))
    direct = consul.create_token("app", READ)
    consul.put("acl/role", {"Name": "team", "Policies": [{"Name": "app"}]})
    indirect = consul.put("acl/token", {"Roles": [{"Name": "team"}]})
    oversized = consul.create_token("large", 'key "a" { policy = "deny" }\n' * 1000)
    legacy = Api(consul.port, consul.put("acl/create", {"Rules": 'key "" { policy = "read" }'})["ID"])
    wait_until("the legacy token has an accessor", lambda: legacy.get("acl/token/self")["AccessorID"] or None)
    skipped = [direct, indirect, oversized, legacy.get("acl/token/self")]
    consul.put("query", {"Name": "find", "Token": direct["SecretID"], "Service": {"Service": "db"}}, "POST")
    expected = {
        "differs policy app",
        "skip policy large",
        "skip role team",
        "skip query find",
        f"extra {subject(extra)}",
    }
    expected |= {f"skip {subject(token)}" for token in skipped}
    assert expected == findings(clusters.run("import", "--dry-run"))
    assert expected == findings(clusters.run("import"))
    for token in skipped:
        assert 403 == Api(raftreg.port, token["SecretID"]).send("GET", "acl/token/self").status


def test_import_reports_what_it_leaves_out_or_what_changes(clusters):
    consul, raftreg = clusters.consul, clusters.raftreg
    session = consul.put("session/create")["ID"]
    for path in (f"held?acquire={session}", f"lock?flags={LOCK_FLAG}", "both", "json/bad"):
        consul.put(f"kv/{path}", b"private")
    raftreg.put("kv/both", b"newer")
    raftreg.put("kv/only")
    token_file = str(clusters.folder / "raftreg.token")
    Runner(raftreg.address).output(
        "kv", "rule", "set", "json/", "--format", "json", "--token-file", token_file
    )
    consul.put("acl/policy", {"Name": "host", "Rules": 'session "h1" { policy = "write" }'})
    consul.put("query", {"Name": "bound", "Session": session, "Service": {"Service": "db"}}, "POST")
    consul.put("query", {"Name": "near", "Service": {"Service": "db", "Near": "_agent"}}, "POST")
    consul.put("config", {"Kind": "service-defaults", "Name": "web"})
    consul.put("connect/intentions", {"SourceName": "a", "DestinationName": "b", "Action": "deny"}, "POST")
    consul.put("agent/service/register", {"Name": "web", "Port": 1})
    proxy = {"Name": "proxy", "Port": 1, "Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "web"}}
    consul.put("agent/service/register", proxy)
    consul.put("agent/service/register", {"Name": "local", "Check": {"TTL": "1h"}})
    consul.put("agent/check/pass/service:local?note=localhost:80")
    consul.put("agent/check/register", {"Name": "disk", "TTL": "1h"})
    pod = {"Service": "pod", "Meta": {"external-source": "kubernetes"}}
    consul.put("catalog/register", {"Node": "k8s", "Address": "127.0.0.9", "Service": pod})
    result = clusters.run("import")
    assert {
        "skip key held", "skip key lock", "skip key json/bad", "differs key both", "extra key only",
        "check policy host", "skip query bound", "check query near", "skip service-defaults web",
        "skip intention a => b", "check instance web on n1", "check instance local on n1",
        "skip instance proxy on n1", "skip instance pod on k8s", "check node check disk on n1",
    } == findings(result)  # fmt: skip
    assert 3 == result.exit_code
    assert "private" not in result.output
    assert ["both", "only"] == raftreg.get("kv/?keys")
    assert b"newer" == raftreg.send("GET", "kv/both?raw").body


def test_a_key_that_is_created_meanwhile_stays(clusters, monkeypatch):
    clusters.consul.put("kv/a", b"old")
    clusters.consul.put("kv/b", b"old")
    write = BatchWriter.write

    def overtaken(writer, batch):
        clusters.raftreg.put("kv/a", b"new")
        return write(writer, batch)

    monkeypatch.setattr(BatchWriter, "write", overtaken)
    assert {"skip key a"} == findings(clusters.run("import"))
    assert [b"new", b"old"] == [clusters.raftreg.send("GET", f"kv/{key}?raw").body for key in "ab"]


def test_fields_of_a_newer_consul_are_reported(clusters, monkeypatch):
    token = populate(clusters.consul)

    def extend(record):
        is_extended = (
            record.get("SecretID") == token["SecretID"] or record.get("Key") == "large" or "Weights" in record
        )
        return record | {"Novel": True} if is_extended else record

    monkeypatch.setattr(Consul, "parse", lambda _, response: json.loads(response.body, object_hook=extend))
    reported = {
        line.partition(": ")[0] for line in clusters.run("import").stdout.splitlines() if "Novel" in line
    }
    assert {f"skip {subject(token)}", "check key large", "check instance db on external"} == reported


def test_a_legacy_token_without_an_accessor_is_skipped(clusters, monkeypatch):
    read = Consul.read

    def with_legacy_token(side, path, **options):
        result = read(side, path, **options)
        return [*result, {"AccessorID": "", "Description": "old"}] if path == "acl/tokens" else result

    monkeypatch.setattr(Consul, "read", with_legacy_token)
    assert {"skip token - (old)"} == findings(clusters.run("import"))


def test_both_commands_reject_unsafe_setups(clusters, tmp_path):
    clusters.consul.put("kv/a")
    weak = tmp_path / "weak"
    weak.write_text(clusters.consul.create_token("weak", 'agent_prefix "" { policy = "read" }')["SecretID"])
    closed = f"127.0.0.1:{free_ports(1)[0]}"
    with DevNode() as unprotected, DevNode(dc="other") as elsewhere:
        for option, value, code, message in (
            ("--consul-addr", closed, 1, "cannot reach Consul"),
            ("--http-addr", closed, 1, "raftreg is unavailable"),
            ("--consul-addr", unprotected.address, 1, "is not Consul"),
            ("--http-addr", clusters.consul.address, 1, "is not a registry node"),
            ("--consul-token-file", str(weak), 1, "Consul is not a management token"),
            ("--token-file", str(weak), 1, "raftreg is not a management token"),
            ("--http-addr", elsewhere.address, 1, "datacenter"),
            ("--http-addr", unprotected.address, 1, "less strict"),
            ("--consul-addr", f"ftp://{closed}", 2, "only http"),
            ("--consul-client-key", str(weak), 2, "together"),
            ("--consul-ca-file", str(weak), 2, "https://"),
        ):
            for command in ("import", "sync"):
                result = clusters.run(command, option, value)
                assert (code, "") == (result.exit_code, result.stdout)
                (line,) = result.stderr.splitlines()
                assert message in line
        assert 404 == Api(unprotected.port, "").send("GET", "kv/a").status


def test_import_warns_without_the_host_scope(clusters):
    with DevNode(acl="deny", **{"acl-management-token-file": str(clusters.folder / "raftreg.token")}) as node:
        wait_until("the node is ready", lambda: Api(node.port, clusters.raftreg.secret).has_agent("dev"))
        result = clusters.run("import", "--http-addr", node.address)
    assert 0 == result.exit_code
    assert 'agent-scope = "host"' in result.stderr


def assert_skipped(clusters, tokens):
    """Assert that the import skips exactly these tokens."""
    for options in (["--dry-run"], []):
        skipped = {
            line for line in findings(clusters.run("import", *options)) if line.startswith("skip token")
        }
        assert {f"skip {subject(token)}" for token in tokens} == skipped
    for token in tokens:
        assert 403 == Api(clusters.raftreg.port, token["SecretID"]).send("GET", "acl/token/self").status


def test_no_token_gains_the_list_permission(tmp_path):
    with both_clusters(tmp_path, acl=ACL | {"enable_key_list_policy": True}) as clusters:
        consul = clusters.consul
        consul.put("kv/a")
        reader = consul.create_token("reader", READ)
        consul.create_token("exact", 'key "a" { policy = "read" }')
        assert 403 == Api(consul.port, reader["SecretID"]).send("GET", "kv/?keys").status
        assert_skipped(clusters, [reader])
        corrected = {"Name": "reader", "Rules": READ.replace("read", "list")}
        consul.put(f"acl/policy/{reader['Policies'][0]['ID']}", corrected)
        assert 0 == clusters.run("import").exit_code
        assert ["a"] == Api(clusters.raftreg.port, reader["SecretID"]).get("kv/?keys")


def test_no_token_gains_a_rule_that_consul_ignores(clusters):
    consul = clusters.consul
    consul.put("agent/service/register", {"Name": "Web"})
    consul.create_token("same-case", 'service "Web" { policy = "write" } mesh = "read"')
    tokens = [consul.put("acl/token", {"ServiceIdentities": [{"ServiceName": "web"}]})]
    for name, rules, path, body in (
        ("mesh", 'mesh = "write"', "config", {"Kind": "proxy-defaults", "Name": "global"}),
        ("level", 'acl = "Write"', "acl/token", {}),
        ("name", 'service_prefix "w" { policy = "write" }', "agent/service/deregister/Web", None),
    ):
        token = consul.create_token(name, rules)
        assert 403 == Api(consul.port, token["SecretID"]).send("PUT", path, body).status
        tokens.append(token)
    assert_skipped(clusters, tokens)


def test_a_mesh_rule_is_imported_from_a_consul_that_knows_it(clusters, monkeypatch):
    clusters.consul.create_token("mesh", 'mesh = "write"')

    def upgrade(record):
        return record | {"Rules": 'mesh = "write"'} if record.get("ID") == MANAGEMENT else record

    monkeypatch.setattr(Consul, "parse", lambda _, response: json.loads(response.body, object_hook=upgrade))
    assert set() == findings(clusters.run("import"))


def test_data_waits_for_the_anonymous_rules_under_default_allow(tmp_path):
    settings = {"acl-management-token-file": str(tmp_path / "raftreg.token")}
    with (
        both_clusters(tmp_path, acl=ACL | {"default_policy": "allow"}) as clusters,
        DevNode(acl="allow", **settings) as node,
    ):
        consul = clusters.consul
        raftreg = Api(node.port, clusters.raftreg.secret)
        wait_until("the node is ready", lambda: raftreg.has_agent("dev"))
        consul.put("kv/secret")
        consul.put("acl/policy", {"Name": "public", "Rules": 'key "secret" { policy = "deny" }'})
        consul.put(f"acl/token/{ANONYMOUS}", {"Policies": [{"Name": "public"}]})
        differing = raftreg.put("acl/policy", {"Name": "public", "Rules": READ})
        assert 3 == clusters.run("import", "--http-addr", node.address).exit_code
        assert 404 == raftreg.send("GET", "kv/secret").status
        raftreg.put(f"acl/policy/{differing['ID']}", method="DELETE")
        assert 0 == clusters.run("import", "--http-addr", node.address).exit_code
        assert 200 == raftreg.send("GET", "kv/secret").status
        assert 403 == Api(node.port, "").send("GET", "kv/secret").status


def client_agent(clusters, *, has_acls=True):
    """Start an agent that has none of the servers' other ACL settings."""
    server = clusters.consul.get("agent/self")["Member"]["Port"]
    return consul_agent(
        clusters.folder,
        "host",
        data_dir=str(clusters.folder / "data"),
        start_join=[f"127.0.0.1:{server}"],
        acl={"enabled": has_acls, "tokens": {"default": clusters.consul.secret}},
    )


def test_import_through_a_client_agent(clusters, tmp_path):
    populate(clusters.consul)
    settings = {"acl-management-token-file": str(tmp_path / "raftreg.token")}
    with client_agent(clusters) as agent, DevNode(acl="allow", **settings) as lenient:
        assert "10 create\n" == clusters.run("import", "--consul-addr", agent.address).output
        wait_until("the node is ready", lambda: Api(lenient.port, clusters.raftreg.secret).has_agent("dev"))
        result = clusters.run("import", "--consul-addr", agent.address, "--http-addr", lenient.address)
    assert 1 == result.exit_code
    assert "Name a server" in result.stderr


def test_a_client_agent_does_not_hide_the_key_list_policy(tmp_path):
    with (
        both_clusters(tmp_path, acl=ACL | {"enable_key_list_policy": True}) as clusters,
        client_agent(clusters) as agent,
    ):
        reader = clusters.consul.create_token("reader", READ)
        result = clusters.run("import", "--consul-addr", agent.address)
    assert {"skip policy reader", f"skip {subject(reader)}"} == findings(result)


def test_a_client_agent_does_not_hide_the_acls(clusters):
    with client_agent(clusters, has_acls=False) as agent:
        for command in ("import", "sync"):
            result = clusters.run(command, "--consul-addr", agent.address, "--dry-run")
            assert 1 == result.exit_code
            assert "servers have ACLs" in result.stderr


def test_import_through_a_client_agent_of_a_cluster_without_acls(tmp_path):
    with (
        both_clusters(tmp_path, acl={"enabled": False}) as clusters,
        client_agent(clusters, has_acls=False) as agent,
    ):
        clusters.consul.put("kv/a", b"1")
        clusters.run("import", "--consul-addr", agent.address)
        assert b"1" == clusters.raftreg.send("GET", "kv/a?raw").body


def log_in(consul):
    """Create the auth method `jobs`, and return a token from it."""
    issuer = Issuer()
    config = issuer.config | {"JWTSupportedAlgs": ["ES256"]}
    consul.put("acl/auth-method", {"Name": "jobs", "Type": "jwt", "Config": config})
    consul.put("acl/binding-rule", {"AuthMethod": "jobs", "BindType": "service", "BindName": "job"})
    return Api(consul.port, "").put(
        "acl/login", {"AuthMethod": "jobs", "BearerToken": issuer.token()}, "POST"
    )


def test_logins_other_secrets_and_scripts_are_reported(tmp_path):
    with both_clusters(tmp_path, enable_script_checks=True) as clusters:
        consul = clusters.consul
        login = log_in(consul)
        # Only the legacy API accepts such a secret. An update then makes it an ordinary token.
        holder = Api(consul.port, consul.put("acl/create", {"ID": "chosen-secret"})["ID"])
        accessor = wait_until(
            "the token has an accessor", lambda: holder.get("acl/token/self")["AccessorID"] or None
        )
        chosen = consul.put(f"acl/token/{accessor}", {"ServiceIdentities": [{"ServiceName": "web"}]})
        consul.put("agent/service/register", {"Name": "web", "Check": {"Args": ["true"], "Interval": "1h"}})
        assert_skipped(clusters, [login, chosen])
        output = clusters.run("import").output
    assert f"skip {subject(login)}: it came from a login" in output
    assert f"skip {subject(chosen)}: its secret is not a UUID" in output
    assert "skip auth-method jobs: " in output
    assert "check instance web on n1: raftreg cannot run a script" in output
    assert holder.secret not in output


def test_import_over_mutual_tls(tmp_path):
    authority = Authority(tmp_path)
    certificate, key = map(str, authority.issue("localhost", "127.0.0.1"))
    (port,) = free_ports(1)
    tls = {
        "ca_file": str(authority.files.certificate),
        "cert_file": certificate,
        "key_file": key,
        "verify_incoming_https": True,
    }
    with both_clusters(tmp_path, ports={"https": port}, **tls) as clusters:
        options = ("--consul-addr", f"https://127.0.0.1:{port}", "--consul-ca-file", tls["ca_file"])
        assert 1 == clusters.run("import", *options).exit_code
        assert (
            0
            == clusters.run(
                "import", *options, "--consul-client-cert", certificate, "--consul-client-key", key
            ).exit_code
        )
