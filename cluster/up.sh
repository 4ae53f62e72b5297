#!/usr/bin/env bash
# Starts a local raftreg cluster from a clean clone, registers and looks up a service, and runs until Ctrl-C.
# Each node's log file and process ID are next to its data directory, such as n1.log and n1.pid.
# Needs Python 3.11 or newer (PYTHON=... chooses one); creates a virtual environment in cluster/.venv.
set -euo pipefail
here=$PWD
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source cluster/venv.sh

usage() {
    cat <<'TEXT'
usage: cluster/up.sh [--base-port N] [--data DIR] [--nodes 3|5] [--program PATH] [--check]

  --base-port N  HTTP on N, N+1, ...; Raft on N+100, ...; DNS on N+200, ...
                 (without it: HTTP 8500, Raft 8300, DNS 8600, ...)
  --data DIR     where the nodes keep data and logs (default: cluster/data; with --check a temporary directory)
  --nodes 3|5    how many nodes (default: 3)
  --program PATH run this raftreg, installed in a virtual environment, instead of the clone's
  --check        start, write data, kill the leader with -9, verify that nothing was lost, and stop;
                 exits with 0 only if all checks pass
TEXT
}

wrong_usage() {
    echo "cluster/up.sh: $1" >&2
    usage >&2
    exit 2
}

http_base=8500 raft_base=8300 dns_base=8600
nodes=3 data="" raftreg="" check=no
while (($#)); do
    [[ ! $1 =~ ^--(base-port|data|nodes|program)$ || -n ${2:-} ]] || wrong_usage "$1 needs a value"
    case $1 in
    --base-port)
        [[ $2 =~ ^[0-9]{1,5}$ ]] && ((10#$2 >= 1 && 10#$2 + 204 <= 65535)) ||
            wrong_usage "--base-port must be a number from 1 to 65331, not $2"
        http_base=$((10#$2)) raft_base=$((10#$2 + 100)) dns_base=$((10#$2 + 200))
        shift 2
        ;;
    --data)
        data=$2
        [[ $data == /* ]] || data=$here/$data
        shift 2
        ;;
    --nodes)
        [[ $2 == 3 || $2 == 5 ]] || wrong_usage "--nodes must be 3 or 5, not $2"
        nodes=$2 && shift 2
        ;;
    --program)
        raftreg=$2
        [[ $raftreg == /* ]] || raftreg=$here/$raftreg
        [[ -f $raftreg && -x $raftreg ]] || wrong_usage "--program must be an executable file, not $2"
        shift 2
        ;;
    --check) check=yes && shift ;;
    -h | --help) usage && exit 0 ;;
    *) wrong_usage "unknown option $1" ;;
    esac
done

say() { printf '\n== %s\n' "$*"; }

fail() {
    echo "cluster/up.sh: $*" >&2
    exit 1
}

# fail_by NODE TEXT: report a node's failure with the end of its log file.
fail_by() {
    local log=$data/n$1.log
    echo "-- the last lines of $log" >&2
    tail -n 10 "$log" >&2
    fail "$2; the full log is in $log"
}

# Prints a client command as a user would type it, and runs it.
run() {
    printf '$ raftreg %s\n' "$*"
    "$raftreg" "$@"
}

address() { echo "127.0.0.1:$((http_base + $1 - 1))"; }

start_node() {
    local name=n$1
    "$raftreg" agent --node "$name" --data-dir "$data/$name" --peers "$peers" --http "$(address "$1")" \
        --raft "127.0.0.1:$((raft_base + $1 - 1))" --dns "127.0.0.1:$((dns_base + $1 - 1))" </dev/null >>"$data/$name.log" 2>&1 &
    pids[$1]=$!
    echo $! >"$data/$name.pid"
    # Keep bash from printing the job when a node is killed.
    disown
}

is_running() { [[ -n ${pids[$1]:-} ]] && kill -0 "${pids[$1]}" 2>/dev/null; }

is_taken() { (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }

is_ready() {
    local reply=""
    { exec 3<>"/dev/tcp/127.0.0.1/$((http_base + $1 - 1))"; } 2>/dev/null || return 1
    printf 'GET /readyz HTTP/1.1\r\nHost: raftreg\r\nConnection: close\r\n\r\n' >&3
    IFS= read -r -t 5 reply <&3 || true
    exec 3>&-
    [[ $reply == *" 200 "* ]]
}

# wait_ready NODE...: wait until each has joined and caught up; fails if one exits, or after 60 seconds.
wait_ready() {
    local node any deadline=$((SECONDS + 60))
    for node in "$@"; do
        until is_ready "$node"; do
            for any in "${!pids[@]}"; do is_running "$any" || fail_by "$any" "n$any did not start"; done
            ((SECONDS < deadline)) || fail_by "$node" "n$node is not ready after 60 s"
            sleep 0.1
        done
    done
}

# Sends SIGTERM to the nodes that this script started, and SIGKILL to any still running after 20 seconds.
stop_all() {
    local code=$? node deadline=$((SECONDS + 20))
    trap '' INT TERM
    trap - EXIT
    for node in "${!pids[@]}"; do kill -TERM "${pids[$node]}" 2>/dev/null || true; done
    for node in "${!pids[@]}"; do
        while is_running "$node" && ((SECONDS < deadline)); do sleep 0.1; done
        ! is_running "$node" || kill -KILL "${pids[$node]}" || true
    done
    for node in "${!pids[@]}"; do rm -f "$data/n$node.pid"; done
    [[ -z $temporary || $code == 1 ]] || rm -rf "$temporary"
    exit "$code"
}

main_job() {
    say "a service, registered through n2, is found through n3"
    run services register web --address 127.0.0.1 --port 8080 --tag sample --http-addr "$(address 2)"
    run services find web --http-addr "$(address 3)"
    say "a key, written through n1, is read through n2"
    run kv put greeting hello --http-addr "$(address 1)"
    run kv get greeting --http-addr "$(address 2)"
}

# Prints the leader's number according to a node, or nothing.
leader_by() {
    "$raftreg" status --json --http-addr "$(address "$1")" |
        "${raftreg%/*}/python" -c 'import json, sys; print((json.load(sys.stdin)["Leader"] or "")[1:])' || true
}

check_failover() {
    local leader survivor node
    leader=$(leader_by 1)
    [[ $leader =~ ^[1-5]$ ]] || fail "no leader is known to n1"
    survivor=$((leader % nodes + 1)) other=$(((leader + 1) % nodes + 1))
    say "kill -9 of the leader, n$leader"
    kill -KILL "${pids[$leader]}"
    while is_running "$leader"; do sleep 0.01; done
    say "the service is still found, and a new one registers, through n$survivor and n$other"
    run services find web --http-addr "$(address $survivor)"
    run services register api --address 127.0.0.1 --port 9090 --http-addr "$(address $survivor)"
    run services find api --http-addr "$(address $other)"
    [[ $(run kv get greeting --http-addr "$(address $other)" | tail -n 1) == hello ]] || fail "the key is gone"
    say "n$leader restarts and catches up"
    start_node "$leader"
    wait_ready "$leader"
    run services find api --http-addr "$(address "$leader")"
    run status --http-addr "$(address "$leader")"
    for node in "${!pids[@]}"; do is_running "$node" || fail_by "$node" "n$node is not running"; done
}

declare -a pids=()
temporary=""
if [[ -z $data && $check == yes ]]; then
    temporary=$(mktemp -d)
    data=$temporary
fi
data=${data:-cluster/data}
mkdir -p "$data" 2>/dev/null || fail "cannot make $data: choose another directory with --data"
if [[ -f $data/nodes && $(cat "$data/nodes") != "$nodes" ]]; then
    fail "$data belongs to a cluster with $(cat "$data/nodes") nodes: give --nodes $(cat "$data/nodes") or another --data"
fi
trap stop_all EXIT
# Ctrl-C is a normal exit, but an interrupted --check has not passed.
trap '[[ $check == no ]] && exit 0 || exit 130' INT TERM

for ((node = 0; node < nodes; node++)); do
    for port in $((http_base + node)) $((raft_base + node)); do
        ! is_taken "$port" || fail "127.0.0.1:$port is taken: stop what listens there, or give another --base-port"
    done
done
if [[ -z $raftreg ]]; then
    make_venv cluster/.venv grpc
    raftreg=$PWD/cluster/.venv/bin/raftreg
fi
peers="" addresses=""
for ((node = 1; node <= nodes; node++)); do
    peers+="${peers:+,}n$node=127.0.0.1:$((raft_base + node - 1))"
    addresses+="${addresses:+,}$(address "$node")"
done
echo "$nodes" >"$data/nodes"

say "starting $nodes nodes: HTTP $(address 1) and up, Raft 127.0.0.1:$raft_base and up, data and logs in $data"
for ((node = 1; node <= nodes; node++)); do start_node "$node"; done
wait_ready $(seq "$nodes")
main_job

if [[ $check == yes ]]; then
    check_failover
    say "all checks passed"
    exit 0
fi

cat <<TEXT

== what to try next, in another terminal
  export PATH=${raftreg%/*}:\$PATH
  export RAFTREG_HTTP_ADDR=$addresses
  raftreg status
  raftreg watch service web       # prints web now, and again whenever it changes
  raftreg services register web --id web-2 --address 127.0.0.1 --port 8081
  curl -s "http://$(address 3)/v1/health/service/web?pretty"
  kill -9 ${pids[1]}      # kills n1; the others keep serving

The web UI is at http://$(address 1)/
Ctrl-C stops all nodes.
TEXT

# Run until Ctrl-C. If a node exits, report it and keep the others running.
while sleep 1; do
    for node in "${!pids[@]}"; do
        if ! is_running "$node"; then
            say "n$node has exited (see $data/n$node.log); the others keep running. Restart cluster/up.sh to bring it back."
            unset "pids[$node]"
            rm -f "$data/n$node.pid"
            ((${#pids[@]})) || fail "no node is left"
        fi
    done
done
