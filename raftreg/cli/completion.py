"""`raftreg completion`: prints shell completion scripts."""

import click
from click.shell_completion import get_completion_class

_SHELL_FILES = {"bash": "~/.bashrc", "zsh": "~/.zshrc", "fish": "~/.config/fish/completions/raftreg.fish"}


@click.command()
@click.argument("shell", type=click.Choice(list(_SHELL_FILES)), metavar="|".join(_SHELL_FILES))
@click.pass_context
def completion(context: click.Context, shell: str) -> None:
    """Print a shell completion script.

    \b
      raftreg completion bash >>~/.bashrc
      raftreg completion zsh >>~/.zshrc
      raftreg completion fish >~/.config/fish/completions/raftreg.fish
    """
    found = get_completion_class(shell)
    assert found is not None
    root = context.find_root().command
    # Not `source()`: that runs the shell to learn its version, but the script may be for another machine.
    script = found(root, {}, "raftreg", "_RAFTREG_COMPLETE")
    click.echo(script.source_template % script.source_vars())
