"""Tests that a launch describes each step exactly as the step describes itself, so that the step reuses its intent."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import dagster as dg
import pytest

from comity.node.intents.runs.launches import build_step_request
from fake_node import FakeNode, create_fake_node_directory, decide_execute
from launch_gate_project import open_launch_queue

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

HEAD = """
import dagster as dg
from comity.dagster_bridge import govern

days = dg.StaticPartitionsDefinition(["mon", "tue", "wed"])
hours = dg.DailyPartitionsDefinition(start_date="2026-01-01")
grid = dg.MultiPartitionsDefinition({"day": days, "place": dg.StaticPartitionsDefinition(["x", "y"])})
people = dg.DynamicPartitionsDefinition(name="people")

@dg.asset
def source(): return 1

partner = dg.AssetSpec("south_released", metadata={"comity/asset": "clinic-south.example/released"})
"""
TAIL = """
GOVERN
"""

JOB_CASES: dict[str, tuple[str, list[str], dict[str, Any]]] = {
    "asset": ("@dg.asset\ndef x(): return 1\nmade = [x]", ["x"], {}),
    "asset with a configuration": (
        "@dg.asset(config_schema={'file': str})\ndef x(): return 1\nmade = [x]",
        ["x"],
        {"config": {"ops": {"x": {"config": {"file": "a.csv"}}}}},
    ),
    "asset with an input": ("@dg.asset\ndef x(source): return 1\nmade = [source, x]", ["x"], {}),
    "asset of a partner's": ("@dg.asset(deps=[partner])\ndef x(): return 1\nmade = [partner, x]", ["x"], {}),
    "asset with a prefix": (
        "@dg.asset(key_prefix=['deep', 'er'], deps=[source])\ndef x(): return 1\nmade = [source, x]",
        ["deep/er/x"],
        {},
    ),
    "asset with declared columns": (
        (
            "schema = dg.TableSchema([dg.TableColumn('one'), dg.TableColumn('two')])\n"
            "@dg.asset(metadata={'dagster/column_schema': schema})\ndef x(): return 1\nmade = [x]"
        ),
        ["x"],
        {},
    ),
    "multi asset": (
        (
            "@dg.multi_asset(specs=[dg.AssetSpec('l', deps=[source]), dg.AssetSpec('r')])\n"
            "def x():\n    yield dg.MaterializeResult('l')\n    yield dg.MaterializeResult('r')\nmade = [source, x]"
        ),
        ["l", "r"],
        {},
    ),
    "part of a multi asset": (
        (
            "@dg.multi_asset(specs=[dg.AssetSpec('l', deps=[source], skippable=True),"
            " dg.AssetSpec('r', skippable=True)], can_subset=True)\n"
            "def x(context):\n    for key in context.selected_asset_keys: yield dg.MaterializeResult(key)\n"
            "made = [source, x]"
        ),
        ["r"],
        {},
    ),
    "part of the models of dbt": (
        (
            "def model(name, *deps):\n"
            "    return dg.AssetSpec(name, deps=deps, skippable=True, metadata={'dagster_dbt/unique_id': name})\n"
            "@dg.multi_asset(specs=[model('l', source), model('m', 'l'), model('r', 'm')], can_subset=True)\n"
            "def x(context):\n    for key in context.selected_asset_keys: yield dg.MaterializeResult(key)\n"
            "made = [source, x]"
        ),
        ["l", "m"],
        {},
    ),
    "graph asset": (
        (
            "@dg.op\ndef one(value): return value\n@dg.op\ndef two(value): return value\n"
            "@dg.graph_asset\ndef x(source): return two(one(source))\nmade = [source, x]"
        ),
        ["x"],
        {},
    ),
    "graph multi asset": (
        (
            "@dg.op(out={'l': dg.Out(), 'r': dg.Out()})\ndef both():\n"
            "    yield dg.Output(1, 'l')\n    yield dg.Output(1, 'r')\n"
            "@dg.graph_multi_asset(outs={'l': dg.AssetOut(), 'r': dg.AssetOut()})\ndef x(): return both()\nmade = [x]"
        ),
        ["l", "r"],
        {},
    ),
    "partition that reads the same of another": (
        (
            "@dg.asset(partitions_def=days)\ndef up(): return 1\n"
            "@dg.asset(partitions_def=days, deps=[up])\ndef x(): return 1\nmade = [up, x]"
        ),
        ["x"],
        {"partition": "tue"},
    ),
    "partition that reads all of another": (
        (
            "@dg.asset(partitions_def=days)\ndef up(): return 1\n"
            "@dg.asset(deps=[dg.AssetDep(up, partition_mapping=dg.AllPartitionMapping())])\ndef x(): return 1\n"
            "made = [up, x]"
        ),
        ["x"],
        {},
    ),
    "day that reads the day before": (
        (
            "@dg.asset(partitions_def=hours, deps=[dg.AssetDep('x',"
            " partition_mapping=dg.TimeWindowPartitionMapping(start_offset=-1, end_offset=-1))])\n"
            "def x(): return 1\nmade = [x]"
        ),
        ["x"],
        {"partition": "2026-01-03"},
    ),
    "range of partitions": (
        (
            "@dg.asset(partitions_def=days, backfill_policy=dg.BackfillPolicy.single_run())\n"
            "def x(): ...\nmade = [x]"
        ),
        ["x"],
        {"partition": "mon", "last": "tue"},
    ),
    "partition of two dimensions": (
        "@dg.asset(partitions_def=grid)\ndef x(): return 1\nmade = [x]",
        ["x"],
        {"partition": "mon|y"},
    ),
    "dynamic partition": (
        "@dg.asset(partitions_def=people)\ndef x(): return 1\nmade = [x]",
        ["x"],
        {"partition": "p-17"},
    ),
    "assets for several purposes": (
        (
            "@dg.asset(metadata={'comity/purpose': 'research'})\ndef x(): return 1\n"
            "@dg.asset\ndef y(): return 1\n"
            "@dg.multi_asset(specs=[dg.AssetSpec('l', skippable=True, tags={'comity/purpose': 'teaching'}),"
            " dg.AssetSpec('r', skippable=True)], can_subset=True)\n"
            "def z(context):\n    for key in context.selected_asset_keys: yield dg.MaterializeResult(key)\n"
            "made = [x, y, z]"
        ),
        ["x", "y", "r"],
        {"tags": {"comity/purpose": "billing"}},
    ),
    "asset with a check": (
        (
            "@dg.asset(check_specs=[dg.AssetCheckSpec('good', asset='x')])\n"
            "def x():\n    yield dg.Output(1)\n    yield dg.AssetCheckResult(passed=True)\nmade = [x]"
        ),
        ["x"],
        {},
    ),
}


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with (
        create_fake_node_directory() as home,
        FakeNode(home, default_decision=decide_execute).serve() as fake_node,
    ):
        fake_node.set_governed_patterns("*/**")
        yield fake_node


def load_definitions(file: Path) -> dg.Definitions:
    spec = importlib.util.spec_from_file_location(f"again_{abs(hash(file))}", file)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    defs: dg.Definitions = module.defs
    return defs


@pytest.mark.parametrize("case", JOB_CASES)
def test_step_request_matches_launch_request(tmp_path: Path, node: FakeNode, case: str) -> None:
    body, select, options = JOB_CASES[case]
    text = f"{HEAD}\n{body}\ndefs = dg.Definitions(assets=made)\n{TAIL}"
    govern_call = (
        f'govern(defs, home="{node.home}", purpose="care", code_root="{tmp_path}", revision="7",'
        ' unbound_reads="allow", unbound_writes="allow", wait_max_s=0)'
    )
    with open_launch_queue(tmp_path, node, govern_call, text) as queue:
        if case == "dynamic partition":
            queue.instance.add_dynamic_partitions("people", ["p-17"])
        run = queue.submit(*select, **options)
        queue.run_daemon_iterations()
        (launch_request,) = node.launches
        assert launch_request.later == []
        job = load_definitions(tmp_path / "launched_definitions.py").resolve_implicit_global_asset_job_def()
        job.get_subset(asset_selection={dg.AssetKey(name.split("/")) for name in select}).execute_in_process(
            instance=queue.instance,
            partition_key=None if "last" in options else options.get("partition"),
            run_config=options.get("config"),
            tags=dict(queue.get_run(run).tags),
            raise_on_error=False,
        )
        requests_by_step = {request.step: request for request in node.steps}
        if "tags" in options:
            purposes = {request.step: request.purpose for request in node.steps}
            assert purposes == {"x": "research", "y": "billing", "z": "teaching"}
        for unit in launch_request.steps:
            step_request = requests_by_step[unit.step]
            expected_request = build_step_request(launch_request, unit)
            # The run is another one here, which was started by hand and from no code location. Of what was begun before
            # a step nothing is said at the launch. Once it runs a step makes all that it was started for, or fails.
            # Only dbt leaves out models.
            assert step_request.together == ("dbt" not in case)
            same = replace(
                step_request,
                run=expected_request.run,
                location=expected_request.location,
                wait_s=0.0,
                checks=[],
                goes_on=[],
            )
            # Only a running step knows which inputs it doesn't load.
            same = replace(same, together=expected_request.together, unloaded=[])
            # The node tracks readers when the step itself asks.
            same = replace(same, outputs=[replace(output, has_reader=None) for output in same.outputs])
            assert expected_request.sources is not None
            sources = expected_request.sources.select_assets(
                sorted(output.asset for output in expected_request.outputs)
            )
            assert step_request.sources is not None
            assert step_request.sources.compute_digests(
                step_request.sources.assets
            ) == sources.compute_digests(sources.assets)
            assert replace(same, sources=None) == replace(expected_request, wait_s=0.0, sources=None)


def test_run_with_many_steps_sends_one_capped_launch_request(tmp_path: Path, node: FakeNode) -> None:
    text = """
import dagster as dg
from comity.dagster_bridge import govern

def made(name, *deps):
    @dg.asset(name=name, deps=list(deps))
    def x(): ...
    return x

near = [made(f"near_{n}") for n in range(300)]
far = [made(f"far_{n}", "near_0") for n in range(80)]
defs = dg.Definitions(assets=[*near, *far])
GOVERN
"""
    with open_launch_queue(tmp_path, node, definitions=text) as queue:
        run = queue.submit()
        queue.run_daemon_iterations()
        (request,) = node.launches
        # What does not fit into it asks for itself when it begins.
        assert (len(request.steps), len(request.later)) == (256, 64)
        assert list(queue.launched_run_ids) == [run]
