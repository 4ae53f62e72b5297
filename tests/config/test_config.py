"""Settings: sources, precedence and error messages."""

import base64
from collections.abc import Mapping
from pathlib import Path

import pytest

from raftreg.config import Config, load
from raftreg.config.settings import SETTINGS, Setting, parse_host, parse_hosts
from raftreg.errors import ConfigError, StartRefused
from raftreg.formats.addresses import Address, parse_address, parse_name, parse_peers

PEERS = "n1=127.0.0.1:8300,n2=127.0.0.1:8301,n3=127.0.0.1:8302"
KEY = base64.b64encode(bytes(range(32))).decode()


def agent(environ: Mapping[str, str] | None = None, file: Path | None = None, **flags: str | None) -> Config:
    """Load an agent's configuration with the flags that it needs, and these."""
    needed = {"node": "n1", "data_dir": "/tmp/n1", "peers": PEERS}
    merged = {name.replace("_", "-"): text for name, text in (needed | flags).items()}
    return load(merged, environ or {}, file)


def message(environ: Mapping[str, str] | None = None, file: Path | None = None, **flags: str | None) -> str:
    """The error message for an invalid configuration."""
    with pytest.raises(ConfigError) as caught:
        agent(environ, file, **flags)
    assert "\n" not in str(caught.value)
    return str(caught.value)


def write(path: Path, text: str) -> Path:
    """A file with this text."""
    path.write_text(text, encoding="utf-8")
    return path


class TestSources:
    """File, environment and flags."""

    def test_defaults_match_the_documentation(self) -> None:
        config = agent()
        assert Address("127.0.0.1", 8500) == config.http
        assert Address("127.0.0.1", 8300) == config.raft
        assert Address("127.0.0.1", 8600) == config.dns
        assert (10.0, 10.0) == (config.write_timeout_s, config.read_timeout_s)
        assert ("dc1", "info", "lan") == (config.dc, config.log_level, config.timing)
        assert () == config.warnings

    def test_flags_override_environment_which_overrides_the_file(self, tmp_path: Path) -> None:
        file = write(
            tmp_path / "c.toml",
            'dc = "from-file"\nhttp = "127.0.0.1:1"\nread-timeout = "1s"\nlog-json = true\n',
        )
        environ = {"RAFTREG_DC": "from-env", "RAFTREG_HTTP": "127.0.0.1:2"}
        config = agent(environ, file, dc="from-flag")
        assert "from-flag" == config.dc
        assert Address("127.0.0.1", 2) == config.http
        assert 1.0 == config.read_timeout_s
        assert config.log_json

    def test_the_environment_may_name_the_file(self, tmp_path: Path) -> None:
        file = write(tmp_path / "c.toml", "snapshot-entries = 7\n")
        assert 7 == agent({"RAFTREG_CONFIG": str(file)}).snapshot_entries

    def test_peers_may_be_a_table(self, tmp_path: Path) -> None:
        file = write(tmp_path / "c.toml", 'node = "b"\ndata-dir = "/x"\n[peers]\na = "h:1"\nb = "[::1]:2"\n')
        config = load({}, {}, file)
        assert {"a": Address("h", 1), "b": Address("::1", 2)} == config.peers
        assert "::1" == config.advertise

    def test_a_node_may_have_no_peers(self) -> None:
        config = agent(peers=None, join="h:1, [::1]:2", raft="127.0.0.5:8300")
        assert (Address("h", 1), Address("::1", 2)) == config.join
        assert ({}, "127.0.0.5", Address("127.0.0.5", 8300)) == (
            config.peers,
            config.advertise,
            config.raft_advertise,
        )
        assert () == agent(peers=None).join

    def test_peers_entry_is_the_advertised_raft_address(self) -> None:
        config = agent(peers="n1=10.0.0.1:1,n2=h:2,n3=h:3", advertise="192.0.2.1")
        assert ("192.0.2.1", Address("10.0.0.1", 1)) == (config.advertise, config.raft_advertise)

    def test_wiped_nodes_are_not_replaced_by_default(self) -> None:
        assert ("manual", "auto") == (agent().rejoin, agent(rejoin="auto").rejoin)
        assert ("manual", "auto") == (agent().admit, agent(admit="auto").admit)

    def test_dev_mode_needs_no_settings(self) -> None:
        config = load({}, {}, in_dev=True)
        assert config.data_dir is None
        assert ("dev", {}) == (config.node, config.peers)

    @pytest.mark.parametrize("setting", SETTINGS, ids=lambda setting: setting.name)
    def test_an_empty_value_is_an_error(self, setting: Setting) -> None:
        with pytest.raises(ConfigError, match=f"^{setting.variable}: the value is empty$"):
            load({}, {setting.variable: ""})


class TestMistakes:
    """Each mistake gives one line that says what to do."""

    def test_unknown_key_suggests_the_closest_one(self, tmp_path: Path) -> None:
        file = write(tmp_path / "c.toml", 'data_dir = "/x"\n')
        assert f'{file}: unknown key "data_dir": did you mean "data-dir"?' == message(file=file)

    def test_unknown_key_without_a_match_lists_all_keys(self, tmp_path: Path) -> None:
        file = write(tmp_path / "c.toml", "zzzzqq = 1\n")
        assert 'unknown key "zzzzqq"; known are node, data-dir,' in message(file=file)

    def test_a_misspelt_variable_is_warned_about(self) -> None:
        config = agent({"RAFTREG_DATADIR": "/x", "RAFTREG_SERVICE_HOST": "10.0.0.1"})
        assert (
            "the variable RAFTREG_DATADIR is not known and was ignored: did you mean RAFTREG_DATA_DIR?",
        ) == config.warnings

    @pytest.mark.parametrize("name", ["node", "data_dir"])
    def test_missing_settings_are_named_with_their_flag(self, name: str) -> None:
        key = name.replace("_", "-")
        said = message(**{name: None})
        assert said.startswith(f"{key} is missing: give --{key} ")
        assert f"RAFTREG_{name.upper()}" in said

    @pytest.mark.parametrize("text", ["10", "abc", "", "10 s"])
    def test_bad_durations_say_how_to_write_one(self, text: str) -> None:
        said = message(write_timeout=text)
        assert said.startswith("--write-timeout: ")
        assert not text or f'bad duration "{text}": write a number with a unit, such as 500ms' in said

    def test_durations_must_be_above_zero(self) -> None:
        assert '--read-timeout: bad duration "-1s": it must be above zero' == message(read_timeout="-1s")

    def test_own_name_missing_from_peers_is_rejected(self) -> None:
        assert (
            '--peers: this node, "n4", is not among n1, n2, n3: name every node, this one included'
            == message(node="n4")
        )

    def test_node_not_in_peers_joins_them_with_admit_auto(self) -> None:
        config = agent(peers="a=h:1,b=h:2,c=h:3", admit="auto")
        assert ({}, (Address("h", 1), Address("h", 2), Address("h", 3))) == (config.peers, config.join)
        assert () == agent(admit="auto").join

    def test_peers_and_join_are_mutually_exclusive(self) -> None:
        assert message(join="h:1").startswith("--join: --peers is given as well")

    @pytest.mark.parametrize("raft", ["0.0.0.0:8300", "[::]:8300"])
    def test_wildcard_raft_address_needs_an_advertised_address(self, raft: str) -> None:
        key = {"RAFTREG_CLUSTER_KEY": KEY}
        assert f"{raft} is not an address at which others can reach" in message(key, peers=None, raft=raft)
        config = agent(key, peers=None, raft=raft, advertise="10.0.0.1")
        assert Address("10.0.0.1", 8300) == config.raft_advertise

    def test_ephemeral_raft_port_is_rejected(self) -> None:
        assert "--raft: the others have to know the port" in message(peers=None, raft="127.0.0.1:0")

    @pytest.mark.parametrize("text", [" , ", "h", "h:0", "n1=h:1", "a..b:1"])
    def test_invalid_join_addresses_are_rejected(self, text: str) -> None:
        assert message(peers=None, join=text).startswith("--join: ")

    def test_duplicate_names_are_rejected_case_insensitively(self) -> None:
        assert '"N1" is there twice' in message(peers="n1=h:1,N1=h:2")

    def test_duplicate_addresses_are_rejected(self) -> None:
        assert "--peers: n1 and n2 have the same address h:1" == message(peers="n1=h:1,n2=h:1")

    def test_even_peer_count_gives_a_warning(self) -> None:
        (warning,) = agent(peers="n1=h:1,n2=h:2,n3=h:3,n4=h:4").warnings
        assert warning.startswith("peers names 4 nodes, an even number")

    def test_single_peer_gives_a_warning(self) -> None:
        (warning,) = agent(peers="n1=h:1").warnings
        assert warning.startswith("peers names this node alone")
        assert "run `raftreg init` once" in warning

    def test_non_loopback_http_gives_a_warning(self) -> None:
        (warning,) = agent(http="10.0.0.1:8500").warnings
        assert warning.startswith("HTTP on 10.0.0.1:8500 can be reached from other machines")
        assert () == agent(http="[::1]:8500").warnings

    def test_remote_script_checks_require_loopback(self) -> None:
        said = message(http="0.0.0.0:8500", enable_script_checks="true")
        assert said.startswith("--enable-script-checks: 0.0.0.0:8500 can be reached from other machines")
        assert "give --enable-local-script-checks" in said
        assert agent(http="localhost:8500", enable_script_checks="true").enable_script_checks
        assert agent(http="0.0.0.0:8500", enable_local_script_checks="true").enable_local_script_checks

    def test_a_missing_file_is_named(self, tmp_path: Path) -> None:
        assert f"{tmp_path}/no.toml: cannot be read: No such file or directory" == message(
            file=tmp_path / "no.toml"
        )

    def test_broken_toml_names_file_and_line(self, tmp_path: Path) -> None:
        said = message(file=write(tmp_path / "c.toml", "node = \n"))
        assert f"{tmp_path}/c.toml: is not valid TOML" in said
        assert "line 1" in said

    def test_configuration_errors_abort_the_start(self) -> None:
        assert issubclass(ConfigError, StartRefused)


class TestClusterKey:
    """The cluster key."""

    def test_a_reachable_raft_port_needs_a_key(self) -> None:
        said = message(raft="0.0.0.0:8300")
        assert "no cluster key" in said
        assert "raftreg keygen" in said

    def test_a_reachable_raft_port_with_a_key_is_fine(self) -> None:
        config = agent({"RAFTREG_CLUSTER_KEY": KEY}, raft="0.0.0.0:8300")
        assert bytes(range(32)) == config.cluster_key

    def test_a_key_file_is_read(self, tmp_path: Path) -> None:
        file = write(tmp_path / "key", KEY + "\n")
        file.chmod(0o600)
        config = agent(cluster_key_file=str(file))
        assert (bytes(range(32)), ()) == (config.cluster_key, config.warnings)

    def test_a_key_file_readable_by_all_is_warned_about(self, tmp_path: Path) -> None:
        file = write(tmp_path / "key", KEY)
        file.chmod(0o440)
        assert () == agent(cluster_key_file=str(file)).warnings
        file.chmod(0o444)
        assert (f"the cluster key {file} can be read by others (mode 0444): chmod 600 {file}",) == agent(
            cluster_key_file=str(file)
        ).warnings

    def test_invalid_key_is_rejected_without_being_shown(self, tmp_path: Path) -> None:
        file = write(tmp_path / "key", "c2VjcmV0")
        said = message(cluster_key_file=str(file))
        assert "not base64 of 32 bytes. Create a key with `raftreg keygen`." in said
        assert "c2VjcmV0" not in said

    def test_a_key_file_may_hold_several(self, tmp_path: Path) -> None:
        other = base64.b64encode(bytes(32)).decode()
        text = f"\ufeff# für dieses Jahr\r\n{KEY}  # seit März\r\n\r\n  {other}\r\n{KEY}\r\n"
        config = agent(cluster_key_file=str(write(tmp_path / "key", text)))
        assert (bytes(range(32)), (bytes(32),)) == (config.cluster_key, config.other_cluster_keys)

    @pytest.mark.parametrize("text", ["", "\n# nothing yet\n"])
    def test_empty_key_file_is_rejected(self, tmp_path: Path, text: str) -> None:
        assert "Create a key with `raftreg keygen`" in message(
            cluster_key_file=str(write(tmp_path / "key", text))
        )

    def test_a_bad_key_among_several_is_named_by_its_line(self, tmp_path: Path) -> None:
        said = message(cluster_key_file=str(write(tmp_path / "key", f"{KEY}\n\nc2VjcmV0\n")))
        assert said.endswith("is not base64 of 32 bytes in line 3. Create a key with `raftreg keygen`.")

    def test_key_file_and_key_variable_are_mutually_exclusive(self, tmp_path: Path) -> None:
        said = message({"RAFTREG_CLUSTER_KEY": KEY}, cluster_key_file=str(write(tmp_path / "k", KEY)))
        assert "RAFTREG_CLUSTER_KEY as well" in said

    def test_key_is_not_accepted_in_the_configuration_file(self, tmp_path: Path) -> None:
        """That file is often in version control."""
        assert "keep the key out of this file" in message(
            file=write(tmp_path / "c.toml", f'cluster-key = "{KEY}"\n')
        )


class TestAddresses:
    """Text of addresses, names and peers."""

    @pytest.mark.parametrize(
        ("text", "expected"),
        [
            ("127.0.0.1:8300", Address("127.0.0.1", 8300)),
            ("[::1]:8300", Address("::1", 8300)),
            ("n1.example.org:1", Address("n1.example.org", 1)),
        ],
    )
    def test_addresses_round_trip(self, text: str, expected: Address) -> None:
        assert expected == parse_address(text)
        assert text == str(expected)

    @pytest.mark.parametrize(
        "text",
        [
            "",
            "8500",
            ":8500",
            "::1:8500",
            "host",
            "h:",
            "h:x",
            "h:65536",
            "h:-1",
            "[::1]",
            "h:\u0661",
            "a..b:1",
        ],
    )
    def test_invalid_addresses_are_rejected(self, text: str) -> None:
        with pytest.raises(ValueError, match=r"^bad address"):
            parse_address(text)

    @pytest.mark.parametrize(
        ("address", "expected"),
        [
            (Address("127.0.0.1", 1), True),
            (Address("127.9.9.9", 1), True),
            (Address("::1", 1), True),
            (Address("localhost", 1), True),
            (Address("0.0.0.0", 1), False),
            (Address("::", 1), False),
            (Address("n1.example", 1), False),
        ],
    )
    def test_loopback_addresses_are_recognized(self, address: Address, expected: bool) -> None:
        assert expected is address.is_loopback

    @pytest.mark.parametrize("text", ["", "-a", "a-", "a b", "a.b", "a" * 64, "ä", "a_b"])
    def test_names_must_be_dns_labels(self, text: str) -> None:
        with pytest.raises(ValueError, match=r"^bad name"):
            parse_name(text)

    @pytest.mark.parametrize("text", ["", "a:1", "a/b", "a b"])
    def test_advertised_host_must_have_no_port(self, text: str) -> None:
        with pytest.raises(ValueError, match=r"^bad host"):
            parse_host(text)

    @pytest.mark.parametrize("text", ["", " , ", "n1", "n1=", "n1=h:0", "=h:1"])
    def test_peers_need_names_and_ports(self, text: str) -> None:
        with pytest.raises(ValueError, match=r"peer|name|address"):
            parse_peers(text)


def test_host_names_are_lowercased() -> None:
    assert ("registry.example", "*.corp.example") == parse_hosts("Registry.example., *.corp.example")
    for wrong in ("registry.example:8500", "http://registry.example", "*", "a..b", " , "):
        with pytest.raises(ValueError, match="names such as registry"):
            parse_hosts(wrong)
