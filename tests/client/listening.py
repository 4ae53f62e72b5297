"""A program that listens on a port, and can die."""

import asyncio
import threading
import time

from aiohttp import ClientSession, web


class Program:
    """A web server in a thread, as a context manager. `count` tells how many requests it got."""

    def __init__(self, handler=None):
        self.count = 0
        self._handler = handler or self._answer
        self._loop = asyncio.new_event_loop()
        self._started = threading.Event()
        self._thread = threading.Thread(target=self._loop.run_forever)

    def __enter__(self):
        self._thread.start()
        asyncio.run_coroutine_threadsafe(self._start(), self._loop).result(10)
        return self

    def __exit__(self, *error):
        self.die()

    def die(self):
        """End at once; connections break off."""
        if self._thread.is_alive():
            asyncio.run_coroutine_threadsafe(self._stop(), self._loop).result(10)
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    async def _start(self):
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", self._handler)
        self._runner = web.AppRunner(app, shutdown_timeout=0)
        await self._runner.setup()
        site = web.TCPSite(self._runner, "127.0.0.1", 0)
        await site.start()
        self.port = site._server.sockets[0].getsockname()[1]

    async def _stop(self):
        await self._runner.cleanup()

    async def _answer(self, request):
        self.count += 1
        return web.json_response({"port": self.port, "path": request.path, "host": request.headers["Host"]})


class Gateway(Program):
    """Passes requests on to a node. It can delay them, or pretend that the cluster has no leader."""

    delay_s = 0
    leaderless_until = 0

    def __init__(self, node):
        super().__init__(self._forward)
        self._node = node
        self.paths = []

    @property
    def address(self):
        return f"127.0.0.1:{self.port}"

    async def _forward(self, request):
        self.paths.append(request.path)
        body = await request.read()
        await asyncio.sleep(self.delay_s)
        target = request.rel_url.without_query_params("index")  # A blocking query would delay the shutdown.
        async with (
            ClientSession() as session,
            session.request(request.method, f"http://{self._node.address}{target}", data=body) as reply,
        ):
            headers = {name: value for name, value in reply.headers.items() if name.startswith("X-")}
            if time.monotonic() < self.leaderless_until:
                return web.Response(status=503, text="No cluster leader", headers=headers)
            return web.Response(status=reply.status, body=await reply.read(), headers=headers)
