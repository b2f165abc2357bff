"""Tests the sandbox for an agent's SQL, and the extraction of tables and column sources from a statement."""

from __future__ import annotations

import ctypes
import itertools
import json
import platform
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from comity.steps.agent_queries.sandbox import Sandbox
from comity.steps.agent_queries.statement import trace_statement_sources
from comity.steps.query_runner.confinement import _SYSTEM_CALLS

COMPROMISED_SCRIPT = """
import json, os, resource, socket, subprocess, sys, threading
from pathlib import Path
from comity.steps.query_runner.confinement import confine_process

place = Path(sys.argv[1])
walls = confine_process(place / "tables", place / "work", 300 * 2**20, 60)
tries = {
    "reads its extract": (place / "tables/extract").read_text,
    "writes its result": lambda: (place / "work/result").write_text("rows"),
    "starts a thread": threading.Thread().start,
    "reads a key": (place / "key").read_text,
    "lists the home": lambda: os.listdir(place),
    "changes its extract": lambda: (place / "tables/extract").write_text(""),
    "writes into the home": lambda: (place / "new").write_text(""),
    "deletes a key": (place / "key").unlink,
    "opens a key to others": lambda: (place / "key").chmod(0o666),
    "links a key": lambda: (place / "work/link").symlink_to(place / "key"),
    "reads the runner's variables": Path(f"/proc/{sys.argv[2]}/environ").read_bytes,
    "opens a socket": socket.socket,
    "opens a local socket": lambda: socket.socket(socket.AF_UNIX),
    "starts a process": lambda: os.fork() or os._exit(0),
    "signals the runner": lambda: os.kill(int(sys.argv[2]), 0),
    "takes a gigabyte": lambda: bytearray(2**30),
}
done = []
for name, attempt in tries.items():
    try:
        attempt()
        done.append(name)
    except (OSError, MemoryError):
        pass
print(json.dumps([walls, done]))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="Landlock and seccomp are of Linux")
def test_sandbox_confines_arbitrary_code(tmp_path: Path) -> None:
    for name in ("tables", "work"):
        (tmp_path / name).mkdir()
    for name in ("tables/extract", "key"):
        (tmp_path / name).write_text("text")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as runner:
        output = subprocess.check_output(
            [sys.executable, "-P", "-c", COMPROMISED_SCRIPT, tmp_path, str(runner.pid)]
        )
    protections, successful_actions = json.loads(output)
    if "landlock" not in protections:
        pytest.skip("this kernel has no Landlock")
    assert protections == ["limits", "landlock", "seccomp"]
    assert successful_actions == ["reads its extract", "writes its result", "starts a thread"]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="Landlock and seccomp are of Linux")
@pytest.mark.parametrize("before", ["", "import duckdb; duckdb.execute('SET threads = 3')"])
def test_every_sandbox_thread_is_confined(tmp_path: Path, before: str) -> None:
    """DuckDB 1.4 and 1.5 have a connection with threads as soon as they are imported."""
    for name in ("tables", "work"):
        (tmp_path / name).mkdir()
    pq.write_table(pa.table({"a": [1]}), tmp_path / "tables/t")
    files = [str(tmp_path / f"tables/{number}") for number in range(1_100)]
    for file in files:
        Path(file).hardlink_to(tmp_path / "tables/t")
    program = f"{before}\nimport runpy; runpy.run_module({Sandbox.__module__!r}, run_name='__main__')"
    arguments = [sys.executable, "-P", "-c", program, tmp_path, "256", "30"]
    with subprocess.Popen(arguments, stdin=-1, stdout=-1, text=True) as sandbox:
        job = {"sql": "SELECT sum(a) FROM t", "views": [[["t"], files]], "rows": 1}
        print(json.dumps(job), file=sandbox.stdin, flush=True)
        response = json.loads(sandbox.stdout.readline())
        thread_statuses = [
            (task_dir / "status").read_text() for task_dir in Path(f"/proc/{sandbox.pid}/task").iterdir()
        ]
    assert response.get("rows") == [[1_100]], response
    assert all("Seccomp:\t2" in status and "NoNewPrivs:\t1" in status for status in thread_statuses)
    has_landlock = ctypes.CDLL(None).syscall(444, None, 0, 1) >= 1
    assert response["walls"] == ["limits", *["landlock"] * has_landlock, "seccomp"]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="Landlock and seccomp are of Linux")
def test_sandbox_refuses_to_start_in_multithreaded_process(tmp_path: Path) -> None:
    program = (
        f"import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()\n"
        f"{COMPROMISED_SCRIPT}"
    )
    result = subprocess.run([sys.executable, "-P", "-c", program, tmp_path], capture_output=True, check=False)
    assert (result.stdout, b"cannot be confined" in result.stderr) == (b"", True)


@pytest.mark.parametrize(
    ("column", "header"), [(1, "x86_64-linux-gnu/asm/unistd_64.h"), (2, "asm-generic/unistd.h")]
)
def test_syscall_numbers_match_kernel_headers(column: int, header: str) -> None:
    path = Path("/usr/include", header)
    if not path.exists() or platform.system() != "Linux":
        pytest.skip("this machine lacks the headers of the kernel")
    lines = (line.split() for line in path.read_text().replace("__NR3264_", "__NR_").splitlines())
    known = {fields[1]: fields[2] for fields in lines if len(fields) == 3 and fields[2].isdigit()}
    known.setdefault("__NR_newfstatat", known.get("__NR_fstatat", ""))
    tokens = _SYSTEM_CALLS.split()
    declared_calls = {
        f"__NR_{name}": number
        for name, number in zip(tokens[::3], tokens[column::3], strict=True)
        if number != "-"
    }
    assert declared_calls == {name: known.get(name) for name in declared_calls}


TABLE = {"a": [1, 2, 3], "b": [10, 20, 30], "c": [100, 200, 300]}
ITEMS = [
    "a",
    "b + 1",
    "t.c",
    "t",
    "#2",
    "*",
    "* EXCLUDE (a)",
    "* REPLACE (c AS a)",
    "* RENAME (b AS z)",
    "COLUMNS('[bc]')",
]
ITEMS += [
    "b AS a",
    "b AS k, k + 1",
    "(SELECT max(c) FROM t)",
    "unnest({'p': a, 'q': b})",
    "list_transform([a], lambda x: x + b)",
    "c.abs()",
    "t.c.abs()",
    "t.to_json()",
]
QUERY_TEMPLATES = [
    "SELECT {} FROM t",
    "SELECT {} FROM t AS t(b, a)",
    "SELECT {} FROM (SELECT c AS a, a AS b, b AS c FROM t) t",
    "WITH u AS (SELECT c AS a, b, a AS c FROM t) SELECT {} FROM u t",
    "FROM (SELECT {0} FROM t) UNION ALL BY NAME SELECT c AS a FROM t",
    "SELECT * FROM t, LATERAL (SELECT t.c AS hidden) WHERE {0!r} <> ''",
    "SELECT * FROM t JOIN t AS u ON true WHERE {0!r} <> ''",
    "SELECT v FROM t UNPIVOT (v FOR n IN (b, c))",
    "SUMMARIZE SELECT {} FROM t",
]


@pytest.fixture(scope="module")
def query_runner(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., dict]]:
    """Answers a statement over the table `t`, or over the same with other values in one column."""
    directory = tmp_path_factory.mktemp("sandbox")
    sandboxes = {name: Sandbox(directory, 256, 1) for name in ("", *TABLE)}
    for name in sandboxes:
        pq.write_table(
            pa.table({**TABLE, name: [7, 8, 9]} if name else TABLE), directory / f"t{name}.parquet"
        )
    return lambda sql, changed="", **job: sandboxes[changed].run_job(
        sql, [[["t"], [str(directory / f"t{changed}.parquet")]]], **job
    )


@pytest.mark.slow
def test_column_sources_include_every_input_that_affects_values(query_runner: Callable[..., dict]) -> None:
    statements = {
        template.replace("{0!r}", "'x'").format(item)
        for template, item in itertools.product(QUERY_TEMPLATES, ITEMS)
    }
    for sql in sorted(statements):
        notes, rows = query_runner(sql)["notes"], query_runner(sql, rows=99)["rows"]
        for name in TABLE:
            if all(name in note["sources"] for note in notes):
                continue
            other = query_runner(sql, name, rows=99)["rows"]
            for index, note in enumerate(notes):
                if sorted(repr(row[index]) for row in rows) != sorted(repr(row[index]) for row in other):
                    assert name in note["sources"], (sql, note)


def test_alias_shadowing_column_resolves_to_aliased_source() -> None:
    # Earlier versions of DuckDB do not run it.
    assert (
        "c"
        in trace_statement_sources("SELECT c AS a, alias.a FROM t", ["a", "a_1"], {("t",): list(TABLE)})[1]
    )


@pytest.mark.parametrize("sql", ["SELECT S.* FROM t", "FROM t, t AS u"])
def test_sources_are_traced_when_output_column_names_collide(tmp_path: Path, sql: str) -> None:
    pq.write_table(pa.table({"a": [1], "s": [{"a": 2}]}), tmp_path / "t.parquet")
    pq.write_table(pa.table({"s_1": [1]}), tmp_path / "v.parquet")
    views = [[[name], [str(tmp_path / f"{name}.parquet")]] for name in "tv"]
    assert "s" in Sandbox(tmp_path, 256, 1).run_job(sql, views)["notes"][-1]["sources"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("SELECT A, sum(b) AS total, count(*) FROM t GROUP BY 1", [["a"], ["b"], []]),
        ("SELECT b.abs(), [a] FROM t", [["b"], ["a"]]),
        ("SELECT t.* FROM t", [["a"], ["b"], ["c"]]),
        ("FROM t WHERE c > 1;  -- all", [["a"], ["b"], ["c"]]),
        ("WITH u AS (SELECT a, b FROM t) SELECT a, b FROM u", [["a"], ["b"]]),
    ],
)
def test_simple_statement_has_no_extra_sources(
    query_runner: Callable[..., dict], sql: str, expected: list
) -> None:
    assert [note["sources"] for note in query_runner(sql)["notes"]] == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sql", "names"),
    [
        ("WITH t AS (FROM t), u AS (FROM t, v) FROM u", [["t"], ["v"]]),
        (
            "WITH RECURSIVE r AS (SELECT 1 AS n UNION SELECT n + 1 FROM r WHERE n < 3) FROM r, a.b.c",
            [["a", "b", "c"]],
        ),
        ("SELECT (WITH t AS (SELECT 1) FROM t) FROM t", [["t"]]),
        ('DESCRIBE "x.example/y"', [["x.example/y"]]),
    ],
)
def test_referenced_tables_are_extracted_from_statement(tmp_path: Path, sql: str, names: list) -> None:
    assert sorted(Sandbox(tmp_path, 256, 1).run_job(sql)["names"]) == names
