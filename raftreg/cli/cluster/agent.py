"""`raftreg agent` and `raftreg dev` run a node in this process."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from raftreg.cli.cluster.agent_fast_start import run_node
from raftreg.config.settings import SETTINGS, Setting
from raftreg.errors import ConfigError


def with_settings(settings: tuple[Setting, ...]) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Add an option for each setting, in order. Values stay strings, because the config loader parses them."""

    def decorate(function: Callable[..., None]) -> Callable[..., None]:
        for setting in reversed(settings):
            function = _option(setting)(function)
        return function

    return decorate


def _option(setting: Setting) -> Callable[[Callable[..., None]], Callable[..., None]]:
    default = "" if setting.default is None or setting.is_switch else f"  [{setting.default}]"
    parameter = setting.name.replace("-", "_")
    if setting.is_switch:
        return click.option(setting.flag, parameter, flag_value="true", default=None, help=setting.help)
    return click.option(
        setting.flag, parameter, metavar=setting.metavar, default=None, help=setting.help + default
    )


config_option = click.option(
    "--config",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="TOML configuration file. Flags and RAFTREG_ environment variables override it.",
)


@click.command()
@config_option
@with_settings(tuple(setting for setting in SETTINGS if setting.has_flag))
def agent(config: Path | None, **flags: str | None) -> None:
    """Run a cluster node until SIGTERM or Ctrl-C.

    Every flag can also be set as an environment variable (--data-dir is RAFTREG_DATA_DIR) or in the TOML file
    (data-dir).

    \b
      raftreg agent --node n1 --data-dir /var/lib/raftreg \\
          --peers n1=127.0.0.1:8300,n2=127.0.0.1:8301,n3=127.0.0.1:8302
      raftreg agent --node n4 --data-dir /var/lib/raftreg --join 127.0.0.1:8300
    """
    _run(config, flags, in_dev=False)


@click.command()
@config_option
@with_settings(tuple(setting for setting in SETTINGS if setting.in_dev))
def dev(config: Path | None, **flags: str | None) -> None:
    """Run a single in-memory node for development. Its data is lost when it stops.

    \b
      raftreg dev
      raftreg dev --http 127.0.0.1:9500
    """
    _run(config, flags, in_dev=True)


def _run(file: Path | None, flags: dict[str, Any], *, in_dev: bool) -> None:
    if click.get_current_context().find_root().params.get("http_addr"):
        raise ConfigError("--http-addr is for client commands; set this node's listen address with --http")
    run_node(file, {name.replace("_", "-"): text for name, text in flags.items()}, in_dev=in_dev)
