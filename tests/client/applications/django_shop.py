"""A Django application that uses the client at import and in its view."""

import os
import time
from dataclasses import dataclass

from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import JsonResponse
from django.urls import path

from raftreg.client import Client, plugins

SERVICE = os.environ["SERVICE"]
DRAIN_S = float(os.environ.get("DRAIN_S", "0.1"))


@dataclass
class Settings:
    limit: int = 0


registry = Client()
application = plugins.wsgi.registered(
    get_wsgi_application(), SERVICE, port=int(os.environ["PORT"]), registry=registry, ttl=600, drain=DRAIN_S
)
settings = registry.config(f"{SERVICE}/", Settings, instance=plugins.instance_id(SERVICE))


def describe(request):
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")  # Django rejects this if it sees a running event loop.
    return JsonResponse(
        {
            "limit": settings.value.limit,
            "instances": [instance.id for instance in registry.lookup(SERVICE)],
            "id": plugins.instance_id(SERVICE),
            "pid": os.getpid(),
        }
    )


def hang(request):
    registry.kv.put(f"{SERVICE}-hangs", "")
    time.sleep(600)


urlpatterns = [path("", describe), path("hang", hang)]
