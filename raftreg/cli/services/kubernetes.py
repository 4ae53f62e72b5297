"""`raftreg kubernetes sync`: keeps the pods of a namespace and the registry's instances in one catalog."""

import asyncio
import signal
from contextlib import AsyncExitStack, suppress

import click

from raftreg.cli.common import output
from raftreg.cli.common.environment import client_for, find_token
from raftreg.cli.common.options import CommandGroup, find_tls, http_address
from raftreg.cli.common.transport import CommandFailed
from raftreg.clock import SystemClock


@click.group(cls=CommandGroup)
def kubernetes() -> None:
    """Synchronize services with Kubernetes."""


@kubernetes.command()
@click.option("--cluster", metavar="NAME", required=True, help="A unique name for this Kubernetes cluster.")
@click.option("--namespace", metavar="NAME", help="The namespace to serve.  [that of the pod or the context]")
@click.option("--dry-run", is_flag=True, help="Print the planned changes and exit.")
@http_address
def sync(cluster: str, namespace: str | None, dry_run: bool, http_addr: str | None) -> None:
    """Register the pods of labelled Services, and add registered instances to Services as EndpointSlices.

    Uses KUBECONFIG if it is set, else the pod's service account, else ~/.kube/config. Runs until it is stopped.
    Several replicas elect one writer.

    \b
      kubectl label service user raftreg/register=true raftreg/import=true
      raftreg kubernetes sync --cluster prod --dry-run
      raftreg kubernetes sync --cluster prod --namespace shop
    """
    urls = [address.url for address in client_for(http_addr).addresses]
    asyncio.run(_sync(cluster, namespace, urls, dry_run=dry_run))


async def _sync(cluster: str, namespace: str | None, urls: list[str], *, dry_run: bool) -> None:
    # Imported late, because `raftreg --help` loads this module, and the Kubernetes client is optional.
    from raftreg.client.core.transport import Requests
    from raftreg.kubernetes.plan import SyncScope
    from raftreg.runtime.logs import configure

    SyncScope(cluster, "default" if namespace is None else namespace)
    try:
        from raftreg.kubernetes.api_server import KubernetesApi
        from raftreg.kubernetes.sync import NamespaceSync
    except ImportError as error:
        text = f"The sync needs more packages ({error}). In the clone, run `pip install '.[kubernetes]'`."
        raise CommandFailed(text) from None
    async with AsyncExitStack() as stack:
        api = KubernetesApi(namespace)
        stack.push_async_callback(api.aclose)
        requests = Requests(urls, SystemClock(), find_token(), find_tls())
        stack.push_async_callback(requests.close)
        syncer = NamespaceSync(api, requests, SyncScope(cluster, api.namespace))
        if dry_run:
            lines, problems = await syncer.dry_run()
            for line in lines or ["No changes."]:
                output.say(line)
            for problem in problems:
                output.warn(problem.text)
            if any(problem.status == "critical" for problem in problems):
                raise CommandFailed("The plan is incomplete.")
            return
        configure("info", as_json=False)
        task = asyncio.create_task(syncer.run())
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        with suppress(asyncio.CancelledError):
            await task
