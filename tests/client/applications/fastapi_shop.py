"""The same as `django_shop`, with FastAPI and a module-level AsyncClient."""

import os
from contextlib import asynccontextmanager
from dataclasses import dataclass

from fastapi import FastAPI

from raftreg.client import AsyncClient, plugins

SERVICE = os.environ["SERVICE"]
DRAIN_S = float(os.environ.get("DRAIN_S", "0.1"))
registry = AsyncClient()


@dataclass
class Settings:
    limit: int = 0


@asynccontextmanager
async def lifespan(app):
    async with registry:
        app.state.settings = await registry.config(
            f"{SERVICE}/", Settings, instance=plugins.instance_id(SERVICE)
        )
        yield


app = FastAPI(
    lifespan=plugins.starlette.registered(
        SERVICE, port=int(os.environ["PORT"]), inner=lifespan, registry=registry, ttl=600, drain=DRAIN_S
    )
)


@app.get("/")
async def describe():
    return {
        "limit": app.state.settings.value.limit,
        "instances": [instance.id for instance in await registry.lookup(SERVICE)],
        "id": plugins.instance_id(SERVICE),
        "pid": os.getpid(),
    }
