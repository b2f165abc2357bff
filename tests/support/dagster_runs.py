"""Helpers that run governed Dagster assets in the test process and inspect the results."""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

import dagster as dg
import trio

from comity.dagster_bridge import govern
from fake_node import FakeNode

Runnable = dg.AssetsDefinition | dg.AssetSpec | dg.SourceAsset

NO_COMPUTE_LOGS = """
telemetry: {enabled: false}
compute_logs: {module: dagster._core.storage.noop_compute_log_manager, class: NoOpComputeLogManager}
"""
"""Settings for `dagster.yaml` that disable compute logs. Dagster can't stop capturing output that pytest also captures,
and would wait for a minute.
"""


def materialize(
    node: FakeNode,
    *assets: Runnable,
    select: Sequence[str] | None = None,
    partition: str | None = None,
    resources: Mapping[str, Any] | None = None,
    instance: dg.DagsterInstance | None = None,
    tags: Mapping[str, str] | None = None,
    **options: Any,
) -> dg.ExecuteInProcessResult:
    """Govern `assets` with a fake node and run them with `dg.materialize`, which bypasses the run launcher."""
    # Use a folder without code as the code root. Otherwise, every run would hash the whole tests folder.
    govern_options: dict[str, Any] = {"wait_max_s": 0.0, "code_root": node.home, **options}
    govern(dg.Definitions(assets=list(assets)), home=node.home, **govern_options)
    return dg.materialize(
        list(assets),
        selection=list(select) if select is not None else None,
        partition_key=partition,
        resources=resources,
        instance=instance,
        tags=dict(tags) if tags is not None else None,
        raise_on_error=False,
    )


async def materialize_in_thread(assets: Sequence[Any], **options: Any) -> dg.ExecuteInProcessResult:
    """Materialize assets in a thread, so that the test's nodes keep running in the event loop."""
    return await trio.to_thread.run_sync(
        functools.partial(dg.materialize, assets, **{"raise_on_error": False, **options})
    )


def get_step_failure(result: dg.ExecuteInProcessResult, step: str) -> tuple[str, dict[str, Any]]:
    """Return the description and metadata values of a step's failure."""
    for event in result.all_events:
        if event.is_step_failure and event.step_key == step:
            failure_data = event.step_failure_data.user_failure_data
            assert failure_data is not None, event.step_failure_data.error
            return failure_data.description or "", {
                key: entry.value for key, entry in failure_data.metadata.items()
            }
    raise AssertionError(f"step {step} did not fail")


def get_materialization_metadata(result: dg.ExecuteInProcessResult) -> dict[str, dict[str, Any]]:
    """Return the metadata values of every materialization in a run, keyed by asset and partition."""
    metadata_by_asset: dict[str, dict[str, Any]] = {}
    for event in result.all_events:
        if event.event_type_value == "ASSET_MATERIALIZATION":
            materialization = event.step_materialization_data.materialization
            name = "/".join(materialization.asset_key.path) + (
                f"[{materialization.partition}]" if materialization.partition else ""
            )
            metadata_by_asset[name] = {key: entry.value for key, entry in materialization.metadata.items()}
    return metadata_by_asset


def normalize_event_log(result: dg.ExecuteInProcessResult) -> list[str]:
    """Serialize a run's Dagster events without the values that differ between runs, so that logs can be compared.

    Comity's own frames are removed from stack traces, because a trace inevitably shows that Comity was called.
    """
    return [_normalize_event(json.loads(dg.serialize_value(event))) for event in result.all_events]


_VOLATILE_PATTERNS: Final = (
    (re.compile(r"[0-9a-f]{8}-(?:[0-9a-f]{4}-){3}[0-9a-f]{12}"), "<id>"),
    # An asset without a code version uses the run ID instead, and its data version is derived from that ID.
    (re.compile(r"\b[0-9a-f]{40,64}\b"), "<digest>"),
    (re.compile(r"\b\d+(?:\.\d+)?m?s\b"), "<time>"),
    (re.compile(r"\b0x[0-9a-f]+\b"), "<address>"),
    (re.compile(r"/dagster-[a-z0-9_]+|/tmp[a-z0-9_]+|pid: \d+"), "<place>"),
    # Stack traces contain the paths of the checkout and the virtual environment, which can be anywhere.
    (re.compile(r'File \\"[^"]*/'), 'File \\"'),
)
_VOLATILE_KEYS: Final = frozenset({"timestamp", "duration_ms", "pid", "batch_id", "log_key"})


def _normalize_event(value: Any) -> str:
    text = json.dumps(_drop_volatile_fields(value), sort_keys=True)
    for pattern, placeholder in _VOLATILE_PATTERNS:
        text = pattern.sub(placeholder, text)
    return text


def _drop_volatile_fields(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _drop_volatile_fields(item) for key, item in value.items() if key not in _VOLATILE_KEYS}
    if isinstance(value, list):
        return [
            _drop_volatile_fields(item)
            for item in value
            if not re.search("/comity/(dagster_bridge|steps)/", str(item)[:400])
        ]
    return value
