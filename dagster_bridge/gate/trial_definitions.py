"""Rewrites definitions for `comity dev` and a local node: stores results apart, and reads samples of partners' assets.

The nodes of `comity dev` and the local node of a developer have no lineage of the data that a project only reads. So
these assets get names that no policy covers. Steps read made-up samples in the place of partners' assets. A partner's
real data are never read in a trial, because the partner has not been asked.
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
    get_asset_id,
    is_partner_asset,
)
from comity.dagster_bridge.introspection.gate_facts import GATE_PREFIX
from comity.node.client import CodedReason
from comity.node.client.local_node import EXTERNAL_DOMAIN, LocalNode
from comity.steps.lifecycle.errors import InputMissing
from comity.steps.tables.formats import FORMATS, FileFormat, UnwritableError

IO_MANAGER: Final = "io_manager"
"""The key of the default IO manager, for outputs that name none."""
EXTERNAL_MANAGER: Final = "comity_dev_outside"
"""The key of the project's own default IO manager. It loads what the project does not make."""
_IO_MANAGER_METADATA_KEY: Final = "dagster/io_manager_key"
_STUB: Final = "dagster/auto_created_stub_asset"
"""Dagster's metadata of an asset that is only named in `deps`."""

SAMPLES_MANAGER: Final = "comity_samples"
"""The key of the IO manager that reads samples."""
_SAMPLE_OF: Final = "comity/sample_of"
"""Metadata of a stand-in: the id of the partner's asset."""


def adapt_for_trial_run(
    definitions: dg.Definitions, manager: object, external_domain: str, keys: Collection[str] = (IO_MANAGER,)
) -> dg.Definitions:
    """The definitions with another IO manager, and with the assets that the project only reads set apart.

    Args:
        outside: the domain for these assets; empty if they stay as they are.
        keys: the keys under which the IO manager replaces that of the project.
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
            # A cell of a notebook may pass the same definitions again. They have the project's own managers already.
            **resources,
            **dict.fromkeys(keys, manager),
        },
    )


def with_partner_samples(
    definitions: dg.Definitions, project: LocalNode, *, is_isolated: bool = True
) -> dg.Definitions:
    """The definitions with stand-ins for partners' assets; the same definitions if they have none.

    Samples are read only if results are kept `apart`. Otherwise made-up rows could replace real data.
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
    """The assets of a project. Those that it does not make are named in `outside`, a domain that no policy covers.

    Only the project's own IO managers can load these assets. `moved_keys` has their new keys, by their former keys.
    """

    def rename_external_spec(spec: dg.AssetSpec) -> dg.AssetSpec:
        manager = str(spec.metadata.get(_IO_MANAGER_METADATA_KEY, IO_MANAGER))
        renamed = spec.merge_attributes(metadata=_build_external_metadata(external_domain, spec.key))
        return renamed.with_io_manager_key(moved_keys.get(manager, manager))

    # Before anything is changed: Dagster looks at all definitions to tell which assets are only named.
    graph = definitions.resolve_asset_graph()
    stub_keys = [key for key in graph.external_asset_keys if _STUB in graph.get(key).metadata]
    yield from (rename_external_spec(dg.AssetSpec(key)) for key in sorted(stub_keys))
    for asset in definitions.assets or ():
        if isinstance(asset, dg.SourceAsset):
            # Dagster cannot copy it with its function. This process has no other use for it.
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
    """Reads the sample of a partner's asset from `<folder>/<member>/<path>.csv` or `.parquet`.

    If `lacking` names something that the user must do first, every read fails with that advice.
    """

    def __init__(self, folder: Path, lacking: str = "") -> None:
        self._folder, self._prerequisite = folder, lacking

    def handle_output(self, context: dg.OutputContext, obj: object) -> None:
        raise NotImplementedError

    @raise_as_dagster_failures()
    def load_input(self, context: dg.InputContext) -> object:
        """Read the sample, as the kind of table that the input asks for.

        Raises:
            InputMissing: the sample is missing or unreadable, or the project has no rules yet that keep results apart.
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
    """The assets of a project, with a stand-in for each asset of a partner. None if it has no such asset.

    These are the assets that name a partner's in their metadata, and the inputs `<member>/<path>` that
    `partner_assets` would have defined.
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
