"""Tests that file and directory settings accept only local paths and reject anything else immediately."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import dagster as dg
import pytest

from comity.dagster_bridge import (
    GovernedDuckDBIOManager,
    GovernedFilesIOManager,
    govern,
    partner_assets,
    partner_sensor,
)
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.toml_document import TomlDocument
from comity.steps.exec.intent_file import read_plan

SETTINGS: list[tuple[type[Any], str, dict[str, str]]] = [
    (GovernedFilesIOManager, "base", {}),
    (GovernedFilesIOManager, "exchange", {"base": "data"}),
    (GovernedFilesIOManager, "home", {"base": "data"}),
    (GovernedDuckDBIOManager, "database", {}),
    (GovernedDuckDBIOManager, "home", {"database": "study.duckdb"}),
]

SHAREABLE = {"s3", "gs", "abfss"}


@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize(
    "address",
    [
        "s3://lake/orders",
        "S3://key:SECRET@lake/orders",
        " gs://lake",
        "abfss://box@account.dfs.core.windows.net/orders",
        "https://lake.example/orders",
        "dbfs:/mnt/lake",
        "duckdb:///study.duckdb",
        "memory://",
        "md:study",
        ":memory:",
        str(Path("s3://lake/orders")),
        "file://lake/orders",
        "file:orders",
        "C:\\lake\\orders",
        "c:/lake/orders",
        "\\\\server\\lake",
    ],
)
def test_remote_url_is_rejected_in_every_path_setting(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LAKE", address)
    for manager, setting, others in SETTINGS:
        if setting == "exchange" and not SHAREABLE.isdisjoint({address.strip().lower().partition(":")[0]}):
            # Partners can share a store, and nobody else's disk.
            continue
        for value in (address, dg.EnvVar("LAKE")):
            with pytest.raises(ConfigError, match=f"^{setting} .*path") as raised:
                manager(**others, **{setting: value})
            assert "SECRET" not in str(raised.value)


def test_local_paths_and_file_urls_are_resolved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/anna")
    monkeypatch.delenv("LAKE", raising=False)
    names = {
        "data": "data",
        "./data/2026-01-01T10:00": "./data/2026-01-01T10:00",
        "study:a/data": "study:a/data",
        "a:b": "a:b",
        "/srv/s3://lake": "/srv/s3://lake",
        "~backup/data": "~backup/data",
        "~/data": "/home/anna/data",
        "file:///srv/my%20data #1": "/srv/my data #1",
        "file://localhost/srv/data": "/srv/data",
        "file:/srv/data": "/srv/data",
    }
    for manager, setting, others in SETTINGS:
        for name, expected in names.items():
            assert getattr(manager(**others, **{setting: name}), setting) == expected
        # Where the definitions are loaded a variable of the run may be missing.
        assert manager(**others, **{setting: dg.EnvVar("LAKE")})


@pytest.mark.slow
def test_remote_url_in_runtime_environment_variable_fails_run(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.delenv("LAKE", raising=False)
    monkeypatch.chdir(tmp_path)
    calls: list[bool] = []

    @dg.asset
    def orders() -> None:
        calls.append(True)

    manager = GovernedFilesIOManager(base=dg.EnvVar("LAKE"))
    monkeypatch.setenv("LAKE", "s3://lake")
    with pytest.raises(dg.DagsterError) as raised:
        dg.materialize([orders], resources={"io_manager": manager})
    assert "base starts with s3:" in str(raised.value.__cause__)
    assert (calls, list(tmp_path.iterdir())) == ([], [])


def test_exchange_and_home_arguments_reject_url_as_local_path(node: Any) -> None:
    with pytest.raises(ConfigError, match=r"^exchange starts with s3:"):
        partner_assets(home=node.home, exchange="s3:/lake")
    with pytest.raises(ConfigError, match=r"^exchange starts with s3:"):
        partner_sensor("pooling", watch=["clinic.example/released"], target="*", exchange="s3:/lake")
    with pytest.raises(ConfigError, match=r"^home starts with s3:"):
        govern(dg.Definitions(), home="s3://lake")


def test_intent_file_accepts_only_local_paths(tmp_path: Path) -> None:
    fields = {"home": "node", "folder": str(tmp_path), "run": "1", "command": ["true"], "step": "orders"}
    for kind in ("inputs", "outputs"):
        files: dict[str, Any] = {"outputs": {"made": {"asset": "orders", "file": "orders.parquet"}}}
        files[kind] = {"there": {"asset": "others", "file": "s3://lake/orders.parquet"}}
        with pytest.raises(ConfigError, match=rf"^intent.toml: {kind}.there.file starts with s3:"):
            read_plan(TomlDocument("intent.toml", "", fields | files))
    outputs = {"there": {"asset": "orders", "file": f"file://{tmp_path}/orders.parquet"}}
    plan = read_plan(TomlDocument("intent.toml", "", fields | {"outputs": outputs}))
    assert plan.resolve_path(plan.outputs["there"].file) == tmp_path / "orders.parquet"
