"""Rewrites Dagster definitions for development runs under `comity dev` or a local node.

The changes keep results out of production, and handle two kinds of input:

- External assets, which the project reads but doesn't materialize, have no lineage on a development node. They are
  renamed so that no policy covers them.
- Partners' assets are replaced with made-up samples, because the partners haven't consented to development runs on
  their real data.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import dagster as dg

from comity.dagster_bridge.gate.failures import raise_as_dagster_failures
from comity.dagster_bridge.gate.partner_inputs import find_undefined_inputs
from comity.dagster_bridge.introspection.asset_facts import (
    ASSET_KEY,
    DEV_READ_ONLY_KEY,
    STUB_KEY,
    get_asset_id,
    is_partner_asset,
)
from comity.dagster_bridge.introspection.gate_facts import GATE_PREFIX
from comity.node.client import CodedReason
from comity.node.client.local_node import EXTERNAL_DOMAIN, LocalNode
from comity.steps.lifecycle.errors import InputMissing
from comity.steps.tables.formats import FORMATS, FileFormat, UnwritableError

IO_MANAGER: Final = "io_manager"
"""The key of the default IO manager, which stores outputs that don't specify an IO manager."""
EXTERNAL_MANAGER: Final = "comity_dev_outside"
"""The key to which the project's own default IO manager is moved. It loads the assets that the project doesn't
materialize.
"""
_IO_MANAGER_METADATA_KEY: Final = "dagster/io_manager_key"

SAMPLES_MANAGER: Final = "comity_samples"
"""The key of the IO manager that reads sample data."""
_SAMPLE_OF: Final = "comity/sample_of"
"""The metadata key on a sample asset that contains the ID of the partner's asset that it replaces."""


def adapt_for_trial_run(
    definitions: dg.Definitions, manager: object, external_domain: str, keys: Collection[str] = (IO_MANAGER,)
) -> dg.Definitions:
    """Return definitions for a local trial run, with the IO manager replaced and external assets renamed.

    Args:
        manager: The IO manager to use instead of the project's.
        external_domain: The domain name to prefix to the IDs of external assets, which the project reads but doesn't
            materialize. If it is empty, those assets are unchanged.
        keys: The resource keys to which `manager` is assigned.
    """
    resources = dict(definitions.resources or {})
    moved_keys = {key: EXTERNAL_MANAGER + key.removeprefix(IO_MANAGER) for key in keys if key in resources}
    return rebuild_definitions(
        definitions,
        list(_rename_external_assets(definitions, external_domain, moved_keys))
        if external_domain
        else definitions.assets,
        {
            **{name: resources[key] for key, name in moved_keys.items()},
            # A notebook cell may pass the same definitions again, and they already contain the project's own IO
            # managers.
            **resources,
            **dict.fromkeys(keys, manager),
        },
    )


def with_partner_samples(
    definitions: dg.Definitions, project: LocalNode, *, is_isolated: bool = True
) -> dg.Definitions:
    """Return the definitions with each partner asset replaced by a placeholder that reads sample data.

    Definitions without partner assets are returned unchanged. `is_isolated` states whether the run's results are kept
    out of production. If it is false, reading a sample fails, because made-up rows could otherwise overwrite real data.
    """
    assets = _substitute_sample_assets(definitions)
    if assets is None:
        return definitions
    prerequisite = (
        ""
        if is_isolated
        else f"create a policy (`comity policy template {project.rules_dir} --dagster .`) and "
    )
    samples = SampleIOManager(project.samples_dir, prerequisite)
    return rebuild_definitions(
        definitions, assets, {**(definitions.resources or {}), SAMPLES_MANAGER: samples}
    )


def rebuild_definitions(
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


def _rename_external_assets(
    definitions: dg.Definitions, external_domain: str, moved_keys: Mapping[str, str]
) -> Iterator[Any]:
    """Yield the project's assets for a development run, renaming external assets so that no policy covers them.

    Each external asset's ID is prefixed with `external_domain`.

    A development run replaces the project's IO managers, and moves the originals to new resource keys. External assets
    must still be loaded by the originals, so they are pointed at the new keys. `moved_keys` maps each old key to its
    new key.
    """

    def rename_external_spec(spec: dg.AssetSpec) -> dg.AssetSpec:
        manager = str(spec.metadata.get(_IO_MANAGER_METADATA_KEY, IO_MANAGER))
        renamed = spec.merge_attributes(metadata=_build_external_metadata(external_domain, spec.key))
        return renamed.with_io_manager_key(moved_keys.get(manager, manager))

    # Resolve the graph before changing anything, because Dagster needs all definitions to find the assets that appear
    # only in `deps`.
    graph = definitions.resolve_asset_graph()
    stub_keys = [key for key in graph.external_asset_keys if STUB_KEY in graph.get(key).metadata]
    yield from (rename_external_spec(dg.AssetSpec(key)) for key in sorted(stub_keys))
    for asset in definitions.assets or ():
        if isinstance(asset, dg.SourceAsset):
            # Modify the asset in place, because Dagster can't copy it with its function, and this process has no other
            # use for it.
            asset.metadata = asset.raw_metadata = {
                **asset.raw_metadata,
                **_build_external_metadata(external_domain, asset.key),
            }
            manager = asset.io_manager_key or IO_MANAGER
            asset.io_manager_key = moved_keys.get(manager, manager)
            yield asset
        elif isinstance(asset, dg.AssetSpec) or (
            isinstance(asset, dg.AssetsDefinition) and asset.is_external
        ):
            yield from dg.map_asset_specs(rename_external_spec, [asset])
        else:
            yield asset


def _build_external_metadata(external_domain: str, key: dg.AssetKey) -> dict[str, Any]:
    return {ASSET_KEY: "/".join((external_domain, *key.path)), DEV_READ_ONLY_KEY: True}


class SampleIOManager(dg.IOManager):
    """An IO manager that reads sample data for a partner's asset from `<folder>/<member>/<path>.csv` or `.parquet`.

    The optional `prerequisite` argument is a message that tells the user what to set up first. If it is given, every
    read fails with that message.
    """

    def __init__(self, folder: Path, prerequisite: str = "") -> None:
        self._folder = folder
        self._prerequisite = prerequisite

    def handle_output(self, context: dg.OutputContext, obj: object) -> None:
        raise NotImplementedError

    @raise_as_dagster_failures()
    def load_input(self, context: dg.InputContext) -> object:
        """Read the sample file as the type of table that the input requests.

        Raises:
            InputMissing: if the sample is missing or unreadable. Also raised if the project has no policy yet, because
                its results then aren't kept out of production.
        """
        from comity.steps.tables.arrow import parse_table
        from comity.steps.tables.data_frames import RequestedTableType

        upstream = context.upstream_output
        name = str(upstream.definition_metadata[_SAMPLE_OF] if upstream is not None else context.name)
        files: dict[FileFormat, Path] = {
            file_format: self._folder / f"{name}.{file_format}" for file_format in FORMATS.values()
        }
        file_format: FileFormat | None = next((kind for kind, file in files.items() if file.is_file()), None)
        if file_format is None or self._prerequisite:
            raise InputMissing(
                f"{name} is a partner's asset, which can be read only through your organization's node. To"
                f" develop without that node, {self._prerequisite}put sample rows in {files['csv']} (or a"
                " .parquet file with the same name).",
                [CodedReason("file_missing", {"asset": name})],
            )
        try:
            table = parse_table(
                files[file_format].read_bytes(), file_format, as_arrow=file_format == "parquet"
            )
        except (OSError, UnwritableError) as exc:
            cause = CodedReason("file_unusable", message=str(exc))
            raise InputMissing(f"Cannot read {files[file_format]}: {exc}", [cause]) from exc
        context.log.info(
            "Comity: %s is a partner's asset, so the step reads sample data from %s instead.",
            name,
            files[file_format],
        )
        requested_type = RequestedTableType.from_annotation(
            context.dagster_type.typing_type, (context.definition_metadata or {}).get("columns")
        )
        return (
            {"sample": requested_type.convert_table(table)}
            if requested_type.by_partition
            else requested_type.convert_table(table)
        )


def _substitute_sample_assets(definitions: dg.Definitions) -> list[Any] | None:
    """Return the project's assets with each partner asset replaced by a placeholder that reads sample data.

    Two kinds of asset are replaced:

    - assets whose metadata contains a partner's asset ID, and
    - inputs that aren't defined anywhere, but have a key of the form `<member>/<path>`, as `partner_assets` would give
      them.

    Returns `None` if there are no partner assets.
    """
    assets: list[Any] = [*(definitions.assets or ())]
    partner_specs = [
        asset for asset in assets if isinstance(asset, dg.AssetSpec) and is_partner_asset(asset.metadata)
    ]
    undefined = sorted(set(find_undefined_inputs(definitions)))
    if not partner_specs and not undefined:
        return None
    replaced = set(map(id, partner_specs))
    specs = [*partner_specs, *(dg.AssetSpec(key, group_name="partners") for key in undefined)]
    return [*(asset for asset in assets if id(asset) not in replaced), *map(_build_sample_spec, specs)]


def _build_sample_spec(spec: dg.AssetSpec) -> dg.AssetSpec:
    name = get_asset_id(spec.key, spec.metadata)
    metadata = {_SAMPLE_OF: name, ASSET_KEY: f"{EXTERNAL_DOMAIN}/{name}", DEV_READ_ONLY_KEY: True}
    return spec.merge_attributes(metadata=metadata).with_io_manager_key(SAMPLES_MANAGER)
