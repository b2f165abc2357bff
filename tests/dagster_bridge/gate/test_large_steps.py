"""Tests that the work for each output of a step doesn't grow with the number of outputs, as in a large dbt project."""

from pathlib import Path
from typing import Any

import dagster as dg
import pytest

from comity.dagster_bridge.introspection.asset_sources import build_source_loaders
from comity.node.derived_state import sealing
from comity.steps.lifecycle import step_lifecycle
from warehouse_clinic import materialize_governed, run_warehouse_clinic


def build_models(count: int) -> dg.AssetsDefinition:
    specs = [
        dg.AssetSpec(["own", f"m{count}_{n}"], metadata={"dagster_dbt/unique_id": f"model.study.m{n}"})
        for n in range(count)
    ]

    @dg.multi_asset(specs=specs)
    def models() -> Any:
        yield from (dg.MaterializeResult(spec.key) for spec in specs)

    return models


def test_resource_keys_are_listed_once_for_all_models(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    definitions = dg.Definitions([build_models(5)])
    calls = []
    monkeypatch.setattr(
        dg.AssetsDefinition, "required_resource_keys", property(lambda _: calls.append(1) or set())
    )
    (entry := tmp_path / "definitions.py").touch()
    assert len(build_source_loaders(definitions, entry)) == 5
    assert len(calls) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "function"), [(step_lifecycle, "escape_asset_name"), (sealing, "should_seal_asset")]
)
def test_calls_grow_linearly_with_outputs(
    monkeypatch: pytest.MonkeyPatch, module: Any, function: str
) -> None:
    original = getattr(module, function)
    calls = [0]

    def count_call(*arguments: Any) -> Any:
        calls[-1] += 1
        return original(*arguments)

    monkeypatch.setattr(module, function, count_call)
    # Without a sealed class, the node doesn't look at the outputs at all.
    monkeypatch.setattr(sealing, "_has_sealed_classes", lambda _: True)
    with run_warehouse_clinic() as node:
        for count in (4, 12):
            calls.append(0)
            assert materialize_governed(node, [build_models(count)]).success
    assert 0 < calls[-1] <= 3 * calls[-2]
