"""What pyproject.toml cannot express: dependencies that differ between musl and glibc, and a new build directory."""

import sysconfig
import tempfile

from setuptools import setup

# `tests/run.sh --lowest` installs exactly the lower bounds, so each must name a release.
DEPENDENCIES = [
    # Pinned exactly: raftreg.consensus.core.syncobj leans on private names of this release and checks them at import.
    "pysyncobj==0.3.17",
    # Within one minor release: raftreg.http.connection leans on private names of it too.
    # Earlier releases lack one of them, and those before 3.14.3 have vulnerabilities in their HTTP parsers.
    "aiohttp>=3.14.4,<3.15",
    "click>=8.1.3,<9",
    # Compiled on every platform, musl too.
    "crc32c>=2.7.1,<3",
    # TLS between nodes, and HTTPS. No upper limit: a new release may close a hole.
    # Earlier releases cannot sign certificates deterministically, which lets all nodes derive the same ones.
    "cryptography>=45.0.1",
    # gRPC and H2PING checks speak HTTP/2.
    "h2>=4.1,<5",
    # Rules for keys validate values. All three are imported on first use.
    "javaproperties>=0.8.1,<1",
    # Releases up to at least 0.38 mishandle, or even crash on, a schema that refers to itself.
    "jsonschema-rs>=0.45.1,<1",
    "pyyaml>=6.0,<7",
    "msgpack>=1.1,<2",
    # JSON of requests and responses. Before 0.21, its errors are not ValueErrors, which the state's decoders rely on.
    "msgspec>=0.21,<1",
    "prometheus-client>=0.17,<1",
    # Logins by JWT, and the key sets of their issuers.
    "pyjwt>=2.10,<3",
    "sortedcontainers>=2.4,<3",
    "uvloop>=0.20,<1; platform_system != 'Windows' and platform_python_implementation == 'CPython'",
]
# Regular expressions of clients. google-re2 has no wheels for musl, as on Alpine: there they are refused.
if "musl" not in (sysconfig.get_config_var("EXT_SUFFIX") or ""):
    DEPENDENCIES.append("google-re2>=1.1.20251105,<2")

# By default, setuptools builds in the clone's build/, and also installs whatever an earlier build has left there.
# An upgrade or a downgrade from the same clone would then mix the modules of two releases.
with tempfile.TemporaryDirectory() as directory:
    setup(install_requires=DEPENDENCIES, options={"build": {"build_base": directory}})
