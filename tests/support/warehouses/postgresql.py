"""A PostgreSQL server, in a time zone other than UTC."""

from contextlib import closing, contextmanager

import psycopg2

from postgresql import postgresql
from warehouses import Warehouse


@contextmanager
def started():
    with postgresql("Europe/Oslo") as url:
        yield Warehouse("postgresql", lambda: closing(psycopg2.connect(url.replace("+psycopg2", ""))))
