"""`raftreg keygen`: generates the cluster key with which nodes authenticate each other."""

import base64
import json
import os
from pathlib import Path

import click

from raftreg.cli.common.options import json_flag
from raftreg.cli.common.transport import CommandFailed
from raftreg.clock import SystemClock
from raftreg.config.settings import CLUSTER_KEY_SIZE


@click.command(short_help="Generate a cluster key.")
@click.argument("file", required=False, type=click.Path(path_type=Path))
@json_flag
def keygen(file: Path | None, as_json: bool = False) -> None:
    """Generate a cluster key, and write it to FILE or print it.

    FILE must not exist, and is readable only by you. All nodes of a cluster use the same key.

    \b
      raftreg keygen cluster.key
      raftreg agent --cluster-key-file cluster.key ...
    """
    text = base64.b64encode(SystemClock().token(CLUSTER_KEY_SIZE)).decode("ascii")
    if file is None:
        click.echo(json.dumps({"Key": text}) if as_json else text)
        return
    try:
        descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(descriptor, "w", encoding="ascii") as stream:
            stream.write(text + "\n")
    except FileExistsError:
        raise CommandFailed(f"{file} already exists and is never overwritten: choose another file") from None
    except OSError as error:
        raise CommandFailed(f"{file} cannot be written: {error.strerror}") from None
    if as_json:
        click.echo(json.dumps({"File": str(file)}))
    else:
        click.echo(f"wrote {file}: copy it to every node, and pass it with --cluster-key-file")
