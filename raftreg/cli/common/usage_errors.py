"""Turns usage errors into one line that suggests the right command or option."""

import difflib
from collections.abc import Iterable, Sequence

import click

from raftreg.cli.common.options import WORDS

# Commands known from `consul`, `etcdctl`, `kubectl` or the shell -> the raftreg command to suggest.
_SUGGESTIONS = {
    ("put", "set", "write"): "kv put KEY VALUE",
    ("get", "read", "cat"): "kv get KEY",
    ("rm", "del", "delete"): "kv delete KEY",
    ("ls", "list", "keys"): "kv list, or raftreg services",
    ("export",): "kv export",
    ("import",): "kv import FILE",
    ("edit",): "kv edit KEY",
    ("service", "svc", "catalog", "registry"): "services",
    ("register", "add"): "services register NAME",
    ("deregister", "unregister"): "services deregister ID",
    ("find", "discover", "lookup", "resolve"): "services find NAME",
    ("check", "health"): "checks",
    ("node", "nodes", "peers", "cluster"): "members",
    ("info", "leader", "ping"): "status",
    ("server", "start", "serve"): "dev to try it out, or raftreg agent to run a node of a cluster",
    ("join",): "operator raft add NAME, or raftreg agent --join",
    ("leave", "force-leave", "remove"): "operator raft remove NAME",
    ("raft",): "operator raft",
    ("log", "logs", "debug"): "monitor",
    ("validate",): "config check FILE",
    ("sessions",): "session list",
    ("backup",): "snapshot save FILE",
    ("restore",): "snapshot restore FILE",
    ("kv set", "kv write", "kv add"): "kv put KEY VALUE",
    ("kv read", "kv cat", "kv show"): "kv get KEY",
    ("kv ls", "kv keys"): "kv list",
    ("kv rm", "kv del", "kv remove"): "kv delete KEY",
    ("kv log", "kv versions", "kv blame", "history"): "kv history KEY",
    ("kv revert", "kv restore", "kv undo", "rollback"): "kv rollback KEY",
    ("services ls", "services catalog"): "services list",
    ("services get", "services show", "services lookup", "services discover"): "services find NAME",
    ("services add", "services create", "services put"): "services register NAME",
    ("services rm", "services delete", "services remove", "services unregister"): "services deregister ID",
    ("session ls",): "session list",
    ("session rm", "session delete"): "session destroy ID",
    ("operator raft list-peers", "operator raft ls"): "operator raft list",
    ("operator raft remove-peer", "operator raft rm"): "operator raft remove NAME",
    ("operator raft add-peer", "operator raft join"): "operator raft add NAME",
}
_SUGGESTION_FOR = {word: command for words, command in _SUGGESTIONS.items() for word in words}
# Options of `consul` -> what to use instead.
_ALTERNATIVES = {
    "dev": "raftreg dev runs one node in memory",
    "server": "every node is a server: leave it out",
    "bootstrap": "raftreg init creates a single-node cluster",
    "bootstrap-expect": "list all nodes in --peers instead",
    "retry-join": "use --join",
    "client": "use --http",
    "bind": "use --raft",
    "http-port": "use --http HOST:PORT",
    "port": "use --http HOST:PORT",
    "v": "use --version",
    "dns-port": "use --dns HOST:PORT",
    "config-file": "use --config",
    "config-dir": "use --config FILE",
    "datacenter": "use --dc",
    "ui": "the web UI is always enabled: leave it out",
    "keys": "use raftreg kv list",
    "modify-index": "use --cas INDEX",
    "format": "use --json",
    "name": "give the name as an argument, as in raftreg services register web",
    "token": "it would be visible in the process list: set RAFTREG_HTTP_TOKEN, or use --token-file FILE",
    "type": "give the type as an argument, as in raftreg watch key NAME",
}


def one_line(error: click.UsageError, context: click.Context) -> str:
    """Format a click usage error as one line with a suggestion. `context` is the root context."""
    where = error.ctx or context
    name = getattr(error, "command_name", None) or _unknown_command(error)
    if name is not None:
        return _command_error(where, name)
    if isinstance(error, click.NoSuchOption):
        return _option_error(where, error.option_name, context.meta.get(WORDS, ()))
    usage = " ".join([where.command_path, *where.command.collect_usage_pieces(where)])
    text = error.format_message().rstrip(".")
    if isinstance(error, click.MissingParameter) and error.param is not None:
        option = f"{max(error.param.opts, key=len)} " if isinstance(error.param, click.Option) else ""
        text = f"{option}{error.param.make_metavar(where)} is missing"
    elif "unexpected extra argument" in text:
        advice = "quote arguments that contain spaces"
        if "--" in usage:
            advice = "put -- before the command"
        elif any("--name" in parameter.opts for parameter in where.command.params):
            advice = "put --name before a name"
        text = f"too many arguments {text[text.index('(') :]}: {advice}"
    return f"{text}; usage: {usage}"


def _unknown_command(error: click.UsageError) -> str | None:
    """Return the name of an unknown command, which `click` before 8.4 has in its message only."""
    return error.message.split("'")[1] if error.message.startswith("No such command '") else None


def _command_error(where: click.Context, name: str) -> str:
    path = " ".join([*where.command_path.split()[1:], name])
    summary = f'unknown command "raftreg {path}"'
    group = where.command
    candidates = group.list_commands(where) if isinstance(group, click.Group) else []
    suggestion = _SUGGESTION_FOR.get(path)
    if suggestion is None:
        close = difflib.get_close_matches(name, candidates, n=1)
        suggestion = " ".join([*where.command_path.split()[1:], *close]) if close else None
    if suggestion is None:
        return f"{summary}; the commands are {', '.join(candidates)}"
    return f"{summary}: did you mean raftreg {suggestion}?"


def _option_error(where: click.Context, name: str, words: Sequence[str]) -> str:
    candidates = [option for parameter in where.command.params for option in parameter.opts]
    # click parses -recurse as -r -e ..., and reports only the first unknown letter.
    given = next((word for word in words if word[:1] == "-" and word[1:2] != "-" and len(word) > 2), "")
    # The value may be secret.
    typed = (name if name.startswith("--") or not given else given).partition("=")[0]
    bare = typed.lstrip("-")
    summary = f'{where.command_path} has no option "{typed}"'
    if f"--{bare}" in candidates and typed != f"--{bare}":
        return f"{summary}: use --{bare}, with two hyphens"
    if bare in _ALTERNATIVES:
        return f"{summary}: {_ALTERNATIVES[bare]}"
    close = _closest(f"--{bare}", candidates)
    return f"{summary}: did you mean {close}?" if close else f"{summary}; see {where.command_path} --help"


def _closest(word: str, candidates: Iterable[str]) -> str | None:
    return next(iter(difflib.get_close_matches(word, list(candidates), n=1)), None)
