"""Clients of tests/support/sites/backup_site.py.

Run as `backup_clients.py KIND ADDRESS PORT` in the client's namespace.

Each request prints its start and end on the monotonic clock, and the answer or "!" and the error.
"""

import http.client
import os
import socket
import sys
import threading
import time

TIMEOUT_S, PAUSE_S, LOAD_THREADS = 5, 0.05, 4


def repeat(request):
    while True:
        began = time.monotonic()
        try:
            answer = request()
        except (OSError, http.client.HTTPException) as error:
            answer = f"!{type(error).__name__}"
        os.write(1, f"{began} {time.monotonic()} {answer}\n".encode())
        time.sleep(PAUSE_S)


def get(connection):
    connection.request("GET", "/")
    return connection.getresponse().read().decode()


def new_connection(address, port):
    connection = http.client.HTTPConnection(address, port, timeout=TIMEOUT_S)
    try:
        return get(connection)
    finally:
        connection.close()


def main(kind, address, port):
    if kind == "load":
        for _ in range(LOAD_THREADS):
            threading.Thread(target=repeat, args=(lambda: new_connection(address, port),)).start()
    elif kind == "open":
        connection = http.client.HTTPConnection(address, port, timeout=6 * TIMEOUT_S)
        connection.connect()
        connection.auto_open = False
        repeat(lambda: get(connection))
    else:
        sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        sock.settimeout(0.1 if kind == "stream" else 1)
        sock.connect((address, port))
        repeat(lambda: sock.send(b"?") and sock.recv(100).decode())


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
