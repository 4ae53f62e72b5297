"""The cluster keys of a node, and the TLS contexts derived from them.

Each key determines a CA (see `raftreg.tls.derived_ca`). A node presents a certificate from the first key's CA and
trusts the CAs of all keys. The certificate is generated per process, is held only in memory, and contains no names.
"""

import ssl
from collections.abc import Iterable
from typing import NamedTuple


class _ActiveKeys(NamedTuple):
    keys: tuple[bytes, ...]
    dialing: ssl.SSLContext | None = None
    accepting: ssl.SSLContext | None = None


class ClusterKeys:
    """The node authenticates with the first key and accepts peers with any of them. May be empty.

    `allows_plaintext` is True while the node still accepts releases that do not encrypt.
    """

    def __init__(self, keys: Iterable[bytes] = ()) -> None:
        self.allows_plaintext = True
        self._active_keys = _prepare_keys(keys)

    @property
    def accepted(self) -> tuple[bytes, ...]:
        """All keys, the primary key first."""
        return self._active_keys.keys

    def replace(self, keys: Iterable[bytes]) -> bool:
        """Replace the keys and return whether they changed. Thread-safe.

        The transport closes connections that use a removed key, one at a time, and redials. Raises ValueError if this
        would turn encryption on or off, which requires a restart of all nodes.
        """
        new = _prepare_keys(keys)
        if bool(new.keys) != bool(self.accepted):
            raise ValueError("cannot enable or disable the cluster key on a running node: restart all nodes")
        is_new = new.keys != self.accepted
        if is_new:
            self._active_keys = new
        return is_new

    def context(self, *, accepts: bool) -> ssl.SSLContext:
        """Return the TLS context for an inbound (`accepts`) or outbound connection."""
        context = self._active_keys.accepting if accepts else self._active_keys.dialing
        assert context is not None
        return context


def _prepare_keys(keys: Iterable[bytes]) -> _ActiveKeys:
    chosen = tuple(dict.fromkeys(key for key in keys if key))
    if not chosen:
        return _ActiveKeys(())
    from raftreg.tls.derived_ca import (  # Imported lazily, so that a node without a key starts faster.
        NODES,
        derived_ca,
        issued,
        load_pair,
    )

    authorities = [derived_ca(key, NODES) for key in chosen]
    pair = issued(authorities[0])
    dialing, accepting = (
        ssl.SSLContext(protocol) for protocol in (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER)
    )
    dialing.check_hostname = False  # The certificate names no host.
    accepting.num_tickets = 0  # A resumed session would outlive the key that opened it.
    for context in (dialing, accepting):
        context.verify_mode = ssl.CERT_REQUIRED
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.load_verify_locations(cadata="".join(ca.certificate_pem for ca in authorities))
        load_pair(context, pair)
    return _ActiveKeys(chosen, dialing, accepting)
