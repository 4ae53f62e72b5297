"""The node's HTTPS server certificate.

The node renews a certificate that it issued itself, reloads one from files, and warns before expiry. A reload rejects
files that would lock clients out. At startup there is nothing to fall back on, so most faults are only warnings.
"""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Final

from cryptography import x509

from raftreg.clock import Clock
from raftreg.config import Config
from raftreg.errors import ConfigError
from raftreg.structs import FrozenStruct
from raftreg.tls.alerts import AlertingContext
from raftreg.tls.derived_ca import CLIENTS, derived_ca, issued, load_pair
from raftreg.tls.files import (
    certificates_in,
    chain_faults,
    chain_member,
    lost_parts,
    names_of,
    read_authorities,
    read_pair,
)

log = logging.getLogger(__name__)

OWN_DAYS: Final = 90.0  # validity of a certificate that the node issues itself
_RENEW_BEFORE: Final = timedelta(days=60)  # renew such a certificate this long before it expires
_WARN_BEFORE: Final = timedelta(days=30)
_POLL_S: Final = 10.0  # short, because the clock can be corrected at any time
_RETRY_S: Final = 10.0  # between two attempts to load files that are not valid yet
_WARNING_INTERVAL: Final = timedelta(days=1)


class _Expiry(FrozenStruct, frozen=True):
    """An upcoming certificate expiry and its remedy."""

    what: str
    at: datetime
    remedy: str

    def warning(self, now: datetime) -> str:
        """Return a warning if the expiry is within 30 days, else ""."""
        left = self.at - now
        if left > _WARN_BEFORE:
            return ""
        when = f"{self.at:%Y-%m-%d %H:%M} UTC"
        days = left // timedelta(days=1)
        return f"{self.what} expires on {when}, in {days} day{'s' * (days != 1)}: {self.remedy}"


class _ServedChain(FrozenStruct, frozen=True):
    context: ssl.SSLContext
    chain: tuple[x509.Certificate, ...]  # begins with the node's own certificate
    is_own: bool  # issued by the node itself
    endings: tuple[_Expiry, ...]
    doubts: tuple[str, ...]
    names: frozenset[str]  # in lower case
    expires: datetime  # the earliest notAfter in the chain
    begins: datetime  # the latest notBefore in the chain
    # Returns the reasons for which clients could not connect at a given time.
    faults: Callable[[datetime], list[str]]


class ServedCertificate:
    """The TLS context for new clients of one node."""

    def __init__(self, config: Config, clock: Clock) -> None:
        """Load or issue the certificate. Blocks. Raises ConfigError."""
        self._config = config
        self._clock = clock
        self._active_cert = self._make(config)
        self._watch_task: asyncio.Task[None] | None = None
        self._retry_task: asyncio.Task[None] | None = None
        self._reload_error = ""  # why the last reload kept the old certificate
        self.on_lost_names: list[Callable[[], None]] = []  # called when a new certificate lacks a former name

    @property
    def context(self) -> ssl.SSLContext:
        return self._active_cert.context

    def lasting_context(self) -> ssl.SSLContext:
        """Return a context that switches each connection to the current one, for servers that cannot swap theirs."""
        outer_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        outer_context.verify_mode = self.context.verify_mode
        outer_context.verify_flags = self.context.verify_flags

        def use_current_context(connection: ssl.SSLObject, name: str, context: ssl.SSLContext) -> int | None:
            # `verify_mode` cannot be switched, so fail closed.
            if self.context.verify_mode != outer_context.verify_mode:
                log.warning(
                    "gRPC clients are rejected: tls-client-ca-file takes effect there after a restart"
                )
                return ssl.ALERT_DESCRIPTION_INTERNAL_ERROR
            connection.context = self.context
            return None

        outer_context.sni_callback = use_current_context
        return outer_context

    @property
    def expires(self) -> datetime:
        """When the first certificate of the chain expires."""
        return self._active_cert.expires

    def is_valid_for(self, name: str) -> bool:
        """Return whether the certificate covers a host name, which is given in lower case."""
        names = self._active_cert.names
        return name in names or f"*.{name.partition('.')[2]}" in names

    def files(self, config: Config) -> tuple[Path | None, ...]:
        """Return the files that a reload reads."""
        https = config.https
        return () if https is None else (https.cert_file, https.key_file, https.client_ca_file)

    async def start(self) -> None:
        """Start the task that renews the certificate and warns of expiry."""
        self._watch_task = asyncio.create_task(self._watch())

    async def stop(self) -> None:
        for task in (self._watch_task, self._retry_task):
            if task is not None:
                task.cancel()

    async def reload(self, config: Config) -> str:
        """Reload the files and describe what changed. On ConfigError the old certificate stays in use."""
        if self._retry_task is not None:
            self._retry_task.cancel()
        try:
            served = await asyncio.to_thread(self._make, config)
            now = self._now()
            # A fault that the old files have too must not block a change, such as a new client CA.
            previous_faults = self._active_cert.faults(now)
            faults = [fault for fault in served.faults(now) if fault not in previous_faults]
            faults += lost_parts(self._active_cert.chain, served.chain, now)
            if faults:
                if served.begins > now:
                    self._retry_task = asyncio.create_task(self._reload_at(served.begins, config))
                raise ConfigError("; ".join(faults))
        except ConfigError as error:
            self._reload_error = f"the old certificate for HTTPS stays in use: {error}"
            raise
        self._reload_error = ""
        self._config = config
        old = self._active_cert
        is_same = served.chain == old.chain or (served.is_own and old.is_own)
        self._serve(served)
        self._log_warnings()
        return "" if is_same else f"certificate for HTTPS until {self.expires:%Y-%m-%d}"

    def _serve(self, served: _ServedChain) -> None:
        old = self._active_cert
        self._active_cert = served
        if old.names - served.names:
            for callback in self.on_lost_names:
                callback()

    async def _reload_at(self, moment: datetime, config: Config) -> None:
        """Load files once they become valid. They do not change then, so nothing else triggers a reload."""
        while (left_s := (moment - self._now()).total_seconds()) > 0:  # noqa: ASYNC110
            await asyncio.sleep(min(left_s, _RETRY_S))
        self._retry_task = None
        try:
            log.info("reloaded (the files became valid): %s", await self.reload(config))
        except ConfigError:
            log.error(self._reload_error)

    def warnings(self) -> tuple[str, ...]:
        """Return a line for each certificate that expires soon or is unusable, and for a key that others can read."""
        now = self._now()
        served = self._active_cert
        # Expired certificates are reported as faults.
        endings = (ending.warning(now) for ending in served.endings if ending.at > now)
        return tuple(filter(None, (*served.doubts, *served.faults(now), *endings, self._reload_error)))

    def _now(self) -> datetime:
        return datetime.fromtimestamp(self._clock.wall(), UTC)

    async def _watch(self) -> None:
        """Renew the node's own certificate in time or after the clock was set back, and log warnings once a day."""
        message = None
        failure = ""
        while True:
            now = self._now()
            leaf = self._active_cert.chain[0]
            renew_at = self.expires - _RENEW_BEFORE
            if self._active_cert.is_own and not leaf.not_valid_before_utc <= now <= renew_at:
                try:
                    self._serve(await asyncio.to_thread(self._make, self._config))
                    failure = ""
                except ConfigError as error:  # The client CA file may be missing briefly.
                    if str(error) != failure:
                        log.error("the certificate for HTTPS could not be renewed, will retry: %s", error)
                    failure = str(error)
            if message is None or abs(now - message) >= _WARNING_INTERVAL:
                message = now
                self._log_warnings()
            await asyncio.sleep(_POLL_S)

    def _log_warnings(self) -> None:
        for warning in self.warnings():
            log.warning(warning)

    def _make(self, config: Config) -> _ServedChain:
        """Build a new context. The active one is never modified, since a failed load would leave it half updated."""
        https = config.https or self._config.https
        assert https is not None
        doubts: tuple[str, ...] = ()
        endings: list[_Expiry] = []
        checks: list[Callable[[datetime], list[str]]] = []
        context = AlertingContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        # Clients that support both get HTTP/1.1. gRPC clients offer only h2.
        context.set_alpn_protocols(["http/1.1", "h2"])
        if https.cert_file is None or https.key_file is None:
            chain = [self._issue_from_ca(config, context)]
        else:
            pair = read_pair(https.cert_file, https.key_file)
            pair.load(context)
            chain = [pair.certificate, *pair.intermediates]
            doubts = pair.doubts
            names = [
                f"the certificate {https.cert_file}",
                *(chain_member(one, https.cert_file) for one in chain[1:]),
            ]
            remedy = "renew it; the node reloads the files automatically"
            endings += [
                _Expiry(name, one.not_valid_after_utc, remedy) for name, one in zip(names, chain, strict=True)
            ]
            checks.append(partial(chain_faults, pair, https.cert_file))
        begins = [one.not_valid_before_utc for one in chain]
        if https.client_ca_file is not None:
            authorities = read_authorities(https.client_ca_file)
            context.verify_mode = ssl.CERT_REQUIRED
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
            context.load_verify_locations(cadata=authorities)
            found = certificates_in(https.client_ca_file, authorities)
            last = max(one.not_valid_after_utc for one in found)
            endings.append(_Expiry(f"the CA {https.client_ca_file}", last, "add the next one to that file"))
            checks.append(partial(_client_ca_faults, found, https.client_ca_file))
            begins.append(min(one.not_valid_before_utc for one in found))
        return _ServedChain(
            context,
            tuple(chain),
            https.cert_file is None,
            tuple(endings),
            doubts,
            names=frozenset(name.lower() for name in names_of(chain[0])),
            expires=min(one.not_valid_after_utc for one in chain),
            begins=max(begins),
            faults=lambda now: [fault for check in checks for fault in check(now)],
        )

    def _issue_from_ca(self, config: Config, context: ssl.SSLContext) -> x509.Certificate:
        """Issue and load a certificate from the CA derived from the cluster key."""
        if config.cluster_key is None:
            raise ConfigError("there is no cluster key to make a certificate from")
        now = self._clock.wall()
        pair = issued(derived_ca(config.cluster_key, CLIENTS), own_names(config), now=now, days=OWN_DAYS)
        load_pair(context, pair)
        return pair.certificate


def _client_ca_faults(authorities: list[x509.Certificate], file: Path, now: datetime) -> list[str]:
    if any(one.not_valid_before_utc <= now < one.not_valid_after_utc for one in authorities):
        return []
    return [f"every CA in {file} has expired or is not valid yet, so no client can connect: add a valid one"]


def own_names(config: Config) -> list[str]:
    """Return the names and addresses at which clients may reach this node."""
    names = [
        "localhost",
        "127.0.0.1",
        "::1",
        config.node,
        socket.gethostname(),
        config.advertise,
        f"server.{config.dc}.consul",
        f"{config.node}.node.consul",
        f"{config.node}.node.{config.dc}.consul",
        "consul.service.consul",
        *(address.host for address in (config.http, config.https_address) if address),
        *config.allowed_hosts,
    ]
    return [name for name in dict.fromkeys(names) if name not in ("0.0.0.0", "::", "*") and name.isascii()]
