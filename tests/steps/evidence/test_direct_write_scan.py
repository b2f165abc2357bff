"""Tests the static scan for calls through which a step writes or uploads data directly."""

import contextlib
import importlib
import itertools
import sys
from functools import partial

import pytest

from comity.steps.evidence.direct_writes import (
    FUNCTIONS_MAX,
    DirectWrite,
    find_direct_writes,
    find_direct_writes_in_block,
)

NUMBERS = itertools.count()
HEAD = """
import functools, io, json, logging, queue, shutil
from typing import Annotated
from pyarrow.parquet import write_table as save
SQL = "COPY t TO 'out.csv'"
"""


@pytest.fixture
def module_loader(tmp_path, monkeypatch):
    names = []

    def load(source, folder=""):
        names.append(f"project_{next(NUMBERS)}")
        (tmp_path / folder).mkdir(exist_ok=True)
        (tmp_path / folder / f"{names[-1]}.py").write_text(source)
        monkeypatch.syspath_prepend(tmp_path / folder)
        return importlib.import_module(names[-1])

    yield load
    for name in names:
        del sys.modules[name]


def list_write_calls(function):
    return [write.call for write in find_direct_writes(function)]


@pytest.mark.parametrize(
    ("statement", "call"),
    [
        ("df.to_csv('a.csv', index=False)", "to_csv"),
        ("df.head().to_json(path_or_buf=place)", "to_json"),
        ("df.to_csv(**options)", "to_csv"),
        ("df.to_sql(name='t', con=place)", "to_sql"),
        ("df.lazy().sink_parquet(place)", "sink_parquet"),
        ("save(df, place)", "write_table"),
        ("place.execute(f\"copy (select * from {df}) to '{place}'\")", "COPY"),
        ("place.execute(SQL)", "COPY"),
        ("b = io.BytesIO(); df.to_parquet(b); place.upload_fileobj(b, 'b', 'k')", "upload_fileobj"),
        ("place.get_client().put_object(Body=df.to_csv())", "put_object"),
        ("store = fsspec.filesystem('s3'); store.put('a', 'b')", "put"),
        ("fsspec.open(place, mode='wb')", "open"),
        ("open(place, 'a')", "open"),
        ("place.open('w')", "open"),
        ("df.write.mode('overwrite').parquet(place)", "write"),
        ("requests.post(place, json=df)", "post"),
        ("df.to_csv(); df.to_json(orient='records'); df.to_csv(None); df.write_csv()", None),
        ("b = io.StringIO(); df.to_csv(b)", None),
        ("step.write('a', df)", None),
        ("open('a'); open(place, 'rb'); place.open()", None),
        ("df.pipe(len); queue.Queue().put(df); df.to_dict(); df.to_pandas()", None),
        ("logging.info(f'Copy {df} to {place}'); place.execute(\"COPY t FROM 'a.csv'\")", None),
        ("'COPY t TO a file'", None),
        ("shutil.copyfile; json.dumps(df); df = df; place = place.parent", None),
    ],
)
def test_detects_common_write_calls(module_loader, statement, call):
    module = module_loader(f"{HEAD}def export(df, place):\n    {statement}\n")
    assert find_direct_writes(module.export) == ([DirectWrite(call, module.__file__, 7)] if call else [])


PROJECT = """
def ship(df):
    df.to_csv("a.csv")
    ship(df)
def logged(function):
    def wrapper(df):
        return function(df)
    return wrapper
def copied(function):
    @functools.wraps(function)
    def wrapper(df):
        ship(function(df))
    return wrapper
class Bucket:
    def send(self, df):
        self._send(df)
    def _send(self, df):
        ship(df)
    def unused(self, df):
        df.to_excel("a.xlsx")
    __call__ = send
class Partner:
    bucket: Bucket
def bucket() -> "Bucket": ...
BUCKET = Bucket()
"""


@pytest.mark.parametrize(
    "export",
    [
        "def export(df): ship(df)",
        "def export(df): list(map(ship, [df]))",
        "export = lambda df: ship(df)",
        "@logged\ndef export(df): ship(df)",
        "@copied\ndef export(df): return df",
        "@functools.cache\ndef export(df): ship(df)",
        "export = functools.partial(ship, 1)",
        "export = BUCKET.send",
        "export = BUCKET",
        "def export(df): BUCKET.send(df)",
        "def export(df): Bucket().send(df)",
        "def export(df): bucket().send(df)",
        "def export(df, to: Bucket): to.send(df)",
        "def export(df, to: 'Bucket'): to.send(df)",
        "def export(df, to: Annotated[Bucket, 1] | None): to.send(df)",
        "def export(df, to: Partner): to.bucket.send(df)",
        "def export(df):\n  with Bucket() as to: to.send(df)",
    ],
)
def test_follows_calls_through_project_code(module_loader, export):
    assert list_write_calls(module_loader(f"{HEAD}{PROJECT}{export}\n").export) == ["to_csv"]


def test_parameter_shadows_function_with_same_name(module_loader):
    assert list_write_calls(module_loader(f"{HEAD}{PROJECT}def export(ship): return ship\n").export) == []


def test_follows_project_modules_but_not_installed_packages(module_loader):
    own_module, installed_module = (module_loader(HEAD + PROJECT, folder) for folder in ("", "site-packages"))
    for module, expected in ((own_module, ["to_csv"]), (installed_module, [])):
        name = module.__name__
        assert (
            list_write_calls(module_loader(f"import {name}\ndef export(df): {name}.ship(df)").export)
            == expected
        )
        assert (
            list_write_calls(module_loader(f"def export(df):\n from {name} import ship\n ship(df)").export)
            == expected
        )
    assert list_write_calls(installed_module.BUCKET.send) == ["to_csv"]


def test_scan_stops_at_function_limit(module_loader):
    chain = "".join(f"def f{n}(df): df.to_csv('a'); f{n + 1}(df)\n" for n in range(FUNCTIONS_MAX + 9))
    assert len(list_write_calls(module_loader(chain).f0)) == FUNCTIONS_MAX


def test_scan_executes_no_user_code_and_does_not_raise(module_loader):
    module = module_loader(
        "RAN = []\nclass Lazy:\n def __getattribute__(self, name): RAN.append(name); raise RuntimeError\n"
        "LAZY = Lazy()\ndef export(df): LAZY.a.b(); LAZY.put(1); df.to_csv('a')"
    )
    assert (list_write_calls(module.export), module.RAN) == (["to_csv"], [])
    without_source = eval("lambda df: df.to_csv('a')")  # noqa: S307
    assert [find_direct_writes(value) for value in (without_source, len, None, partial(print))] == [[]] * 4


def test_block_scan_excludes_surrounding_code():
    def step(*_):
        return contextlib.nullcontext(find_direct_writes_in_block(sys._getframe(1)))

    def ship(df):
        df.to_parquet("a")

    def program(df):
        with contextlib.nullcontext():
            with step(
                "long",
                "header",
            ) as writes:
                if df:
                    ship(df)
                    df.to_csv("a")
            if df:
                df.to_excel("a")
        return writes

    assert [write.call for write in program(None)] == ["to_csv", "to_parquet"]
    assert step().enter_result == []
