"""Tests that each dbt model's source code is measured separately, using only the project's files."""

from __future__ import annotations

import gc
import os
import time
from hashlib import sha256
from pathlib import Path

import pytest

from comity.protocol.errors import ConfigError
from comity.steps.dbt.governed_models import PermitEnforcer
from comity.steps.dbt.plan import DbtPlan
from comity.steps.evidence.dbt_sources import DbtSources
from comity.steps.evidence.measurement import (
    FILE_CLOCK_LAG_NS,
    hash_code_files,
    is_changed_since,
    measure_code,
)
from comity.steps.evidence.sources import build_source_manifest
from comity.steps.evidence.sources_for_review import find_asset_sources
from waiting import PollTimer

FILES = {
    "dbt_project.yml": "name: study\nmodels: {study: {inner: {+materialized: ephemeral}, marts: {+schema: marts}}}",
    "packages.yml": "packages: [{local: ../common}]",
    "package-lock.yml": "{packages: [{local: ../common, name: own}], sha1_hash: one}",
    "../common/dbt_project.yml": "name: common",
    "../common/macros/two.sql": "{% macro two() %} 2 {% endmacro %}",
    "macros/one.sql": "{% macro one() %} 1 {% endmacro %}",
    "seeds/wards.csv": "ward\n1\n",
    "snapshots/all.sql": "{% snapshot history %} select * from {{ ref('wards') }} {% endsnapshot %}",
    "models/inner/deep.sql": "select * from {{ source('raw', 'visits') }}",
    "models/clean.sql": "{{ config(materialized='ephemeral') }} select * from {{ ref('deep') }}",
    "models/marts/stays.sql": "select * from {{ ref(\"clean\") }} join {{ ref('wards') }}",
    "models/scores.py": "def model(dbt, session): return dbt.ref('stays')",
    "models/any.sql": "select * from {{ ref('cl' ~ 'ean') }}",
    "models/costs_v2.sql": "select 2",
    "models/schema.yml": """
models:
- {name: stays, description: Stays, config: {alias: first}, columns: [{name: id, data_tests: [unique]}]}
- {name: costs, versions: [{v: 2}], config: {meta: {dagster: {asset_key: [money, costs]}}}}
sources: [{name: raw, schema: landing, tables: [{name: visits}, {name: bills, identifier: b1}]}]
snapshots: [{name: bills_then, relation: "source('raw', 'bills')"}]
""",
    "tests/positive.sql": "select 1",
    "target/run/stays.sql": "select 1",
}
MODELS = "any bills_then costs history scores stays wards"
DEFINITIONS = """
from dagster_dbt import dbt_assets
from comity.dagster_bridge import govern

@dbt_assets(manifest="study/target/manifest.json")
def study(context, dbt): ...

defs = govern(Definitions(assets=[study]))
"""


def build_node(name: str, file: str, *above: str) -> dict[str, object]:
    overrides = {"config": {"materialized": "ephemeral"}, "depends_on": {"nodes": above}}
    return {"name": name, "package_name": "study", "original_file_path": f"models/{file}", **overrides}


NODES = {"a": build_node("stays", "marts/stays.sql", "b"), "b": build_node("clean", "clean.sql")}
GRAPH = {"nodes": NODES | {"c": build_node("scores", "scores.py", "b")}, "sources": {}}


def read_file_lists(root: Path, files: dict[str, str]) -> dict[str, object]:
    for name, text in files.items():
        (root / name).parent.resolve().mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    sources = DbtSources(root)
    return {name: sources.get_file_lists(name) for name in MODELS.split()}


@pytest.mark.mostly_slow(18)
@pytest.mark.parametrize(
    ("file", "old", "new", "changed"),
    [
        ("dbt_project.yml", "marts}", "other}", MODELS),
        ("package-lock.yml", "one", "two", MODELS),
        ("../common/macros/two.sql", "2", "3", MODELS),
        ("macros/one.sql", "1", "3", MODELS),
        ("seeds/wards.csv", "1", "2", "wards"),
        ("seeds/wards.csv", "\n", "\r\n", ""),
        ("snapshots/all.sql", "*", "1", "history"),
        ("models/inner/deep.sql", "*", "1", "any stays"),
        ("models/marts/stays.sql", "*", "1", "stays"),
        ("models/scores.py", "stays", "wards", "scores"),
        ("models/costs_v2.sql", "2", "3", "costs"),
        ("models/schema.yml", "first", "second", "stays"),
        ("models/schema.yml", "landing", "other", "any bills_then stays"),
        ("models/schema.yml", "b1", "b2", "any bills_then"),
        ("models/schema.yml", "Stays", "All stays", ""),
        ("models/schema.yml", "[unique]}", "[]}, {name: age, tests: [not_null]}", ""),
        ("tests/positive.sql", "1", "2", ""),
        ("target/run/stays.sql", "1", "2", ""),
    ],
)
def test_file_change_affects_only_dependent_models(
    tmp_path: Path, file: str, old: str, new: str, changed: str
) -> None:
    before = read_file_lists(tmp_path / "ours/study", FILES)
    after = read_file_lists(tmp_path / "theirs/dbt", FILES | {file: FILES[file].replace(old, new)})
    assert [name for name in before if before[name] != after[name]] == changed.split()


def test_asset_names_match_dagster_and_incomplete_sources_are_omitted(tmp_path: Path) -> None:
    read_file_lists(root := tmp_path / "study", FILES)
    sources = DbtSources(root)
    assert list(map(sources.get_default_asset_name, ("stays", "costs", "wards"))) == [
        "marts/stays",
        "money/costs",
        "wards",
    ]
    assert (sources.get_node_file_lists(GRAPH, "a"), sources.get_node_file_lists(GRAPH, "c")) == (
        sources.get_file_lists("stays"),
        None,
    )
    (root / "dbt_packages").mkdir()
    (tmp_path / "common").rename(root / "dbt_packages/own")
    assert DbtSources(root).get_file_lists("stays") == sources.get_file_lists("stays")
    for text in ("models: [", "models: [1]", "- 1"):
        with pytest.raises(ConfigError, match="Cannot hash the dbt project"):
            read_file_lists(root, {"models/schema.yml": text})


def test_reviewed_source_includes_model_and_its_op(tmp_path: Path) -> None:
    lists = read_file_lists(tmp_path / "study", FILES | {"../definitions.py": DEFINITIONS})
    (sources,) = find_asset_sources(tmp_path, ["marts/**"])
    assert (sources.assets, sources.file_lists[1:]) == (("marts/stays",), lists["stays"])
    assert list(sources.file_lists[0]) == ["definitions.py"]
    (renamed,) = find_asset_sources(tmp_path, ["other/name"], [tmp_path / sources.entry])
    assert renamed.digest == sources.digest
    # The models of installed packages have one more source.
    assert sum(bool(sources.assets) for sources in find_asset_sources(tmp_path, ["**"])) == len(lists) + 1


def test_detects_when_parsed_files_differ_from_measured_files(tmp_path: Path) -> None:
    lists = read_file_lists(root := tmp_path / "study", FILES)
    plan = DbtPlan({}, [], str(tmp_path / "results"), sources=build_source_manifest({"a": lists["stays"]}))
    wait = PollTimer(20.0)
    while is_changed_since(str(root / "target/run/stays.sql"), time.time_ns() - FILE_CLOCK_LAG_NS):
        wait.pause()
    assert PermitEnforcer(plan).check_parsed_project(str(root), GRAPH, [("study", "macros/one.sql")]) == ""
    assert "macros/gone.sql was added" in PermitEnforcer(plan).check_parsed_project(
        str(root), GRAPH, [("study", "macros/gone.sql")]
    )
    earlier_enforcer = PermitEnforcer(plan)
    read_file_lists(root, {"models/inner/deep.sql": "select 1"})
    assert "models/inner/deep.sql has changed" in PermitEnforcer(plan).check_parsed_project(
        str(root), GRAPH, []
    )
    read_file_lists(root, {"models/inner/deep.sql": FILES["models/inner/deep.sql"]})
    assert "deep.sql was modified while dbt was reading it" in earlier_enforcer.check_parsed_project(
        str(root), GRAPH, []
    )


def test_garbage_collector_is_paused_only_while_reading(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    states: list[bool] = []
    monkeypatch.setattr(DbtSources, "_read_project", lambda _: states.append(gc.isenabled()))
    DbtSources(tmp_path)
    assert [*states, gc.isenabled()] == [False, True]


def test_model_in_project_root_has_no_path_prefix(tmp_path: Path) -> None:
    (tmp_path / "dbt_project.yml").write_text("{name: study, model-paths: ['.']}")
    (tmp_path / "one.sql").write_bytes(b"select\r\n\xff")
    assert DbtSources(tmp_path).get_file_lists("one")[1] == {"one.sql": sha256(b"select\n\xff").hexdigest()}


@pytest.mark.parametrize("name", ["study/one.sql", "study/../study/one.sql", "study_2/one.sql"])
def test_code_files_are_listed_by_normalized_relative_path(tmp_path: Path, name: str) -> None:
    path = tmp_path / name
    root = tmp_path / "study"
    path.parent.resolve().mkdir()
    path.touch()
    assert hash_code_files([path], root, "", "")[0][0] == os.path.relpath(path, root)


@pytest.mark.parametrize(
    ("settings", "file", "changed"),
    [
        ("flags: {allow_jinja_file_extensions: true}", "models/marts/stays.sql.j2", "stays"),
        ("flags: {allow_jinja_file_extensions: true}", "macros/three.sql.jinja", MODELS),
        ("flags: {allow_jinja_file_extensions: true}", "functions/half.sql.jinja2", MODELS),
        ("", "functions/half.js", MODELS),
        ("function-paths: [udfs]", "udfs/math/half.js", MODELS),
        ("", "assets/chart.js", ""),
    ],
)
def test_file_types_of_dbt_1_12_are_code(tmp_path: Path, settings: str, file: str, changed: str) -> None:
    root = tmp_path / "study"
    files = FILES | {"dbt_project.yml": f"{FILES['dbt_project.yml']}\n{settings}"}
    before = read_file_lists(root, files | {file: "1"})
    digest = measure_code(root).digest
    after = read_file_lists(root, {file: "2"})
    assert [name for name in before if before[name] != after[name]] == changed.split()
    assert (measure_code(root).digest != digest) == bool(changed)
