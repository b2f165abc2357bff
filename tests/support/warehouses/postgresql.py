"""Starts a PostgreSQL test warehouse whose time zone is not UTC."""

from contextlib import closing, contextmanager

import psycopg2

from postgresql_server import run_postgresql
from warehouses import Warehouse


@contextmanager
def started():
    with run_postgresql("Europe/Oslo") as url:
        yield Warehouse("postgresql", lambda: closing(psycopg2.connect(url.replace("+psycopg2", ""))))
