"""`raftreg init`: creates a single-node cluster that other nodes can join."""

import os
from pathlib import Path

import click

from raftreg.cli.cluster.agent import config_option, with_settings
from raftreg.clock import SystemClock
from raftreg.config import load
from raftreg.config.settings import BY_NAME
from raftreg.errors import ConfigError

_SETTING_NAMES = ("node", "data-dir", "raft", "advertise", "cluster-key-file")


@click.command()
@config_option
@with_settings(tuple(BY_NAME[name] for name in _SETTING_NAMES))
def init(config: Path | None, **flags: str | None) -> None:
    """Initialize a single-node cluster that other nodes can join.

    Run it once, on an empty data directory. It does not start the node. To start several nodes together, use
    raftreg agent --peers instead.

    \b
      raftreg init --node n1 --data-dir /var/lib/raftreg --raft 10.0.0.1:8300
    """
    configuration = load({name.replace("_", "-"): text for name, text in flags.items()}, os.environ, config)
    if configuration.peers or configuration.join:
        raise ConfigError("init creates a single-node cluster: remove the peers and join settings")
    # Imported late, so that configuration errors are reported quickly.
    from raftreg.consensus.cluster.bootstrap import found_cluster

    node = configuration.node
    path = configuration.data_dir
    address = str(configuration.raft_advertise)
    assert path is not None
    texts = {name: flags[name.replace("-", "_")] for name in _SETTING_NAMES[2:]}
    more = "".join(f" --{name} {text}" for name, text in texts.items() if text is not None)
    cluster_id = found_cluster(path, node, address, SystemClock())
    click.echo(
        f"created cluster {cluster_id} with the single node {node} in {path}\n"
        f"start it:       raftreg agent --node {node} --data-dir {path}{more}\n"
        f"add a node:     raftreg agent --node NAME --data-dir DIR --join {address}    (on its "
        "host)\n"
        "                raftreg operator raft add NAME    (on a member)"
    )
