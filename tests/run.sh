#!/usr/bin/env bash
# Checks format, lint and types, and runs tests.
#
#   ./tests/run.sh                       the checks and the quick tests, which cover every package
#   ./tests/run.sh --all                 the checks and all tests, including the slow ones
#   ./tests/run.sh tests/state -k kv     the checks, and pytest with these arguments
#   ./tests/run.sh --clients             fetch all third-party clients and run the tests that drive them
#   ./tests/run.sh --newest              the tests that may depend on the Python version, on the newest one installed
#   ./tests/run.sh --lowest              the quick tests, with the lowest versions that setup.py allows
#
# Needs Python 3.11 or newer (PYTHON=... chooses one) and makes its own virtual environment in .venv-test.
set -euo pipefail
shopt -s nullglob
cd "$(dirname "${BASH_SOURCE[0]}")/.."
exec </dev/null
source cluster/venv.sh

# Only a setup failure or a missed deadline is retried (tests/failures.py). The summary lists it as RERUN, with its traceback.
rerun=(--retry --rerun-show-tracebacks -raR)
parallel=(--numprocesses auto --dist loadfile)

if [[ ${1:-} == --newest ]]; then
    python=$(python_of $(supported_pythons | sort -rV)) || python=$(find_python)
    if [[ $("$python" --version) == "$("$(find_python)" --version)" ]]; then
        echo "there is no newer Python here than $("$python" --version), on which all tests run"
        exit
    fi
    PYTHON=$python make_venv .venv-newest dev
    .venv-newest/bin/python -m pytest "${rerun[@]}" "${parallel[@]}" -m "not slow or newest" tests/test_*.py \
        tests/{api,checks,compat,config,consensus,dns,formats,http,model,registry,runtime,server,sim}*/ tests/client/
    exec .venv-newest/bin/python -m pytest "${rerun[@]}" -m newest tests/e2e
fi

if [[ ${1:-} == --lowest ]]; then
    shift
    make_venv .venv-test dev
    # These packages hide those of .venv-test, which is much faster than a second environment.
    lowest=$PWD/.venv-lowest
    rm -rf "$lowest"
    .venv-test/bin/python -m pip install -qq --no-input --no-deps --target "$lowest" \
        $(sed -n 's/.*"\([a-z0-9-]*\)>=\([0-9.]*\).*/\1==\2/p' setup.py)
    PYTHONPATH=$lowest exec .venv-test/bin/python -m pytest -p tests.old_click "${rerun[@]}" "${parallel[@]}" -m "not slow" "$@"
fi

suite=(-m "not slow")
case ${1:-} in
--all)
    shift
    # Tests that inject faults into real processes run after the others, which keep every core busy.
    processes=(tests/{matrix,e2e,verify,bench_command,interop,ui})
    suite=("${processes[@]/#/--ignore=}")
    # Many slow tests wait for timeouts, so it takes one more worker than cores to keep the cores busy.
    parallel=(--numprocesses $(($(nproc 2>/dev/null || sysctl -n hw.ncpu) + 1)) --dist loadfile)
    ;;
--clients)
    shift
    ./tests/interop/install.sh --all
    export RAFTREG_CLIENTS=all
    set -- tests/interop --slow-clients "$@"
    ;;
esac

make_venv .venv-test dev
bin=.venv-test/bin
"$bin/ruff" format --check .
"$bin/ruff" check .
if (($# > 0)); then
    "$bin/mypy" raftreg bench
    exec "$bin/python" -m pytest "$@"
fi

# mypy uses one core, so the tests start beside it. Its result is printed after theirs.
types=$(mktemp)
"$bin/mypy" raftreg bench >"$types" 2>&1 &
mypy=$!
trap 'rm -f "$types"; kill $(jobs -p) 2>/dev/null || :' EXIT
status=0
"$bin/python" -m pytest "${rerun[@]}" "${parallel[@]}" "${suite[@]}" || status=$?
wait "$mypy" || status=1
cat "$types"
if [[ $status == 0 && -n ${processes:-} ]]; then
    # They mostly wait, so two run at a time.
    "$bin/python" -m pytest "${rerun[@]}" --numprocesses 2 --dist loadfile "${processes[@]}" || status=$?
fi
exit "$status"
