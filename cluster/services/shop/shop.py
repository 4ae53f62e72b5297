"""The service `shop`, with FastAPI: `PORT=5001 python shop.py`.

It calls `stock` by name, follows its settings, and runs a job in one of its instances.
"""

import asyncio
import logging
import os
from contextlib import asynccontextmanager

import httpx
import uvicorn
from fastapi import FastAPI, HTTPException, Request
from pydantic import BaseModel, Field

from raftreg.client import AsyncClient, RaftregError, plugins

PORT = int(os.environ.get("PORT", "5001"))

log = logging.getLogger("shop")
registry = AsyncClient()  # reads RAFTREG_HTTP_ADDR and RAFTREG_HTTP_TOKEN_FILE


class Settings(BaseModel):
    currency: str  # required
    discount: int = Field(default=0, ge=0, le=100)  # percent


@registry.leader("shop/jobs/report")
async def report():
    while True:
        try:
            await registry.kv.put("shop/jobs/reporter", str(os.getpid()))
        except RaftregError as error:
            log.warning("The report failed: %s", error)
        await asyncio.sleep(5)


def log_failure(job: asyncio.Task):
    if not job.cancelled():
        log.error("The job has ended.", exc_info=job.exception())


@asynccontextmanager
async def lifespan(app: FastAPI):
    # A closed httpx client cannot be opened again, so each start of the application needs a new one.
    http = httpx.AsyncClient(transport=plugins.httpx.AsyncServiceTransport(registry, "stock"))
    async with registry, http:
        settings = await registry.config("shop/settings/", Settings)
        job = asyncio.create_task(report())
        job.add_done_callback(log_failure)
        try:
            yield {"http": http, "settings": settings}
        finally:
            job.cancel()
            await asyncio.wait([job])  # so that the lock is released before the client closes


app = FastAPI(lifespan=plugins.starlette.registered("shop", port=PORT, inner=lifespan, registry=registry))


@app.get("/offers/{number}")
async def offer(number: int, request: Request):
    try:
        response = await request.state.http.get(f"http://stock/items/{number}")
    except httpx.TransportError as error:
        raise HTTPException(503, f"stock is unavailable: {error}") from error
    if response.status_code == 404:
        raise HTTPException(404, "no such item")
    item = response.raise_for_status().json()
    settings = request.state.settings.value
    price = item["price"] * (100 - settings.discount) / 100
    return {"name": item["name"], "price": f"{price:.2f} {settings.currency}"}


if __name__ == "__main__":
    uvicorn.run(app, port=PORT)
