"""A Celery application that loads its settings before the pool forks. It sends its one task to itself."""

from dataclasses import dataclass

from celery import Celery, signals

from raftreg.client import Client


@dataclass
class Settings:
    limit: int = 0


app = Celery(broker="memory://")
registry = Client()
settings = registry.config("celery/", Settings)


@app.task
def report_limits():
    with registry.lock("celery-lock"):
        for value in settings.watch():
            registry.kv.put("celery-saw", str(value.limit))
            if value.limit == 2:
                return


@signals.worker_ready.connect
def send_task(**details):
    report_limits.delay()
