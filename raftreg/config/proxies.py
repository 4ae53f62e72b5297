"""The setting `trusted-proxies`."""

from ipaddress import IPv4Network, IPv6Network, ip_network

Network = IPv4Network | IPv6Network


def parse_proxies(text: str) -> tuple[Network, ...]:
    """Parse IP addresses and CIDR ranges, separated by commas."""
    return tuple(_parse_network(part.strip()) for part in text.split(",") if part.strip())


def _parse_network(text: str) -> Network:
    try:
        network = ip_network(text, strict=False)
    except ValueError:
        raise ValueError(
            f'bad proxy "{text}": write IP addresses or CIDR ranges, such as 10.0.0.7,10.1.0.0/24, '
            "without host names or ports"
        ) from None
    first = ip_network(text.partition("/")[0]).network_address
    if first != network.network_address:
        raise ValueError(f'bad proxy "{text}": write {first} for one address, or {network} for the range')
    if isinstance(network, IPv6Network) and (mapped := network.network_address.ipv4_mapped) is not None:
        return IPv4Network((mapped, network.prefixlen - 96))
    return network
