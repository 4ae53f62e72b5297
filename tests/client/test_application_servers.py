"""The client works under the servers and workers with which Python applications are deployed."""

import os
import re
import shlex
import signal
import socket
import time
from pathlib import Path

import pytest

from raftreg.client import Client
from tests.client.following import Consumer, eventually
from tests.client.servers import (
    GUNICORN,
    SERVERS,
    UWSGI,
    describe,
    is_alive,
    needs_uwsgi,
    running,
    workers_that_see,
)
from tests.client.test_registration import free_port


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[needs_uwsgi] if "uwsgi" in name else []) for name in SERVERS]
)
def test_application_is_registered_and_current_from_start_to_sigterm(name, node, registry, tmp_path, capfd):
    port = free_port()
    instance_id = f"{name}-127.0.0.1-{port}"
    worker_count = 1 if name == "runserver" else 2
    registry.kv.put(f"{name}/limit", "1")
    with running(SERVERS[name].format(port=port), tmp_path, node, SERVICE=name, PORT=str(port)) as server:
        eventually(lambda: describe(port).get("instances") == [instance_id])
        assert instance_id == describe(port)["id"]
        lookups = Consumer(registry.watch(name))

        registry.kv.put(f"{name}/limit", "2")
        old_workers = workers_that_see(2, port, worker_count)

        def have_old_workers_ended():
            if name == "runserver":  # It misses changes until it has scanned all files once.
                (tmp_path / "django_shop.py").touch()
            return not any(is_alive(pid) for pid in old_workers)

        if name != "runserver":
            server.send_signal(signal.SIGHUP)
        eventually(have_old_workers_ended)
        workers_that_see(2, port, worker_count)
        registry.kv.put(f"{name}/limit", "3")
        workers_that_see(3, port, worker_count)
        eventually(lambda: describe(port).get("instances") == [instance_id])
        if name != "runserver":  # It closes its port during a reload.
            assert {1} == {len(instances) for instances in lookups.values}

        server.terminate()
        server.wait(60)
        eventually(lambda: not registry.lookup(name).all)  # long before the TTL expires
    assert "Traceback" not in capfd.readouterr().err


@pytest.mark.parametrize("patch", ["first", "last", "never"])
def test_preloaded_application_works_whenever_gevent_patches(patch, node, registry, tmp_path, capfd):
    port = free_port()
    service = f"gevent-{patch}"
    command = f"-m gunicorn -k gevent --preload -w2 -b 127.0.0.1:{port} gevent_shop"
    registry.kv.put(f"{service}/limit", "1")
    with running(command, tmp_path, node, SERVICE=service, PORT=str(port), PATCH=patch) as server:
        workers_that_see(1, port, 2)
        eventually(lambda: registry.lookup(service))

        registry.kv.put(f"{service}/limit", "2")  # The application is not ready with this limit.
        workers_that_see(2, port, 2)
        eventually(lambda: not registry.lookup(service))
        registry.kv.put(f"{service}/limit", "3")
        eventually(lambda: registry.lookup(service))

        server.terminate()
        assert 0 == server.wait(20)
        assert not registry.lookup(service, max_age=0).all
    assert "Traceback" not in capfd.readouterr().err


@pytest.mark.parametrize("name", ["gunicorn-sync", "gunicorn-hidden-master", "uvicorn"])
def test_workers_drain_when_all_processes_get_sigterm(name, node, registry, tmp_path):
    """systemd signals every process, and then the master signals its workers again."""
    port = free_port()
    service = f"systemd-{name}"
    command = SERVERS[name].format(port=port)
    with running(command, tmp_path, node, SERVICE=service, PORT=str(port), DRAIN_S="60") as server:
        workers_that_see(0, port, 2)
        eventually(lambda: registry.lookup(service))
        os.killpg(server.pid, signal.SIGTERM)
        eventually(lambda: not registry.lookup(service).all)
        time.sleep(1.5)  # Both masters pass the signal on within a second.
        assert describe(port)


@needs_uwsgi
def test_uwsgi_serves_a_second_caller_with_the_options_of_the_manual(node, registry, tmp_path):
    """An idle connection in the first caller's pool must not occupy the only worker."""
    manual = (Path(__file__).parents[2] / "docs/python-environments.md").read_text()
    row = re.search(r"^\| uWSGI.*", manual, re.MULTILINE)[0]
    port = free_port()
    service = f"pooled-{port}"
    command = UWSGI.replace("--http-socket", "--" + re.search(r"http\d*-socket", row)[0]).format(port=port)
    command += " -p1 --socket-timeout 600"
    for option, value in re.findall(r"`([\w-]+) = (.+?)`", row):
        command += f" --{option} {shlex.quote(value)}"
    with running(command, tmp_path, node, SERVICE=service, PORT=str(port)), Client(node.address) as second:
        eventually(lambda: registry.lookup(service))
        for caller in (registry, second):
            assert "close" == caller.http(service).get("/", timeout=20).headers["Connection"]


@needs_uwsgi
@pytest.mark.parametrize("processes", ["--master -p1", "-p1"])
def test_uwsgi_deregisters_while_its_only_worker_is_busy(processes, node, registry, tmp_path):
    port = free_port()
    service = f"busy-{port}"
    command = UWSGI.replace("--master -p2", processes).format(port=port)
    with running(command, tmp_path, node, SERVICE=service, PORT=str(port)) as server:
        eventually(lambda: registry.lookup(service))
        with socket.create_connection(("127.0.0.1", port)) as connection:
            connection.sendall(b"GET /hang HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n")
            eventually(lambda: registry.kv.get(f"{service}-hangs"))
            server.terminate()
            server.wait(60)
        eventually(lambda: not registry.lookup(service).all)
        assert not registry.lookup(service)


@needs_uwsgi
@pytest.mark.parametrize("loading", ["", "--lazy-apps"])
def test_client_survives_a_subprocess_after_uwsgi_has_patched(loading, node, registry, tmp_path, capfd):
    port = free_port()
    service = f"patched-{port}"
    command = UWSGI.replace("-p2", "-p1").replace("django_shop", "subprocess_shop").format(port=port)
    command += f" --gevent 10 --gevent-monkey-patch {loading}"
    registry.kv.put(f"{service}/limit", "1")
    with running(command, tmp_path, node, SERVICE=service, PORT=str(port)):
        eventually(lambda: registry.lookup(service))
        assert {"before": "1", "after": "1"} == describe(port)
    assert "Traceback" not in capfd.readouterr().err


@needs_uwsgi
def test_uwsgi_is_registered_while_it_has_no_workers(node, registry, tmp_path, capfd):
    port = free_port()
    command = UWSGI.replace("-p2", "-p1 --cheap --idle 1").format(port=port)
    with running(command, tmp_path, node, SERVICE="idle", PORT=str(port)) as server:
        eventually(lambda: registry.lookup("idle"))
        worker = describe(port)["pid"]
        eventually(lambda: not is_alive(worker))
        assert registry.lookup("idle", max_age=0)
        server.terminate()
        server.wait(60)
        eventually(lambda: not registry.lookup("idle").all)
    assert "Traceback" not in capfd.readouterr().err


@needs_uwsgi
def test_uwsgi_deregisters_after_a_graceful_shutdown(node, registry, tmp_path):
    port = free_port()
    command = UWSGI.format(port=port) + " --hook-master-start 'unix_signal:15 gracefully_kill_them_all'"
    with running(command, tmp_path, node, SERVICE="graceful", PORT=str(port)) as server:
        workers_that_see(0, port, 2)
        eventually(lambda: registry.lookup("graceful"))
        server.terminate()
        server.wait(60)
        eventually(lambda: not registry.lookup("graceful").all)
        assert not registry.lookup("graceful")


def test_celery_prefork_worker_follows_a_setting_and_takes_a_lock(node, registry, tmp_path):
    registry.kv.put("celery/limit", "1")
    registry.kv.put("celery-saw", "nothing")
    command = "-m celery -A celery_shop worker --pool prefork -c2 --without-mingle --without-gossip"
    with running(command, tmp_path, node) as worker:
        eventually(lambda: registry.kv.get("celery-saw").text == "1")
        assert registry.kv.get("celery-lock").session
        registry.kv.put("celery/limit", "2")
        eventually(lambda: registry.kv.get("celery-lock") is None)
        assert "2" == registry.kv.get("celery-saw").text
        worker.terminate()
        assert 0 == worker.wait(60)


@needs_uwsgi
@pytest.mark.parametrize(("option", "warns"), [("", True), ("--gevent 10", False)])
def test_client_warns_if_uwsgi_does_not_run_its_greenlet(option, warns, node, registry, tmp_path, capfd):
    port = free_port()
    service = f"greenlets-{port}"
    application = "from gevent import monkey; monkey.patch_all(); from subprocess_shop import application"
    (tmp_path / "patching_shop.py").write_text(application)
    command = UWSGI.replace("-p2", f"-p1 {option}").replace("django_shop", "patching_shop").format(port=port)
    registry.kv.put(f"{service}/limit", "1")
    with running(command, tmp_path, node, SERVICE=service, PORT=str(port)):
        eventually(lambda: describe(port))
    assert warns == ("Set uWSGI's option `gevent`" in capfd.readouterr().err)


@needs_uwsgi
@pytest.mark.parametrize("thread", ["loop", "callback"])
def test_uwsgi_forks_only_after_the_clients_threads_have_exited(thread, node, tmp_path):
    """A thread that uses the GIL at the fork makes the worker hang, perhaps much later."""
    port = free_port()
    command = UWSGI.replace("-p2", "-p1").replace("django_shop", "threads_shop").format(port=port)
    with running(command, tmp_path, node, BUSY=thread):
        eventually(lambda: describe(port))
        assert {"thread_was_running": False} == describe(port)


@needs_uwsgi
def test_plugin_warns_if_uwsgis_master_cannot_send_heartbeats(node, registry, tmp_path, capfd):
    port = free_port()
    service = f"cheap-{port}"
    command = UWSGI.replace("django_shop", "subprocess_shop").format(port=port)
    command += " --cheap --gevent 10 --gevent-early-monkey-patch"
    with running(command, tmp_path, node, SERVICE=service, PORT=str(port)):
        eventually(lambda: registry.lookup(service).all)
    assert "Remove uWSGI's options `cheap` and `idle`" in capfd.readouterr().err


@pytest.mark.parametrize("name", ["gunicorn-preload", pytest.param("uwsgi", marks=needs_uwsgi)])
def test_workers_repeat_a_callback_that_was_running_at_their_fork(name, node, registry, tmp_path, capfd):
    port = free_port()
    service = f"callback-{name}"
    command = SERVERS[name].replace("django_shop", "slow_callback_shop").format(port=port)
    registry.kv.put(f"{service}/limit", "1")
    with running(command, tmp_path, node, SERVICE=service):
        assert 2 == len(workers_that_see(1, port, 2))
    warnings = capfd.readouterr().err
    assert "still runs while this process forks" in warnings
    assert (name == "uwsgi") == ("Set uWSGI's option `lazy-apps`" in warnings)


def test_a_hidden_master_may_recycle_its_only_worker(node, registry, tmp_path):
    port = free_port()
    command = SERVERS["gunicorn-hidden-master"].replace("-w2", "-w1 --max-requests 1").format(port=port)
    with running(command, tmp_path, node, SERVICE="recycled", PORT=str(port)):
        eventually(lambda: registry.lookup("recycled"))
        lookups = Consumer(registry.watch("recycled"))
        workers_that_see(0, port, 2)
        assert {1} == {len(instances) for instances in lookups.values}


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(f"{GUNICORN} -w1 -k gevent --preload", id="gunicorn"),
        pytest.param(f"{UWSGI} -p1 --gevent 10", id="uwsgi", marks=needs_uwsgi),
    ],
)
def test_the_new_worker_of_a_patched_master_begins_with_current_settings(command, node, registry, tmp_path):
    port = free_port()
    service = f"respawned-{port}"
    command = command.replace("django_shop", "callback_only_shop").format(port=port)
    with running(command, tmp_path, node, SERVICE=service):
        (worker,) = workers_that_see(0, port, 1)
        registry.kv.put(f"{service}/limit", "1")
        workers_that_see(1, port, 1)
        os.kill(worker, signal.SIGKILL)
        eventually(lambda: not is_alive(worker))
        assert 1 == describe(port)["limit"]


REPORTING_APPLICATION = """
import os
from django_shop import SERVICE, application, registry, settings

settings.on_change(lambda value: registry.kv.put(f"{SERVICE}-saw-{value.limit}/{os.getpid()}", ""))
"""


@needs_uwsgi
@pytest.mark.parametrize("helper", ["--mule", "--spooler spool"])
def test_callbacks_continue_in_the_helper_processes_of_uwsgi(helper, node, registry, tmp_path, capfd):
    port = free_port()
    service = f"helper-{port}"
    (tmp_path / "spool").mkdir()
    (tmp_path / "django_reporting.py").write_text(REPORTING_APPLICATION)
    command = UWSGI.replace("django_shop", f"django_reporting {helper}").format(port=port)
    with running(command, tmp_path, node, SERVICE=service, PORT=str(port)):
        workers_that_see(0, port, 2)
        registry.kv.put(f"{service}/limit", "1")
        # The processes are the master, two workers and the helper.
        eventually(lambda: len(registry.kv.list(f"{service}-saw-1/")) == 4)
    assert "Traceback" not in capfd.readouterr().err


def test_gunicorn_deregisters_if_the_application_fails_to_load_after_the_plugin(node, registry, tmp_path):
    port = free_port()
    (tmp_path / "django_broken.py").write_text("import django_shop; raise ImportError")
    command = f"-m gunicorn -b 127.0.0.1:{port} django_broken"
    with running(command, tmp_path, node, SERVICE="broken", PORT=str(port)) as server:
        assert 3 == server.wait(60)  # gunicorn's exit code for a worker that failed to boot
    assert not registry.lookup("broken").all
