"""Parses asset selections for `comity adopt` and `comity dev --materialize`, and finds the assets a run must skip."""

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
"""The maximum number of similar names to suggest in a message."""
LISTED_MAX: Final = 10
"""The maximum number of assets to list in a message if no name is similar."""
_SELECTION_TERM: Final = re.compile(r"(?P<up>\d*\+|\*)?(?P<name>.+?)(?P<down>\+\d*|\*)?")
"""An asset name with Dagster's optional upstream and downstream operators, as in `+NAME`, `1+NAME`, or `NAME+`."""
_COMMA: Final = re.compile(r',(?=(?:[^"]*"[^"]*")*[^"]*\Z)')
"""A comma outside of quotes."""
_UNSET: Final = re.compile(r'environment variable "([^"]+)" which is not set')
_EXAMPLE: Final = re.compile(r"Example config for the missing entry: (.+)\Z")


class ProjectError(ConfigError):
    """A Dagster project couldn't be loaded, or doesn't contain what was requested. The message is shown to users."""


@dataclass(frozen=True, slots=True)
class SelectedJob:
    """The Dagster job to run for an asset selection, and the selected assets or checks that it can't include.

    `skipped` gives the reason for each omission.
    """

    job: dg.JobDefinition
    skipped: Mapping[str, str] = field(default_factory=dict[str, str])


def build_selected_job(
    definitions: dg.Definitions, select: str, partition: str, instance: dg.DagsterInstance
) -> SelectedJob:
    """Build a job for the selected assets, skipping those that require run configuration or a different partition.

    Args:
        select: A selection in Dagster's syntax, or a comma-separated list of asset names.

    Raises:
        ProjectError: if nothing is selected, or none of the selected assets can be materialized.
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
    """Yield each `AssetsDefinition` that materializes or checks any of the assets in `keys`."""
    for function in graph.assets_defs:
        related_keys = function.keys or {check.asset_key for check in function.check_keys}
        if related_keys & keys:
            yield function


def _select_checks_to_run(function: dg.AssetsDefinition, keys: set[dg.AssetKey]) -> set[dg.AssetCheckKey]:
    """Return the asset checks that an `AssetsDefinition` executes when a run selects the assets in `keys`.

    A definition that can be subsetted executes only the checks on those assets. Any other definition executes either
    all of its checks or none.
    """
    checks = set(function.check_keys)
    matching_checks = {check for check in checks if check.asset_key in keys}
    if function.can_subset or matching_checks == checks:
        return matching_checks
    return checks if function.keys else set()


def _resolve_selection(selection: Any, graph: Any) -> set[dg.AssetKey]:
    """Resolve an asset selection to a set of keys. The arguments are untyped because Dagster's types are incomplete."""
    return set(selection.resolve(graph))


def _add_required_neighbors(graph: Any, keys: Iterable[dg.AssetKey]) -> set[dg.AssetKey]:
    """Extend a set of asset keys with the other assets of any multi-asset that can't be subsetted."""
    return _resolve_selection(dg.AssetSelection.assets(*keys).required_multi_asset_neighbors(), graph)


# Reasons for skipping an asset


def add_missing_dynamic_partition(
    partitions: Iterable[dg.PartitionsDefinition[Any] | None], partition: str, instance: dg.DagsterInstance
) -> None:
    """Add a partition key to every dynamic partitions definition, unless some definition already has the key.

    A run under `comity dev` needs this, because the sensor that would normally add the partition hasn't run.
    """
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
    """Explain why `partition` is not valid for a partitions definition, or return an empty string if it is valid."""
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
    """Explain why a job can't run without run configuration, or return an empty string if it can."""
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


# Parsing selections


def _select_materializable_assets(graph: Any, select: str) -> set[dg.AssetKey]:
    """Return the selected assets that the project can materialize.

    Raises `ProjectError` if any of the comma-separated selections matches no such asset.
    """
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
    """Split a comma-separated selection string, and yield each selection with the asset keys that it matches.

    Raises:
        ProjectError: if Dagster can't parse a selection, or a selection matches no asset.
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
    """Parse one selection: an asset name with optional upstream and downstream operators, or Dagster's syntax."""
    term = _SELECTION_TERM.fullmatch(text)
    key = names.get(term["name"].strip('"')) if term is not None else None
    if term is None or key is None:
        with warnings.catch_warnings():
            # Dagster marks part of its own selection syntax as beta.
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
    """Return a suffix for an error message that suggests similar asset names or lists the available assets."""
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
