"""Tests that a Dagster step backs up withheld dbt data where only the table's owner can read it."""

import json
from contextlib import closing

import psycopg2
import pytest

from postgresql_server import run_postgresql
from study_coalitions import build_policy_toml

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

BACKUP = "comity_prod_withheld.feed__comity_withheld"


def test_backup_escapes_default_privileges(shop):
    shop.start(policy=build_policy_toml({"*/feed": 'outgoing\nkeep = ["id"]', "*/**": "internal"}))
    (shop.folder / "models/repeat_buyers.sql").write_text("select 1 as id")
    shop.write(feed="{{ config(materialized='incremental') }} select 1 as id, 'secret' as name")
    with run_postgresql("UTC") as url:
        login = {"host": url.partition("host=")[2], "dbname": "postgres", "user": "comity"}
        target = login | {"type": "postgres", "port": 5432, "password": "", "schema": "prod"}
        (shop.folder / "profiles.yml").write_text(json.dumps({"shop": {"outputs": {"default": target}}}))
        with closing(psycopg2.connect(**login)) as connection, connection.cursor() as cursor:
            connection.autocommit = True
            cursor.execute(
                "create role vendor; alter default privileges grant all on schemas to vendor;"
                "alter default privileges grant all on tables to vendor;"
                "create schema prod; create table prod.feed as select 0 as id, 'secret' as name"
            )
            assert shop.materialize().success
            cursor.execute(f"table {BACKUP}")
            assert cursor.fetchall() == [(0, "secret")]
            cursor.execute("set role vendor; table prod.feed order by id")
            assert cursor.fetchall() == [(0, None), (1, None)]
            with pytest.raises(psycopg2.errors.InsufficientPrivilege):
                cursor.execute(f"table {BACKUP}")
