"""CI retries only setup failures and missed deadlines, and keeps the files of a failed test."""

import re
import shutil
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import pytest

HERE = Path(__file__).parent
# Each scenario fails in the first attempt only, so a retry would hide it.
SAMPLE = """
import asyncio, gc, os, socket, subprocess, threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
import pytest
from tests.asynchronous import until
from tests.dev_node import DevNode
from tests.e2e.cluster import Cluster, wait_until
from tests.failures import safety_check

def deadline(request=None):
    wait_until("nothing", lambda: False, 0)

def wrong_value(request=None):
    assert 1 == 2, "DeadlineMissed: address already in use"

def async_deadline(request):
    asyncio.run(until(lambda: False, 0))

def process_deadline(request):
    subprocess.run(["/bin/sleep", "60"], timeout=0)

def deadline_with_an_open_socket(request):
    unclosed = socket.socket()
    deadline()

def unclosed_socket(request):
    socket.socket()

def taken_port(request):
    with socket.create_server(("127.0.0.1", 0)) as taken, DevNode(http=f"127.0.0.1:{taken.getsockname()[1]}"):
        pass

def taken_port_of_a_process(request):
    with Cluster(request.getfixturevalue("tmp_path"), 1) as cluster:
        with socket.create_server(("127.0.0.1", cluster["n1"].raft)):
            cluster.start()

def exited_process(request):
    with Cluster(request.getfixturevalue("tmp_path"), 1, timing="unknown") as cluster:
        cluster.start()

def other_exception(request):
    raise ConnectionResetError

def assertion_in_a_wait(request):
    wait_until("nothing", wrong_value, 0)

def assertion_in_an_async_wait(request):
    asyncio.run(until(wrong_value, 0))

def deadline_in_a_safety_check(request):
    with safety_check():
        deadline()

def deadline_in_a_safety_test(request):
    request.applymarker("safety")
    deadline()

def deadline_in_finally(request):
    async def scenario():
        async with asyncio.timeout(0):
            try:
                wrong_value()
            finally:
                await asyncio.Event().wait()
    asyncio.run(scenario())

def deadline_in_teardown(request):
    request.addfinalizer(deadline)
    wrong_value()

def assertion_in_teardown(request):
    request.addfinalizer(wrong_value)
    deadline()

def assertion_in_a_group(request):
    raise ExceptionGroup("both", [TimeoutError(), AssertionError()])

def assertion_in_a_thread(request):
    thread = threading.Thread(target=wrong_value)
    thread.start()
    thread.join()
    deadline()

def assertion_in_a_callback(request):
    async def scenario():
        asyncio.get_running_loop().call_soon(wrong_value)
        await until(lambda: False, 0)
    asyncio.run(scenario())

def assertion_in_a_future(request):
    with ThreadPoolExecutor() as pool:
        future = pool.submit(wrong_value)
    deadline()

def crashed_worker(request):
    os._exit(1)

@pytest.mark.real_time
def test_always_late():
    deadline()

def test_simulated_time():
    deadline()

@pytest.mark.real_time
@pytest.mark.parametrize("name", os.environ["SCENARIOS"].split())
def test_once(name, request, tmp_path):
    if not Path(name).exists():
        Path(name).touch()
        (tmp_path / "node.log").write_text(name)
        globals()[name](request)
    gc.collect()  # as may happen at any time
"""
RETRIED = [
    "deadline",
    "deadline_with_an_open_socket",
    "async_deadline",
    "process_deadline",
    "taken_port",
    "taken_port_of_a_process",
]
FINAL = [
    "wrong_value",
    "exited_process",
    "other_exception",
    "unclosed_socket",
    "assertion_in_a_wait",
    "assertion_in_an_async_wait",
    "deadline_in_a_safety_check",
    "deadline_in_a_safety_test",
    "deadline_in_finally",
    "deadline_in_teardown",
    "assertion_in_teardown",
    "assertion_in_a_group",
    "assertion_in_a_thread",
    "assertion_in_a_callback",
    "assertion_in_a_future",
    "crashed_worker",
]

pytestmark = pytest.mark.slow


def run_suite(root, sample, *options):
    (root / "suite").mkdir()
    (root / "suite/test_sample.py").write_text(sample)
    shutil.copy(HERE / "conftest.py", root / "suite")
    environment = {
        "PATH": "",
        "PYTHONPATH": str(HERE.parent),
        "TMPDIR": str(root),
        "SCENARIOS": " ".join(RETRIED + FINAL),
    }
    command = [sys.executable, "-m", "pytest", "-v", "-Werror", "--tb=short", "--retry", *options, "suite"]
    return subprocess.run(command, cwd=root, env=environment, stdout=subprocess.PIPE, text=True).stdout


@pytest.fixture(scope="module")
def output(tmp_path_factory):
    return run_suite(
        tmp_path_factory.mktemp("retries"), SAMPLE, "--numprocesses=1", "--rerun-show-tracebacks"
    )


@pytest.fixture(scope="module")
def outcomes(output):
    found = defaultdict(list)
    for outcome, name in re.findall(r"^\[gw\d\].* ([A-Z]+) suite/\S+::(\S+)", output, re.MULTILINE):
        found[name].append(outcome)
    assert found, output
    return found


@pytest.mark.parametrize("name", RETRIED)
def test_setup_failure_or_missed_deadline_is_retried(outcomes, name):
    assert ["RERUN", "PASSED"] == outcomes[f"test_once[{name}]"]


@pytest.mark.parametrize("name", FINAL)
def test_any_other_failure_is_final(outcomes, name):
    # ERROR is the outcome of a failed teardown.
    assert outcomes[f"test_once[{name}]"] in (["FAILED"], ["FAILED", "ERROR"])


def test_there_is_only_one_retry(outcomes):
    assert ["RERUN", "FAILED"] == outcomes["test_always_late"]


def test_only_real_time_tests_are_retried(outcomes):
    assert ["FAILED"] == outcomes["test_simulated_time"]


@pytest.mark.parametrize("name", ["wrong_value", "deadline"])
def test_files_of_a_failed_attempt_are_kept_where_the_output_says(output, name):
    folders = re.findall(r"Logs and data -+\n(.+)", output)
    assert name in [log.read_text() for folder in folders for log in Path(folder).glob("node.log")]


def test_files_of_a_passed_run_are_deleted(tmp_path):
    assert "1 passed" in run_suite(tmp_path, "def test_file(tmp_path): (tmp_path / 'node.log').touch()")
    assert [] == list(tmp_path.rglob("node.log"))
