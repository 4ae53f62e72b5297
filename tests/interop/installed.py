"""Locations of the clients that `install.sh` installs, and marks that skip tests when one is missing."""

import os
import shutil
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
CLIENTS = ROOT / ".clients"
CONSUL = CLIENTS / "consul" / "usr" / "bin" / "consul"
PROMETHEUS = CLIENTS / "prometheus" / "package" / "bin" / "prometheus"
TRAEFIK = CLIENTS / "traefik" / "package" / "bin" / "traefik"
ENVOY = CLIENTS / "envoy" / "bin" / "envoy"
VAULT = CLIENTS / "vault" / "package" / "bin" / "vault"
NOMAD = CLIENTS / "nomad" / "package" / "bin" / "nomad"
TERRAFORM = CLIENTS / "terraform" / "package" / "bin" / "terraform"
TERRAFORM_PROVIDERS = CLIENTS / "terraform" / "provider" / "package" / "plugins"
HAPROXY = CLIENTS / "haproxy"
POSTGRES = Path("/usr/lib/postgresql/15/bin")
LONG = "RAFTREG_CLIENTS"  # set to `all`, the clients whose tests take longer run too


def needs(*names: str) -> pytest.MarkDecorator:
    """Skip the test unless these programs are installed. pytest prints the reason in the last lines of a run."""
    missing = [name for name in names if not (CLIENTS / name / "installed").exists()]
    return pytest.mark.skipif(bool(missing), reason="; ".join(map(_why_missing, missing)))


def _why_missing(name: str) -> str:
    if (CLIENTS / f"{name}.log").exists():
        return f"{name} could not be installed: see .clients/{name}.log"
    return f"{name} is not installed: run tests/interop/install.sh {name}"


def needs_program(path: str | Path) -> pytest.MarkDecorator:
    """Skip the test unless this program is installed."""
    return pytest.mark.skipif(shutil.which(str(path)) is None, reason=f"{path} is not installed")


def takes_long() -> pytest.MarkDecorator:
    """Skip the test unless the long ones are wanted."""
    return pytest.mark.skipif(
        os.environ.get(LONG) != "all", reason=f"takes long: set {LONG}=all or use tests/run.sh --clients"
    )


def python_of(name: str) -> Path:
    """The interpreter of a client that lives in a virtual environment."""
    return CLIENTS / name / "bin" / "python"
