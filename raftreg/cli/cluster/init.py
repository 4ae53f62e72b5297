"""`raftreg init`: creates a single-node cluster that other nodes can join."""

import asyncio
import os
import shlex
from pathlib import Path

import click

from raftreg.cli.cluster.agent import config_option, with_settings
from raftreg.cli.common.options import read_bytes
from raftreg.clock import SystemClock
from raftreg.config import Config, load
from raftreg.config.settings import BY_NAME
from raftreg.errors import ConfigError, Refused
from raftreg.versions import LEVEL_MAX

_SETTING_NAMES = ("node", "data-dir", "raft", "advertise", "cluster-key-file")


@click.command()
@click.option("--from-snapshot", metavar="FILE", help="Begin with the data and the tokens of this backup.")
@config_option
@with_settings(tuple(BY_NAME[name] for name in _SETTING_NAMES))
def init(config: Path | None, from_snapshot: str | None = None, **flags: str | None) -> None:
    """Initialize a single-node cluster that other nodes can join.

    Run it on one node, on an empty data directory. It does not start the node. To start several nodes together, use
    raftreg agent --peers instead.

    \b
      raftreg init --node n1 --data-dir /var/lib/raftreg --raft 10.0.0.1:8300
      raftreg init --from-snapshot backup.snap --config /etc/raftreg/raftreg.toml
    """
    configuration = load({name.replace("_", "-"): text for name, text in flags.items()}, os.environ, config)
    # The settings of a lost cluster still name the other nodes, which will join this one.
    if from_snapshot is None and (configuration.peers or configuration.join):
        raise ConfigError("init creates a single-node cluster: remove the peers and join settings")
    # Imported late, so that configuration errors are reported quickly.
    from raftreg.consensus.cluster.bootstrap import found_cluster

    node = configuration.node
    path = configuration.data_dir
    address = str(configuration.raft_advertise)
    assert path is not None
    texts = {name: flags[name.replace("-", "_")] for name in _SETTING_NAMES[2:]}
    more = "".join(f" --{name} {text}" for name, text in texts.items() if text is not None)
    if config is not None:
        more += f" --config {shlex.quote(str(config))}"
    if from_snapshot is None:
        cluster_id = found_cluster(path, node, address, SystemClock())
    else:
        cluster_id = _found_from_snapshot(from_snapshot, path, configuration)
    click.echo(
        f"created cluster {cluster_id} with the single node {node} in {path}\n"
        f"start it:       raftreg agent --node {node} --data-dir {path}{more}\n"
        f"add a node:     raftreg agent --node NAME --data-dir DIR --join {address}    (on its "
        "host)\n"
        "                raftreg operator raft add NAME    (on a member)"
    )


def _found_from_snapshot(file: str, path: Path, configuration: Config) -> str:
    """Return the ID of the new cluster. Nothing is written until the whole snapshot has been restored in memory."""
    # Imported late, because only this option needs a node.
    from raftreg.cli.cluster.snapshot import read_archive, restore_error
    from raftreg.consensus.offline_recovery import found_cluster_with_state
    from raftreg.registry import Replica
    from raftreg.server.restore_check import restore_in_memory

    content = read_bytes(file)
    read_archive(file, content)
    level = min(configuration.max_feature_level or LEVEL_MAX, LEVEL_MAX)
    try:
        registry = asyncio.run(restore_in_memory([content], level))
    except Refused as error:
        raise restore_error(file, error) from None
    cluster_id = found_cluster_with_state(path, configuration.node, Replica(registry.state), SystemClock())
    click.echo(f"restored {file}; the other nodes get the data when you add them, so do not run init there")
    return cluster_id
