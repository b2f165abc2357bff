"""The definitions of a project for a trial: its results are kept in another place, and it reads data as before.

The nodes of `comity dev` and the local node of a developer have no lineage of the data that a project only reads. So
these assets get names that no policy covers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, Final

import dagster as dg

from comity.dagster_bridge.dagster_facts.asset_facts import ASSET_KEY, SET_APART
from comity.dagster_bridge.dagster_facts.gate_facts import GATE_PREFIX
from comity.dagster_bridge.gate.partner_samples import SAMPLES, Samples, with_stand_ins
from comity.node.client.local_node import LocalNode

IO_MANAGER: Final = "io_manager"
"""The key of the default IO manager, for outputs that name none."""
OUTSIDE_MANAGER: Final = "comity_dev_outside"
"""The key of the project's own default IO manager. It loads what the project does not make."""
_MANAGER_OF: Final = "dagster/io_manager_key"
_STUB: Final = "dagster/auto_created_stub_asset"
"""Dagster's metadata of an asset that is only named in `deps`."""


def for_trial(
    definitions: dg.Definitions, manager: object, outside: str, keys: Collection[str] = (IO_MANAGER,)
) -> dg.Definitions:
    """The definitions with another IO manager, and with the assets that the project only reads set apart.

    Args:
        outside: the domain for these assets; empty if they stay as they are.
        keys: the keys under which the IO manager replaces that of the project.
    """
    resources = dict(definitions.resources or {})
    own = {key: OUTSIDE_MANAGER + key.removeprefix(IO_MANAGER) for key in keys if key in resources}
    return _changed(
        definitions,
        list(_set_apart(definitions, outside, own)) if outside else definitions.assets,
        {
            **{name: resources[key] for key, name in own.items()},
            # A cell of a notebook may pass the same definitions again. They have the project's own managers already.
            **resources,
            **dict.fromkeys(keys, manager),
        },
    )


def with_samples(definitions: dg.Definitions, project: LocalNode, *, apart: bool = True) -> dg.Definitions:
    """The definitions with stand-ins for partners' assets; the same definitions if they have none.

    Args:
        apart: whether results are kept in another place. Otherwise made-up rows could replace real data.
    """
    assets = with_stand_ins(definitions)
    if assets is None:
        return definitions
    lacking = "" if apart else f"write rules (comity policy template {project.rules} --dagster .), and "
    samples = Samples(project.samples, lacking)
    return _changed(definitions, assets, {**(definitions.resources or {}), SAMPLES: samples})


def _changed(
    definitions: dg.Definitions, assets: Iterable[Any] | None, resources: Mapping[str, Any]
) -> dg.Definitions:
    return dg.Definitions(
        assets=assets,
        schedules=definitions.schedules,
        sensors=definitions.sensors,
        jobs=definitions.jobs,
        resources=resources,
        executor=definitions.executor,
        loggers=definitions.loggers,
        asset_checks=definitions.asset_checks,
        metadata={
            key: value for key, value in definitions.metadata.items() if not key.startswith(GATE_PREFIX)
        },
        component_tree=definitions.component_tree,
    )


def _set_apart(definitions: dg.Definitions, outside: str, own: Mapping[str, str]) -> Iterator[Any]:
    """The assets of a project. Those that it does not make are named in `outside`, a domain that no policy covers.

    Args:
        own: the keys of the project's own IO managers by their former keys. They load these assets, because only they
            have them.
    """

    def apart(spec: dg.AssetSpec) -> dg.AssetSpec:
        manager = str(spec.metadata.get(_MANAGER_OF, IO_MANAGER))
        named = spec.merge_attributes(metadata=_named(outside, spec.key))
        return named.with_io_manager_key(own.get(manager, manager))

    # Before anything is changed: Dagster looks at all definitions to tell which assets are only named.
    graph = definitions.resolve_asset_graph()
    only_named = [key for key in graph.external_asset_keys if _STUB in graph.get(key).metadata]
    yield from (apart(dg.AssetSpec(key)) for key in sorted(only_named))
    for asset in definitions.assets or ():
        if isinstance(asset, dg.SourceAsset):
            # Dagster cannot copy it with its function. This process has no other use for it.
            asset.metadata = asset.raw_metadata = {**asset.raw_metadata, **_named(outside, asset.key)}
            manager = asset.io_manager_key or IO_MANAGER
            asset.io_manager_key = own.get(manager, manager)
            yield asset
        elif isinstance(asset, dg.AssetSpec) or (
            isinstance(asset, dg.AssetsDefinition) and asset.is_external
        ):
            yield from dg.map_asset_specs(apart, [asset])
        else:
            yield asset


def _named(outside: str, key: dg.AssetKey) -> dict[str, Any]:
    return {ASSET_KEY: "/".join((outside, *key.path)), SET_APART: True}
