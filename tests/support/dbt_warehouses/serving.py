"""The addresses, query log, and control socket that the warehouse servers share.

A server runs in its warehouse's folder, and its last argument is the path of the control socket.
"""

import json
import os
import sys
import threading
import time
from contextlib import closing, suppress
from decimal import Decimal
from multiprocessing.connection import Listener
from pathlib import Path

HOST = "127.0.0.1"
PORT = 8123
"""The port is always free, because each server has its own network namespace."""
DATABASE = "warehouse"
QUERY_LOG = "queries.log"
READY = "ready "
START_TIMEOUT_S = 600
"""Trino takes minutes to start on a busy machine."""
SNOWFLAKE_LOGIN = {
    "account": "test",
    "user": "test",
    "password": "made-up",
    "host": HOST,
    "port": PORT,
    "protocol": "http",
    "database": DATABASE,
}


def encode(result):
    """Encode a query result as JSON. Decimals become numbers, and other types that JSON lacks become strings."""

    def convert(value):
        if isinstance(value, Decimal):
            return int(value) if value.as_tuple().exponent == 0 else float(value)
        if isinstance(value, bytes | bytearray | memoryview):
            return bytes(value).decode(errors="backslashreplace")
        return str(value)

    return json.dumps(result, default=convert).encode()


def fetch_rows(connection, statement):
    """Run a statement on a DB-API connection, and return the column names and the rows."""
    with closing(connection.cursor()) as cursor:
        cursor.execute(statement)
        columns = [column[0] for column in cursor.description or ()]
        return columns, cursor.fetchall() if columns else []


def log_query(statement, values=None):
    with Path(QUERY_LOG).open("ab", buffering=0) as log:
        log.write((f"{statement}\n-- bound: {values}\n" if values else f"{statement}\n").encode())


def start_thread(function):
    threading.Thread(target=function, daemon=True).start()


def wait_until(is_ready):
    deadline = time.monotonic() + START_TIMEOUT_S
    while not is_ready():
        assert time.monotonic() < deadline, "The engine did not start in time."
        threading.Event().wait(0.1)


def serve(query, **client_variables):
    """Pass the test's statements to `query` until stdin is closed, which also happens if the test is killed."""
    listener = Listener(sys.argv[-1])

    def respond():
        while True:
            with suppress(ConnectionError), listener.accept() as client:
                try:
                    response = encode(query(client.recv_bytes().decode()))
                except Exception as error:  # noqa: BLE001 - The test process raises the error.
                    response = encode(f"{type(error).__name__}: {error}")
                client.send_bytes(response)

    start_thread(respond)
    os.write(1, f"\n{READY}{json.dumps(client_variables)}\n".encode())
    # Nothing reads stdout from here on, so further output would fill the pipe.
    os.dup2(2, 1)
    sys.stdin.read()
