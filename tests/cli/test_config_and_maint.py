"""Configuration entries, the translation of Consul agent files, and maintenance mode."""

import json
import tomllib

import pytest

RESOLVER = b"""
Kind = "service-resolver"
Name = "web"
Subsets "v1" { Filter = "Service.Meta.version == 1" }
Subsets "v2" { Filter = "Service.Meta.version == 2" }
"""
AGENT = """
node_name = "n1"
data_dir = "/var/lib/consul"
server = true
encrypt = "s3cr3t"
advertise_addr = "{{ GetPrivateIP }}"
log_level = "WARN"
client_addr = "127.0.0.2"
ports { http = 9500 dns = -1 }
acl { enabled = true default_policy = "deny" tokens { agent = "s3cr3t" } }
dns_config { service_ttl { "*" = "5s" } }
"""


def test_a_configuration_entry_is_written_read_listed_and_deleted(cli):
    """The output of read can be written again, and --cas protects the entry."""
    which = ("--kind", "service-resolver", "--name", "web")
    assert "wrote service-resolver/web\n" == cli.output("config", "write", "-", given=RESOLVER)
    text = cli.output("config", "read", *which)
    assert {"v1", "v2"} == json.loads(text)["Subsets"].keys()
    cli.output("config", "write", "-", given=text.encode())
    assert "is not at index 1" in cli.run("config", "write", "-", "--cas", "1", given=RESOLVER).stderr
    assert "is not at index 1" in cli.failure("config", "delete", *which, "--cas", "1")
    assert ["service-resolver", "web"] == cli.output("config", "list").splitlines()[1].split()[:2]
    assert "deleted service-resolver/web\n" == cli.output("config", "delete", *which)
    assert "no such configuration entry" in cli.failure("config", "read", *which)
    assert [] == json.loads(cli.output("config", "list", "--json"))


def test_errors_in_an_entry_name_the_file_and_the_field(cli, tmp_path):
    """Without Go's type names."""
    file = tmp_path / "entry.hcl"
    file.write_text('Kind = "service-defaults" Name = "a" Protocl = "http"')
    assert f'{file} was not written: invalid config key "Protocl"' == cli.failure(
        "config", "write", str(file)
    )
    file.write_text('Kind = "service-splitter" Name = "a" Splits { Weight = { a = 1, b = 2 } }')
    error = cli.failure("config", "write", str(file))
    assert "Splits[0].Weight" in error
    assert "float" not in error
    assert "interface" not in error


def test_a_consul_agent_file_is_translated_to_valid_settings(cli, tmp_path):
    """Secrets are not printed."""
    (tmp_path / "consul.hcl").write_text(AGENT)
    result = cli.run("config", "check", str(tmp_path / "consul.hcl"))
    assert 2 == result.exit_code
    assert {
        "node": "n1",
        "data-dir": "/var/lib/consul",
        "log-level": "warning",
        "http": "127.0.0.2:9500",
        "dns": "off",
        "acl": "deny",
        "dns-service-ttl": "*=5s",
    } == tomllib.loads(result.stdout)
    for key in ("server", "encrypt", "advertise_addr", "acl.tokens.agent"):
        assert f"# no equivalent for {key}: " in result.stdout
    assert "s3cr3t" not in result.output
    (tmp_path / "raftreg.toml").write_text(result.stdout)
    assert 0 == cli.run("config", "check", str(tmp_path / "raftreg.toml")).exit_code


def test_maintenance_takes_an_instance_out_and_shows_the_reason(cli):
    """For one instance, and for the whole node."""
    cli.output("services", "register", "web")
    for target, service_id in ((("--service", "web"), "web"), ((), "")):
        cli.output("maint", "--enable", *target, "--reason", "new disk")
        assert [{"Node": "n1", "ServiceID": service_id, "Reason": "new disk"}] == json.loads(
            cli.output("maint", "--json")
        )
        assert "reason: new disk" in cli.output("explain", "web")
        assert "new disk" in cli.output("checks")
        assert "no passing instance" in cli.failure("services", "find", "web", "--passing")
        cli.output("maint", "--disable", *target)
        cli.output("services", "find", "web", "--passing")
    assert 'no such instance "nothing"' in cli.failure("maint", "--enable", "--service", "nothing")
    assert 2 == cli.run("maint", "--reason", "forgot --enable").exit_code


def test_maintenance_of_a_host_leaves_other_hosts_alone(cli):
    for address in ("10.7.0.1", "10.7.0.2"):
        cli.output("services", "register", "fleet", "--id", address, "--address", address, "--port", "80")
    assert "drained 1 instance on 1 host" in cli.output("maint", "--enable", "--host", "10.7.0.1")
    assert ["10.7.0.1"] == [row["Host"] for row in json.loads(cli.output("maint", "--host", "--json"))]
    assert "of host 10.7.0.1" in cli.run("explain", "fleet").stdout
    counts = {row["Name"]: row for row in json.loads(cli.output("services", "--json"))}
    assert 1 == counts["fleet"]["Passing"]
    cli.output("maint", "--disable", "--host", "10.7.0.1")
    assert [] == json.loads(cli.output("maint", "--host", "--json"))


def test_maintenance_says_what_it_applies_to(cli):
    assert "no instances at 10.7.0.9" in cli.output("maint", "--disable", "--host", "10.7.0.9")
    assert "for host 127.0.0.1" in cli.output("maint", "--host", "--disable")
    assert "without a port" in cli.failure("maint", "--enable", "--host", "10.7.0.1:80")
    assert 'no such node "other"' in cli.failure("maint", "--enable", "--node", "other")
    (member,) = json.loads(cli.output("members", "--json"))
    assert f"for node {member['Name']}" in cli.output("maint", "--disable", "--node", member["Name"])
    assert 2 == cli.run("maint", "--enable", "--host", "--service", "web").exit_code


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0"])
def test_advice_for_connect_and_script_checks_can_be_followed(cli, tmp_path, host):
    file = tmp_path / "consul.hcl"
    file.write_text(f'client_addr = "{host}" enable_script_checks = true connect {{ enabled = true }}')
    translated = cli.run("config", "check", str(file)).stdout
    assert "raftreg mesh enable" in translated
    assert (host == "127.0.0.1") == ("enable-script-checks" in tomllib.loads(translated))
