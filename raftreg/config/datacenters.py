"""The settings of links to other datacenters."""

import re
from collections.abc import Collection, Mapping
from pathlib import Path

from msgspec import field

from raftreg.formats.addresses import Address, HttpsAddress, parse_address
from raftreg.formats.lazy_regex import lazy_pattern
from raftreg.structs import FrozenStruct

_LABEL = lazy_pattern("(?=.*[a-z0-9])[a-z0-9_-]{1,63}")


class LinkOptions(FrozenStruct, frozen=True):
    """The addresses and token secrets of the other datacenters, by name."""

    addresses: Mapping[str, tuple[Address, ...]] = field(default_factory=dict)
    tokens: Mapping[str, str] = field(default_factory=dict)
    tokens_file: Path | None = None
    ca_file: Path | None = None
    # The client certificate and its key. Without them, one is derived from `cluster_key` if that is set.
    cert_file: Path | None = None
    key_file: Path | None = None
    cluster_key: bytes | None = None
    translates: bool = False  # the setting translate-wan-addrs
    warnings: tuple[str, ...] = ()  # about settings that have no effect

    @property
    def files(self) -> tuple[Path | None, ...]:
        """The files whose changes trigger a reload."""
        return self.tokens_file, self.ca_file, self.cert_file, self.key_file


def parse_links(text: str) -> dict[str, tuple[Address, ...]]:
    """Parse `dc2=10.2.0.1:8500,dc2=10.2.0.2:8500,dc3=https://r.example:8501`."""
    links: dict[str, tuple[Address, ...]] = {}
    for part in filter(None, map(str.strip, text.split(","))):
        name, equals, url = map(str.strip, part.partition("="))
        if not equals:
            raise ValueError(f'bad entry "{part}": write NAME=HOST:PORT or NAME=https://HOST:PORT')
        if name == "all":
            raise ValueError('the name "all" is reserved for lookups in all datacenters: choose another one')
        if not _LABEL.fullmatch(name):
            raise ValueError(
                f'bad name "{name}": use up to 63 lowercase letters, digits, hyphens and underscores'
            )
        links[name] = tuple(dict.fromkeys((*links.get(name, ()), _parse_url(url))))
    return links


def _parse_url(url: str) -> Address:
    place = re.sub("^https?://", "", url).removesuffix("/")
    address = None if re.search(r"[/@?#=\\]", place) else parse_address(place)
    if address is None or address.port == 0:
        raise ValueError(f'bad address "{url}": write HOST:PORT or https://HOST:PORT')
    return HttpsAddress(*address) if url.startswith("https://") else address


def parse_link_tokens(text: str) -> dict[str, str]:
    """Parse lines of `NAME=SECRET`, ignoring blank lines and `#` comments. The error never contains a secret."""
    tokens = {}
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if line and not line.startswith("#"):
            name, _, secret = map(str.strip, line.partition("="))
            if not _LABEL.fullmatch(name) or not re.fullmatch("[!-~]+", secret):
                raise ValueError(f"malformed in line {number}: write NAME=SECRET, with the name in lowercase")
            tokens[name] = secret
    return tokens


def unused_link_settings(own: str, links: Collection[str], tokens: Collection[str]) -> tuple[str, ...]:
    """Return a warning for each entry without an effect. Sites may share files that also list the datacenter `own`."""
    warnings = [
        f'datacenter-tokens-file has a token for "{name}", which is not linked. Correct the name, or remove the line'
        for name in tokens
        if name != own and name not in links
    ]
    if set(links) == {own}:
        warnings.append(
            f'The only link is to "{own}", which is the name of this datacenter, so it is ignored. '
            "Give each cluster its own name with the setting dc"
        )
    return tuple(warnings)
