#!/usr/bin/env bash
# The health check of the image: the node must respond to /livez. $1 is its process ID, 1 by default.
# A container that runs another command, such as a service or backups, is healthy while that runs.
command=$(tr '\0' ' ' <"/proc/${1:-1}/cmdline")
[[ $command =~ raftreg\ (agent|dev) ]] || exit 0

# Sets host and port from the flag $1, or else from the value $2. Fails if that is off.
find_address() {
    local address=$2
    [[ $command =~ \ --$1[=\ ]([^ ]+) ]] && address=${BASH_REMATCH[1]}
    [[ $address == *:* ]] || return 1
    port=${address##*:} host=${address%:*}
    host=${host//[][]/}
    case $host in
        '' | 0.0.0.0) host=127.0.0.1 ;;
        ::) host=::1 ;;
    esac
}

# Plain HTTP needs no new Python process each time.
if find_address http "$RAFTREG_HTTP"; then
    exec 3<>"/dev/tcp/$host/$port"
    printf 'GET /livez HTTP/1.0\r\n\r\n' >&3
    read -r _ status _ <&3
    [[ $status == 200 ]]
    exit
fi

find_address https "$RAFTREG_HTTPS" || exit 1
exec python3 -I -S - "$host" "$port" <<'PYTHON'
import socket, ssl, sys

context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
with context.wrap_socket(socket.create_connection(sys.argv[1:], timeout=3)) as connection:
    # A node that requires a client certificate closes the connection now. The handshake has shown that it responds.
    try:
        connection.sendall(b"GET /livez HTTP/1.0\r\n\r\n")
        status = connection.recv(64).split()[1:2]
    except (ssl.SSLError, ConnectionError):
        status = []
    sys.exit(status not in ([b"200"], []))
PYTHON
