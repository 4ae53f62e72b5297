"""The synchronous client."""

import functools
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar

from raftreg.client.client import AsyncClient
from raftreg.client.configuration.followed import FollowedSettings
from raftreg.client.core.subscriptions import ChangeSubscription
from raftreg.client.failover import Stats
from raftreg.client.identity import MeshIdentity
from raftreg.client.keys.kv import AsyncKeyValues, KeyUpdate
from raftreg.client.keys.transactions import Fence, KeyOperation, KeyTransaction, TxnResult
from raftreg.client.locking.leaders import LeaderFunction, blocking_leader
from raftreg.client.locking.lock import check_lock_arguments
from raftreg.client.locking.sync_lock import BlockingLock
from raftreg.client.process.blocks import entered_on_loop
from raftreg.client.process.loop_thread import _caller_state, shared_loop_thread
from raftreg.client.process.shutdown import stopping
from raftreg.client.records import Instances, ServiceInstance
from raftreg.client.services.calls import Balancer, ChosenInstance, InstanceCall, check_identity
from raftreg.client.services.load_balancing import Picker, round_robin
from raftreg.client.services.sync_http import HttpSession
from raftreg.client.serving.readiness import ReadyFunction, check_synchronous
from raftreg.client.serving.registration import InstanceSpec, RegisteredProgram
from raftreg.client.supervision import Health
from raftreg.client.sync_handle import ClientHandle

T = TypeVar("T")

# --- Methods are derived from those of `AsyncClient`, so that there is one implementation

P = ParamSpec("P")


class Blocking:
    """A synchronous wrapper around an asynchronous object."""

    def _wrapped(self) -> Any:
        """Return the wrapped object."""
        raise NotImplementedError


def called(
    function: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """Wrap a coroutine method as a blocking method."""

    @functools.wraps(function)
    def call(self: Blocking, /, *arguments: P.args, **named: P.kwargs) -> T:
        return shared_loop_thread().run(function(self._wrapped(), *arguments, **named))

    return call


def called_here(
    function: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """Like `called`, but avoid the thread switch if the coroutine completes without waiting.

    The coroutine is tried in the calling thread. It must await `on_loop` before it waits, creates a task or has any
    other effect that cannot be repeated, because it then starts again on the loop.
    """

    @functools.wraps(function)
    def call(self: Blocking, /, *arguments: P.args, **named: P.kwargs) -> T:
        coroutine = function(self._wrapped(), *arguments, **named)
        _caller_state.is_here = True
        try:
            coroutine.send(None)
        except StopIteration as result:
            return result.value  # type: ignore[no-any-return]
        finally:
            _caller_state.is_here = False
        # Tracers such as OpenTelemetry wrap a task's coroutine in `await`, which rejects one that has started.
        coroutine.close()
        return shared_loop_thread().run(function(self._wrapped(), *arguments, **named))

    return call


def iterated(
    function: Callable[Concatenate[Any, P], AsyncIterator[T]],
) -> Callable[Concatenate[Any, P], Iterator[T]]:
    """Wrap a method that returns an async iterator as one that returns a synchronous one."""

    @functools.wraps(function)
    def iterate(self: Blocking, /, *arguments: P.args, **named: P.kwargs) -> Iterator[T]:
        values: Any = function(self._wrapped(), *arguments, **named)
        loop_thread = shared_loop_thread()
        try:
            while True:
                # If the consumer has forked since the last value, this moves the client to the child's own loop.
                self._wrapped()
                loop_thread = shared_loop_thread()
                try:
                    yield loop_thread.run(values.__anext__())
                except StopAsyncIteration:
                    return
        except GeneratorExit:
            # Any other exception has ended or cancelled the iterator already.
            if not loop_thread.is_usable:
                raise
            if loop_thread.is_current:  # The garbage collector may run in any thread.
                loop_thread.submit(values.aclose())
            else:
                loop_thread.run(values.aclose())
            raise

    return iterate


class BlockingSettings(Blocking, Generic[T]):
    """The result of `Client.config`: the synchronous counterpart of `FollowedSettings`."""

    def __init__(self, handle: ClientHandle, settings: FollowedSettings[T]) -> None:
        self._handle = handle
        self._settings = settings

    def _wrapped(self) -> FollowedSettings[T]:
        self._handle.client()
        return self._settings

    @property
    def value(self) -> T:
        """The latest valid model."""
        return self._settings.value

    @value.setter
    def value(self, value: T) -> None:
        self._settings.value = value

    @property
    def age(self) -> float:
        """The seconds since a node confirmed the keys, or since the start if none has."""
        return self._settings.age

    def watch(self) -> Iterator[T]:
        """Yield `value` now and after each change, until the settings are closed."""
        return iterated(FollowedSettings[T].watch)(self)

    def on_change(self, callback: Callable[[T], object]) -> ChangeSubscription:
        """Call a function with `value` now and after each change, in a thread of its own."""
        return self._handle.keep_for(self._settings.on_change(callback))

    def close(self) -> None:
        """Stop watching. `value` remains readable."""
        shared_loop_thread().run(self._wrapped().close())


class BlockingRegistration:
    """The value of `Client.registered`: the synchronous counterpart of `RegisteredProgram`."""

    def __init__(self, program: RegisteredProgram) -> None:
        self._program = program
        self._loop_thread = shared_loop_thread()

    @property
    def id(self) -> str | None:
        """The instance ID, which is stable across restarts. None until the address is known."""
        return self._program.id

    @property
    def registered(self) -> bool:
        """Whether the registry had the instance at the last contact."""
        return self._program.registered

    def leave(self, *, told: bool = False) -> None:
        """Deregister the instance, then wait for the drain period. Idempotent."""
        if not self._loop_thread.is_usable:
            raise RuntimeError(f"Only the process that registered {self.id} can deregister it.")
        self._loop_thread.run(self._program.leave(told=told))


class KeyValues(Blocking):
    """The key-value store, available as `Client.kv`."""

    def __init__(self, client: "Client") -> None:
        self._handle = client._handle

    def _wrapped(self) -> AsyncKeyValues:
        return self._handle.client().kv

    get = called(AsyncKeyValues.get)
    list = called(AsyncKeyValues.list)
    put = called(AsyncKeyValues.put)
    delete = called(AsyncKeyValues.delete)
    history = called(AsyncKeyValues.history)
    rollback = called(AsyncKeyValues.rollback)
    watch = iterated(AsyncKeyValues.watch)

    def txn(
        self, operations: Iterable[KeyOperation], *, lock: Fence | None = None, why: str | None = None
    ) -> TxnResult:
        """Apply all of the operations, or none. See `AsyncKeyValues.txn`."""
        # A generator of operations is the application's code, which must not run on the background loop.
        transaction = KeyTransaction(operations, lock)
        return shared_loop_thread().run(self._wrapped()._commit(transaction, why))

    def update(self, key: str, change: Callable[[bytes | None], bytes], *, why: str | None = None) -> bytes:
        """Atomically replace the value with `change(value)`. See `AsyncKeyValues.update`."""
        update = KeyUpdate(self._wrapped(), key, why)
        while True:
            # On the background loop, a slow function would delay the renewals of other threads' locks.
            value = change(shared_loop_thread().run(update.read()))
            if shared_loop_thread().run(update.write(value)):
                return value


class Client(Blocking):
    """The synchronous counterpart of `AsyncClient`, with the same arguments and methods.

    It is thread-safe, and keeps working after a fork.
    """

    def __init__(
        self,
        addresses: str | Iterable[str] | None = None,
        *,
        timeout: float | None = 5.0,
        cache_dir: str | Path | None = None,
        token: str | None = None,
        ca_file: str | Path | None = None,
        client_cert: str | Path | None = None,
        client_key: str | Path | None = None,
    ) -> None:
        self._arguments: dict[str, Any] = {
            "addresses": addresses if isinstance(addresses, str | None) else tuple(addresses),
            "timeout": timeout,
            "cache_dir": cache_dir,
            "token": token,
            "ca_file": ca_file,
            "client_cert": client_cert,
            "client_key": client_key,
        }
        self._client = AsyncClient(**self._arguments)
        self._handle = ClientHandle(self._client)
        self.kv = KeyValues(self)

    def _wrapped(self) -> AsyncClient:
        return self._handle.client()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @property
    def stats(self) -> Stats:
        """Request counters of this client."""
        return self._client.stats

    def health(self) -> Health:
        """Return the state of all watches. See `AsyncClient.health`."""
        return self._wrapped().health()

    def close(self) -> None:
        """Stop all watches and close the connections. See `AsyncClient.close`."""
        self._handle.close()

    lookup = called_here(AsyncClient.lookup)
    watch = iterated(AsyncClient.watch)
    events = iterated(AsyncClient.events)

    def pick(
        self,
        service: str,
        *,
        tag: str | None = None,
        by: Picker = round_robin,
        prefer: Mapping[str, str] | None = None,
        max_age: float | None = None,
        dc: str | None = None,
    ) -> ServiceInstance:
        """Return a healthy instance, chosen by the load balancer `by`. See `AsyncClient.pick`."""
        balancer = Balancer(service, tag, by, prefer or {})
        found = self.lookup(service, max_age=max_age, dc=dc)
        # `by` may be the application's code, which must not run on the background loop.
        return balancer.choose(found, self._client._lookups.of(dc).calls(service), ()).instance

    def _choose(self, balancer: Balancer, tried: Sequence[ServiceInstance]) -> ChosenInstance:
        found = self.lookup(balancer.service)
        return balancer.choose(found, self._client._lookups.calls(balancer.service), tried)

    def on_change(
        self,
        service: str,
        callback: Callable[[Instances], object],
        *,
        tag: str | None = None,
        dc: str | None = None,
    ) -> ChangeSubscription:
        """Call a function with the result of `lookup` now and after each change, in a thread of its own."""
        subscription = shared_loop_thread().run(self._wrapped().on_change(service, callback, tag=tag, dc=dc))
        return self._handle.keep_for(subscription)

    @contextmanager
    def registered(
        self,
        service: str,
        *,
        port: int,
        address: str | None = None,
        tags: Sequence[str] = (),
        meta: Mapping[str, str] | None = None,
        weight: int = 1,
        ttl: float = 10.0,
        drain: float = 2.0,
        required: bool = False,
        ready: ReadyFunction | None = None,
    ) -> Iterator[BlockingRegistration]:
        """Keep this program registered during the block. See `AsyncClient.registered`.

        Heartbeats are sent from a background thread. SIGTERM is handled only if the main thread enters the block.
        """
        check_synchronous(ready)
        spec = InstanceSpec(service, port, address, tags, meta or {}, weight, ttl, drain, required, ready)
        try:
            stopping.come_first(without_handler=True)
            with entered_on_loop(self._wrapped()._registered_program(spec)) as program:
                yield BlockingRegistration(program)
        finally:
            stopping.restore_if_unused()

    def config(self, prefix: str, model: type[T], *, instance: str | None = None) -> BlockingSettings[T]:
        """Return live settings, built from the keys under the prefix. See `AsyncClient.config`."""
        client = self._wrapped()
        settings = FollowedSettings(client._requests, client._disk_cache, prefix, model, instance)
        # The caller may be importing a package that the model imports too, which would block any other thread.
        settings._build_defaults()
        shared_loop_thread().run(client._follow(settings))
        return BlockingSettings(self._handle, settings)

    def identity(self, service: str) -> MeshIdentity:
        """Return TLS contexts for mutual TLS as `service`. See `AsyncClient.identity`."""
        identity = shared_loop_thread().run(self._wrapped().identity(service))
        identity._before_use = self._handle.client  # keeps the client open for the identity's contexts
        return identity

    def lock(self, key: str, *, wait: float | None = None, ttl: float = 10.0) -> BlockingLock:
        """Return a context manager that holds a distributed lock. See `AsyncClient.lock`.

        Losing the lock cannot interrupt the block, so check `held`. LockLost is raised at the end of the block.
        """
        check_lock_arguments(key, ttl, wait)
        return BlockingLock(lambda: self._wrapped().lock(key, wait=wait, ttl=ttl))

    def leader(self, key: str, *, ttl: float = 10.0) -> Callable[[Callable[P, T]], LeaderFunction[P, T]]:
        """Return a decorator for leader election: the function starts once this program holds the lock `key`.

        Losing the lock cannot interrupt the function, so it must check its own `lock.held` and return. LockLost is
        raised then.
        """
        check_lock_arguments(key, ttl)
        return lambda function: blocking_leader(function, key, lambda: self._wrapped()._leader_lock(key, ttl))

    def http(
        self,
        service: str,
        *,
        tag: str | None = None,
        by: Picker = round_robin,
        prefer: Mapping[str, str] | None = None,
        identity: MeshIdentity | None = None,
        keep_cookies: bool | None = None,
    ) -> HttpSession:
        """Return an HTTP session that balances requests over a service's instances. Pass paths as URLs.

        A failed request is retried at another instance if that is safe. With `identity`, requests use mutual TLS.
        All callers share the session, which closes with this client. Unless `keep_cookies` is False, they also share
        the cookies that it receives. If it is None, the first such cookie causes a warning.
        """
        balancer = Balancer(service, tag, by, prefer or {})
        check_identity(identity)
        return HttpSession(
            lambda: self._client._http(balancer, identity, keep_cookies=keep_cookies),
            prepare=self._wrapped,
        )

    @contextmanager
    def using(
        self,
        service: str,
        *,
        tag: str | None = None,
        by: Picker = round_robin,
        prefer: Mapping[str, str] | None = None,
    ) -> Iterator[ServiceInstance]:
        """Pick an instance for one call, and record the outcome. See `AsyncClient.using`."""
        chosen = self._choose(Balancer(service, tag, by, prefer or {}), ())
        with InstanceCall(chosen.instance, chosen.calls) as instance:
            yield instance
