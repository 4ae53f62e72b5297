"""Warnings about arguments that are valid, but probably not what the user meant."""

import re
from collections.abc import Iterable, Mapping

from raftreg.cli.common.output import warn


def warn_about_keys(keys: Iterable[str]) -> None:
    """Warn once if keys or prefixes have a path that Consul's API would rewrite before it looks them up."""
    unclean_keys = [key for key in keys if re.search(r"(^|/)(/|\.\.?(/|\Z))", key)]
    if unclean_keys:
        key = unclean_keys[0]
        problem = "begins with a slash" if key.startswith("/") else 'has "//", "." or ".." in its path'
        more = f" ({len(unclean_keys)} keys are affected)" if len(unclean_keys) > 1 else ""
        warn(f'"{key}" {problem}, so Consul clients cannot read it{more}. Use a key such as app/config.')


def warn_about_name(name: str) -> None:
    """Warn if the name of a service includes a port."""
    if found := re.fullmatch(r"(.+):(\d{1,5})", name):
        warn(
            f'The service is named "{name}". To give a port, use the name {found[1]} with `--port {found[2]}`.'
        )


def warn_about_lists(tags: Iterable[str], meta: Mapping[str, str] | None = None) -> None:
    """Warn if one --tag or --meta holds a comma-separated list."""
    for tag in tags:
        # Tags such as `traefik.http.routers.web.entrypoints=http,https` have a list as their value.
        if "," in tag.partition("=")[0]:
            options = " ".join(f"--tag {one.strip()}" for one in tag.split(",") if one.strip())
            warn(f'"{tag}" is one tag. For several tags, use `{options}`.')
    for key, value in (meta or {}).items():
        if re.search(r",\s*[\w-]+=", value):
            warn(f'The metadata "{key}" has the value "{value}". For several pairs, repeat `--meta`.')
