"""Runs Nacos clients and fargo, each on a host of its own in a private network.

A program reads commands as JSON lines: [command, name, value]. It prints "> " and [kind, value], where the kind is
"result", or "service NAME" or "config NAME" for a call of a listener. A rejection is the result "error CODE".
"""

import json
import os
import subprocess
import threading
from collections import defaultdict
from itertools import count
from pathlib import Path

from tests.e2e.cluster import wait_until
from tests.interop.installed import CLIENTS, python_of
from tests.interop.private_network import PrivateNetwork

_JAVA = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx256m", "-Dfile.encoding=UTF-8"]
_SCRIPTS = {"nacos-python": "driver.py", "nacos-rust": "rust_driver.py"}
_START_S = 300


class Program:
    """A running client. `heard` has the values that it has printed, by kind."""

    def __init__(self, command, home, address):
        self.address, self.heard, self._log = address, defaultdict(list), home / "output.log"
        environ = {"PATH": os.environ["PATH"], "HOME": str(home)}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        self.process = subprocess.Popen(command, cwd=home, env=environ, encoding="utf-8", **pipes)
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self):
        with self._log.open("w", buffering=1) as log:
            for line in self.process.stdout:
                log.write(line)
                if line.startswith("> "):
                    kind, value = json.loads(line[2:])
                    self.heard[kind].append(value)

    def __call__(self, command, name="", value=None):
        """Run a command and return its result."""
        results = self.heard["result"]
        before = len(results)
        print(json.dumps([command, name, value]), file=self.process.stdin, flush=True)
        wait_until(command, lambda: len(results) > before or self.process.poll() is not None, _START_S)
        assert len(results) > before, self._log.read_text()[-5000:]
        return results[before]

    def wait_for(self, kind, is_wanted):
        """Wait until the last call of a listener has the wanted value."""
        heard = self.heard[kind]
        wait_until(f"a push for {kind}", lambda: bool(heard) and is_wanted(heard[-1]))


def _linked(program, home):
    """The Go client keeps its cache beside its program, where other hosts and later runs would find it."""
    (home / program.name).symlink_to(program)
    return home / program.name


class Hosts:
    """Starts programs that use the servers, a list of HOST:PORT. The test's own address is 10.0.0.1."""

    def __init__(self, folder: Path, servers: str):
        self._folder, self._servers = folder, servers
        self._network, self._numbers = PrivateNetwork(folder), count(11)

    def _start(self, command_for):
        number = next(self._numbers)
        home, address = self._folder / f"host{number}", f"10.0.0.{number}"
        home.mkdir()
        return Program([*self._network.add_host(home.name, address), *command_for(home)], home, address)

    def _java(self, name, *words):
        path = f"{CLIENTS / name}:{CLIENTS / name}/lib/*"
        return self._start(lambda home: [*_JAVA, f"-Duser.home={home}", "-cp", path, *words])

    def library(self, name, password="", namespace="", options=()):
        """Start the driver of a library, by its name in install.sh. `options` are for the JVM, or fargo's format."""
        arguments = self._servers, namespace, password
        if name in _SCRIPTS:
            return self._start(
                lambda _: [python_of(name), Path(__file__).with_name(_SCRIPTS[name]), *arguments]
            )
        if name == "nacos-go":
            return self._start(lambda home: [_linked(CLIENTS / name / "client", home), *arguments])
        if name == "fargo":
            urls = ",".join(f"http://eureka:{password}@{one}/eureka" for one in self._servers.split(","))
            return self._start(lambda _: [CLIENTS / name / "client", urls, *(options or ["xml"])])
        if name == "nacos-node":
            node = ["env", f"NODE_PATH={CLIENTS / name}/node_modules", "node"]
            return self._start(lambda _: [*node, Path(__file__).with_name("driver.js"), *arguments])
        return self._java(name, *options, "Driver", *arguments)

    def spring(self, password=""):
        """Start the application `orders` on port 8080."""
        settings = {"application.name": "orders", "config.import": "optional:nacos:orders.yml"}
        settings |= {"cloud.nacos.server-addr": self._servers, "cloud.loadbalancer.cache.enabled": "false"}
        if password:
            settings |= {"cloud.nacos.username": "nacos", "cloud.nacos.password": password}
        words = [f"--spring.{name}={value}" for name, value in settings.items()]
        return self._java("nacos-spring", "orders.Orders", *words)

    def dubbo(self, password="", port=None):
        """Start a provider on that port, or a consumer."""
        first, _, others = self._servers.partition(",")
        query = [f"backup={others}"] * bool(others) + ["username=nacos", f"password={password}"] * bool(
            password
        )
        address = f"nacos://{first}?{'&'.join(query)}".removesuffix("?")
        return self._java("nacos-dubbo", "greeter.Greeter", address, *([str(port)] if port else []))
