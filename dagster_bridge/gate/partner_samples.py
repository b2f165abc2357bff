"""Partners' assets in a trial: no node there has their records, so steps read made-up samples in their place.

A partner's real data are never read in a trial, because the partner has not been asked.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import dagster as dg

from comity.dagster_bridge.dagster_facts.asset_facts import ASSET_KEY, SET_APART, asset_name, is_partners
from comity.dagster_bridge.dagster_facts.internals import assets_defs_of
from comity.dagster_bridge.gate.failures import (
    as_failures,
)
from comity.node.client import TermForm
from comity.node.client.local_node import OUTSIDE
from comity.steps.course.errors import (
    InputMissing,
)
from comity.steps.tables.formats import FORMATS, Format, UnwritableError

SAMPLES: Final = "comity_samples"
"""The key of the IO manager that reads samples."""
_SAMPLE_OF: Final = "comity/sample_of"
"""Metadata of a stand-in: the id of the partner's asset."""


class Samples(dg.IOManager):
    """Reads the sample of a partner's asset from `<folder>/<member>/<path>.csv` or `.parquet`.

    Args:
        lacking: what has to be done before any sample is read; empty if samples can be read.
    """

    def __init__(self, folder: Path, lacking: str = "") -> None:
        self._folder, self._lacking = folder, lacking

    def handle_output(self, context: dg.OutputContext, obj: object) -> None:
        raise NotImplementedError

    @as_failures()
    def load_input(self, context: dg.InputContext) -> object:
        """Read the sample, as the kind of table that the input asks for.

        Raises:
            InputMissing: there is no sample, or it is not a table.
        """
        from comity.steps.tables.arrow import parse_table
        from comity.steps.tables.data_frames import Wanted

        upstream = context.upstream_output
        name = str(upstream.definition_metadata[_SAMPLE_OF] if upstream is not None else context.name)
        files: dict[Format, Path] = {form: self._folder / f"{name}.{form}" for form in FORMATS.values()}
        form: Format | None = next((each for each in files if files[each].is_file()), None)
        if form is None or self._lacking:
            raise InputMissing(
                f"{name} is a partner's asset, and only your organization's node can admit it. To develop without"
                f" that node, {self._lacking}put made-up rows into {files['csv']} or .parquet",
                [TermForm("file_missing", {"asset": name})],
            )
        try:
            table = parse_table(files[form].read_bytes(), form, as_arrow=form == "parquet")
        except (OSError, UnwritableError) as exc:
            cause = TermForm("file_unusable", message=str(exc))
            raise InputMissing(f"{files[form]} is not read: {exc}", [cause]) from exc
        context.log.info("Comity: %s is a partner's asset. The step reads the sample %s", name, files[form])
        wanted = Wanted.of(
            context.dagster_type.typing_type, (context.definition_metadata or {}).get("columns")
        )
        return {"sample": wanted.table(table)} if wanted.by_partition else wanted.table(table)


def with_stand_ins(definitions: dg.Definitions) -> list[Any] | None:
    """The assets of a project, with a stand-in for each asset of a partner. None if it has no such asset.

    These are the assets that name a partner's in their metadata, and the inputs `<member>/<path>` that
    `partner_assets` would have defined.
    """
    given: list[Any] = [*(definitions.assets or ())]
    named = [each for each in given if isinstance(each, dg.AssetSpec) and is_partners(each.metadata)]
    undefined = sorted(set(_undefined(definitions)))
    if not named and not undefined:
        return None
    replaced = set(map(id, named))
    specs = [*named, *(dg.AssetSpec(key, group_name="partners") for key in undefined)]
    return [*(each for each in given if id(each) not in replaced), *map(_stand_in, specs)]


def _undefined(definitions: dg.Definitions) -> Iterator[dg.AssetKey]:
    """The inputs whose keys begin with a domain, and which nothing defines. Dagster would not load the project."""
    made = list(assets_defs_of(definitions))
    given: list[Any] = [*(definitions.assets or ()), *made]
    defined = {key for each in given for key in (each.keys if hasattr(each, "keys") else [each.key])}
    for assets in made:
        for name, key in assets.node_keys_by_input_name.items():
            is_loaded = not assets.node_def.input_def_named(name).dagster_type.is_nothing
            if is_loaded and key not in defined and len(key.path) > 1 and "." in key.path[0]:
                yield key


def _stand_in(spec: dg.AssetSpec) -> dg.AssetSpec:
    name = asset_name(spec.key, spec.metadata)
    metadata = {_SAMPLE_OF: name, ASSET_KEY: f"{OUTSIDE}/{name}", SET_APART: True}
    return spec.merge_attributes(metadata=metadata).with_io_manager_key(SAMPLES)
