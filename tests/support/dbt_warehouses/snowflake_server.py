"""Runs fakesnow as a server, with a query log and workarounds for the features that it lacks."""

import gc
import gzip
import importlib
import json
import re
from functools import partial

import duckdb
import snowflake.connector
import uvicorn
from fakesnow.cursor import FakeSnowflakeCursor
from sqlglot import exp, parse_one
from starlette.responses import JSONResponse
from starlette.routing import Route

from dbt_warehouses.serving import (
    HOST,
    PORT,
    SNOWFLAKE_LOGIN,
    fetch_rows,
    log_query,
    serve,
    start_thread,
    wait_until,
)

# `from fakesnow import server` would import a function of the same name.
server = importlib.import_module("fakesnow.server")
_split_statement = FakeSnowflakeCursor._transform_explode
_execute = FakeSnowflakeCursor._execute
_temporaries = {}
"""For each connection, the statements that drop its temporary relations."""
_self_test_responses = {}
"""A result cache for Comity's self-tests, which read only literals and are repeated by every dbt process."""
_DBT_COMMENT = re.compile(r'/\* \{"app": "dbt".*?\*/')


def split_statement(cursor, statement):
    # dbt omits the keyword SCHEMA, without which fakesnow lists the session's schema instead of the requested one.
    if (
        isinstance(statement, exp.Show)
        and statement.name.upper() == "OBJECTS"
        and statement.args.get("scope")
    ):
        statement.set("scope_kind", "SCHEMA")
    # DuckDB can't put a temporary relation in a schema. Create a permanent one, and drop it at logout.
    if isinstance(statement, exp.Create) and (temporary := statement.find(exp.TemporaryProperty)):
        table = statement.this.find(exp.Table)
        if table.db:
            temporary.pop()
            _temporaries.setdefault(cursor._conn, []).append(
                f"drop {statement.kind} if exists {table.sql('snowflake')}"
            )
    # fakesnow doesn't know that the values of a merge's insert clause come from the source.
    if isinstance(statement, exp.Merge):
        for insert in statement.find_all(exp.Insert):
            for column in insert.expression.find_all(exp.Column):
                column.set("table", exp.to_identifier(column.table or statement.args["using"].alias_or_name))
    # DuckDB only accepts an unqualified new name.
    if (rename := statement.find(exp.AlterRename)) and rename.this.db.upper() == statement.this.db.upper():
        rename.set("this", exp.Table(this=rename.this.this))
    # fakesnow has neither policies nor GET_DDL. Report a policy on any table that is named `with_row_policy`.
    for call in list(statement.find_all(exp.Anonymous)):
        if call.name.lower() == "get_ddl" and "with_row_policy" in call.sql().lower():
            call.replace(exp.Literal.string("create TABLE T (ID NUMBER) WITH ROW ACCESS POLICY P ON (ID);"))
    return _split_statement(cursor, statement)


def execute(cursor, statement, params=None):
    # fakesnow stores comments in a second database, but a merge's transaction can write to only one database.
    if statement.find(exp.TemporaryProperty):
        statement.args.pop("table_comment", None)
    _execute(cursor, statement, params)


def describe_last_statement(cursor):
    # fakesnow would parse and regenerate the statement, which is already in DuckDB's dialect.
    return cursor._duck_conn.execute(f"describe {cursor._last_sql}", cursor._last_params).fetchall()


def reads_only_samples(sql):
    if "comity_samples" not in sql:
        return False
    query = parse_one(sql, read="snowflake")
    tables = {table.name for table in query.find_all(exp.Table)}
    return isinstance(query, exp.Query) and tables == {"comity_samples"}


def roll_back_if_aborted(connection):
    """Keep a session usable after an error. DuckDB rejects all statements until a rollback, but Snowflake doesn't."""
    try:
        connection.execute("select 1").fetchall()
    except duckdb.TransactionException:
        connection.rollback()


async def handle_login(request):
    response = json.loads((await server.login_request(request)).body)
    # Without a master token, the connector never logs out.
    response["data"]["masterToken"] = "made-up"
    return JSONResponse(response)


async def handle_logout(request):
    connection = server.to_conn(server.to_token(request))
    connection.rollback()
    for statement in _temporaries.pop(connection, ()):
        connection.cursor().execute(statement)
    return await server.session(request)


async def handle_query(request):
    body = await request.body()
    query = json.loads(gzip.decompress(body) if request.headers.get("Content-Encoding") == "gzip" else body)
    log_query(query["sqlText"], query.get("bindings"))
    connection = server.to_conn(server.to_token(request))
    sql = _DBT_COMMENT.sub("", query["sqlText"])
    key = (sql, query.get("describeOnly"), connection.database, connection.schema)
    if key in _self_test_responses:
        return _self_test_responses[key]
    response = await server.query_request(request)
    if not query.get("bindings") and json.loads(response.body)["success"] and reads_only_samples(sql):
        _self_test_responses[key] = response
    roll_back_if_aborted(connection._duck_conn)
    if response.status_code == 500:
        # The connector would retry an internal error indefinitely.
        message = "fakesnow failed to run the statement. See server.log in the warehouse's folder."
        return JSONResponse(
            {"success": False, "code": "000603", "message": message, "data": {"sqlState": "XX000"}}
        )
    return response


if __name__ == "__main__":
    FakeSnowflakeCursor._transform_explode = split_statement
    FakeSnowflakeCursor._execute = execute
    FakeSnowflakeCursor._describe_last_sql = describe_last_statement
    gc.freeze()
    server.shared_fs.duck_conn.execute("set threads = 1; set autoinstall_known_extensions = false")
    server.app.routes[:0] = [
        Route("/session/v1/login-request", handle_login, methods=["POST"]),
        Route("/session", handle_logout, methods=["POST"]),
        Route("/queries/v1/query-request", handle_query, methods=["POST"]),
    ]
    http = uvicorn.Server(uvicorn.Config(server.app, host=HOST, port=PORT, log_config=None))
    start_thread(http.run)
    wait_until(lambda: http.started)
    with snowflake.connector.connect(**SNOWFLAKE_LOGIN, schema="public") as client:
        serve(partial(fetch_rows, client))
