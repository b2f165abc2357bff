"""Parses asset selections for `comity adopt` and `comity dev --materialize`, and finds what one run must leave out."""

from __future__ import annotations

import difflib
import re
import warnings
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import dagster as dg

from comity.protocol.errors import ConfigError

SUGGESTIONS_MAX: Final = 3
"""Near names that a message shows."""
LISTED_MAX: Final = 10
"""Assets that a message lists if no name is near."""
_SELECTION_TERM: Final = re.compile(r"(?P<up>\d*\+|\*)?(?P<name>.+?)(?P<down>\+\d*|\*)?")
"""The name of an asset, with signs for its neighbours as in Dagster: `+NAME`, `1+NAME`, `NAME+`."""
_COMMA: Final = re.compile(r',(?=(?:[^"]*"[^"]*")*[^"]*\Z)')
"""A comma outside of quotes."""
_UNSET: Final = re.compile(r'environment variable "([^"]+)" which is not set')
_EXAMPLE: Final = re.compile(r"Example config for the missing entry: (.+)\Z")


class ProjectError(ConfigError):
    """The project could not be loaded, or does not have what was asked for. The text is for people."""


@dataclass(frozen=True, slots=True)
class SelectedJob:
    """The job of one run. `left_out` has the reason for each selected asset or check that it cannot make."""

    job: dg.JobDefinition
    skipped: Mapping[str, str] = field(default_factory=dict[str, str])


def build_selected_job(
    definitions: dg.Definitions, select: str, partition: str, instance: dg.DagsterInstance
) -> SelectedJob:
    """The part of a project that a selection names, without what needs a configuration or another partition.

    Args:
        select: as Dagster takes it, or names of assets with commas between them.

    Raises:
        ProjectError: nothing is selected, or nothing of it can be made.
    """
    graph = definitions.resolve_asset_graph()
    keys = _select_materializable_assets(graph, select)
    full_job = definitions.resolve_implicit_job_def_def_for_assets(sorted(keys))
    if full_job is None:
        raise ProjectError(f"--materialize {select!r}: These assets cannot be materialized in a single run.")
    skipped: dict[dg.AssetKey, str] = {}
    add_missing_dynamic_partition([graph.get(key).partitions_def for key in keys], partition, instance)
    for key in sorted(keys):
        reason = explain_missing_partition(graph.get(key).partitions_def, partition, instance)
        if reason:
            skipped[key] = reason
    checks: dict[dg.AssetCheckKey, str] = {}
    if explain_missing_config(full_job):
        for function in _iter_related_definitions(graph, keys):
            function_checks = set(function.check_keys)
            reason = explain_missing_config(
                full_job.get_subset(asset_selection=set(function.keys), asset_check_selection=function_checks)
            )
            if reason:
                skipped |= dict.fromkeys((function.keys & keys) - set(skipped), reason)
                checks |= dict.fromkeys(() if function.keys else function_checks, reason)
    for key in sorted(skipped):
        downstream = _resolve_selection(dg.AssetSelection.assets(key).downstream(), graph)
        for descendant in sorted(_add_required_neighbors(graph, downstream) & keys - set(skipped)):
            skipped[descendant] = f"it depends on {key.to_user_string()}"
    skip_reasons = {key.to_user_string(): reason for key, reason in skipped.items()}
    rest = keys - set(skipped)
    if not rest:
        first = next(iter(skip_reasons))
        raise ProjectError(
            f"--materialize {select!r}: None of the selected assets can be materialized. {first}:"
            f" {skip_reasons[first]}"
        )
    selected_checks = {
        check
        for definition in _iter_related_definitions(graph, rest)
        for check in _select_checks_to_run(definition, rest)
    } - set(checks)
    skip_reasons |= {
        f"check {check.name} on {check.asset_key.to_user_string()}": reason
        for check, reason in checks.items()
    }
    return SelectedJob(
        full_job.get_subset(asset_selection=rest, asset_check_selection=selected_checks), skip_reasons
    )


def _iter_related_definitions(graph: Any, keys: set[dg.AssetKey]) -> Iterator[dg.AssetsDefinition]:
    """The functions that make or check any of these assets."""
    for function in graph.assets_defs:
        related_keys = function.keys or {check.asset_key for check in function.check_keys}
        if related_keys & keys:
            yield function


def _select_checks_to_run(function: dg.AssetsDefinition, keys: set[dg.AssetKey]) -> set[dg.AssetCheckKey]:
    """The checks that a function makes in a run of these assets. Most functions make all of their checks, or none."""
    checks = set(function.check_keys)
    matching_checks = {check for check in checks if check.asset_key in keys}
    if function.can_subset or matching_checks == checks:
        return matching_checks
    return checks if function.keys else set()


def _resolve_selection(selection: Any, graph: Any) -> set[dg.AssetKey]:
    """The assets of a selection. Some types of it are unknown to Dagster itself."""
    return set(selection.resolve(graph))


def _add_required_neighbors(graph: Any, keys: Iterable[dg.AssetKey]) -> set[dg.AssetKey]:
    """Assets with those that the same functions make, if a function cannot make one alone."""
    return _resolve_selection(dg.AssetSelection.assets(*keys).required_multi_asset_neighbors(), graph)


# Why an asset is left out


def add_missing_dynamic_partition(
    partitions: Iterable[dg.PartitionsDefinition[Any] | None], partition: str, instance: dg.DagsterInstance
) -> None:
    """Add a partition that none of these has to those that are dynamic: in a trial, no sensor has added any."""
    reasons = (
        explain_missing_partition(kind, partition, instance) for kind in partitions if kind is not None
    )
    if all(reasons) and partition:
        for definition in partitions:
            if isinstance(definition, dg.DynamicPartitionsDefinition) and definition.name:
                instance.add_dynamic_partitions(definition.name, [partition])


def explain_missing_partition(
    partitions: dg.PartitionsDefinition[Any] | None, partition: str, instance: dg.DagsterInstance
) -> str:
    """The reason why a run cannot make an asset of these partitions; empty if it can."""
    if partitions is None:
        return ""
    partition_keys = partitions.get_partition_keys(dynamic_partitions_store=instance)
    if partition in partition_keys:
        return ""
    if partition:
        return f"it has no partition {partition!r}"
    return (
        "it is partitioned, so specify which partition to run,"
        f" such as --partition {(partition_keys or ['KEY'])[-1]}"
    )


def explain_missing_config(job: dg.JobDefinition) -> str:
    """The reason why a job cannot run without a configuration; empty if it can."""
    try:
        dg.validate_run_config(job, {})
    except dg.DagsterInvalidConfigError as exc:
        message = exc.errors[0].message
        unset = _UNSET.search(message)
        if unset:
            return f"the environment variable {unset[1]} is not set"
        example = _EXAMPLE.search(message)
        return "it requires run configuration" + (f", e.g. {example[1]}" if example else f": {message}")
    return ""


# The selection


def _select_materializable_assets(graph: Any, select: str) -> set[dg.AssetKey]:
    """The selected assets that the project makes. Raises `ProjectError` if one of the selections has none."""
    selected: set[dg.AssetKey] = set()
    for text, keys in iter_asset_selections(graph, select):
        if not keys & graph.materializable_asset_keys:
            raise ProjectError(
                f"{text!r} does not match any asset that this project"
                f" materializes.{_format_name_suggestions(graph, text)}"
            )
        selected |= keys
    return _add_required_neighbors(graph, selected & graph.materializable_asset_keys)


def iter_asset_selections(graph: Any, select: str) -> Iterator[tuple[str, set[dg.AssetKey]]]:
    """Yield each selection of a text, which has commas between them, with the assets that it names.

    Raises:
        ProjectError: Dagster does not understand a selection, or it names no asset.
    """
    names = {key.to_user_string(): key for key in graph.get_all_asset_keys()}
    for text in [select] if select in names else map(str.strip, _COMMA.split(select)):
        try:
            selection = _parse_selection(text, names)
        except dg.DagsterError:
            raise ProjectError(
                f"{text!r} is not a valid asset selection.{_format_name_suggestions(graph, text)}"
            ) from None
        try:
            keys = _resolve_selection(selection, graph)
        except dg.DagsterError:
            keys = set[dg.AssetKey]()
        if not keys:
            raise ProjectError(f"{text!r} does not match any asset.{_format_name_suggestions(graph, text)}")
        yield text, keys


def _parse_selection(text: str, names: Mapping[str, dg.AssetKey]) -> dg.AssetSelection:
    """The selection that a text means: a name, perhaps with signs for its neighbours, or Dagster's own syntax."""
    term = _SELECTION_TERM.fullmatch(text)
    key = names.get(term["name"].strip('"')) if term is not None else None
    if term is None or key is None:
        with warnings.catch_warnings():
            # Dagster calls a part of its own syntax new.
            warnings.simplefilter("ignore", dg.BetaWarning)
            return dg.AssetSelection.from_string(text)
    asset = dg.AssetSelection.assets(key)
    selection: dg.AssetSelection = asset
    if term["up"]:
        selection |= asset.upstream(depth=_parse_depth(term["up"]))
    if term["down"]:
        selection |= asset.downstream(depth=_parse_depth(term["down"]))
    return selection


def _parse_depth(operator: str) -> int | None:
    digits = operator.strip("+*")
    return int(digits) if digits else None


def _format_name_suggestions(graph: Any, text: str) -> str:
    """The names that a selection may have meant, to append to a sentence."""
    names = sorted(key.to_user_string() for key in graph.materializable_asset_keys)
    groups = sorted({f"group:{graph.get(key).group_name}" for key in graph.materializable_asset_keys})
    similar = list(dict.fromkeys(_find_similar_names(text, names, groups)))[:SUGGESTIONS_MAX]
    if similar:
        return f" Similar names: {', '.join(similar)}"
    if not names:
        return " The project has no materializable assets."
    more = ", ..." if len(names) > LISTED_MAX else ""
    return f" Available assets: {', '.join(names[:LISTED_MAX])}{more}"


def _find_similar_names(text: str, names: list[str], groups: list[str]) -> Iterator[str]:
    if text.startswith("group:"):
        yield from difflib.get_close_matches(text, groups, SUGGESTIONS_MAX)
        return
    for word in (text.partition(":")[2] or text, *re.findall(r"\w+", text)):
        yield from difflib.get_close_matches(word.strip('"+* '), names, SUGGESTIONS_MAX)
