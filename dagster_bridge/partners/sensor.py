"""Defines `partner_sensor`, which requests a run for each new version of the partner assets that it watches."""

from __future__ import annotations

import base64
import hashlib
import zlib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import dagster as dg
import msgspec

from comity.dagster_bridge.introspection.asset_facts import get_asset_id_from_graph
from comity.dagster_bridge.introspection.internals import partition_loading_context
from comity.dagster_bridge.partners.assets import fetch_latest_partner_versions, resolve_client_and_node
from comity.dagster_bridge.partners.target_partitions import map_to_target_partitions
from comity.libraries.phrases import format_first_items
from comity.node.client import NodeClient, NodeError, PartnerAsset
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import AssetName, split_asset_name
from comity.steps.node_access.node_location import should_use_local_node
from comity.steps.storage.exchange.settings import Locations, parse_shared_locations
from comity.steps.storage.interfaces import FileError

INTERVAL_S: Final = 30
"""The default interval between ticks, which matches Dagster's own sensors. A tick queries only your organization's
node.
"""
REQUESTS_MAX: Final = 50
"""The maximum number of runs that one tick requests. The next tick continues with the rest. Dagster allows one minute
per tick, and stores the requests with the cursor in a column that is limited to 65,535 bytes in MySQL.
"""
EVENTS_MAX: Final = 500
"""The most materializations that one tick reports. The next tick continues with the rest."""
PARTITIONS_MAX: Final = 10_000
"""The maximum number of partitions to watch, which equals the limit for one intent. If there are more, the first
partitions in name order are watched.
"""
VERSIONS_TAG: Final = "comity/partner_versions"
"""Tag on a run requested by `partner_sensor`. The versions that triggered the run. This tag is informational only,
because the run verifies its own inputs."""
_NO_PARTNERS: Final = (
    "A local node has no partners. To watch partner assets, set COMITY_HOME to your organization's node"
    " directory."
)
_ASSETS_LISTED_MAX: Final = 8
_DIGEST_PREFIX_CHARS: Final = 8
"""The number of hex digits of each partition's digest that are stored in the cursor."""

_SeenVersions = dict[str, str]
"""A prefix of the digest of the last seen versions, keyed by partition."""


def partner_sensor(  # noqa: PLR0913  # Dagster's sensor options plus those of `partner_assets`
    name: str,
    *,
    watch: Sequence[str],
    target: Any = None,
    job: Any = None,
    home: Path | str | None = None,
    exchange: Locations | None = None,
    exchange_options: Mapping[str, Any] | None = None,
    client: NodeClient | None = None,
    minimum_interval_seconds: int = INTERVAL_S,
    default_status: dg.DefaultSensorStatus = dg.DefaultSensorStatus.STOPPED,
    description: str | None = None,
) -> dg.SensorDefinition:
    """Create a sensor that requests a run once all watched assets exist, and whenever any of them has a new version.

    ```python
    sensor = partner_sensor("on_new_export", watch=["clinic.example/partner_export"], target=[survival])
    defs = govern(dg.Definitions(assets=[*partner_assets(), survival], sensors=[sensor]))
    ```

    The sensor polls the records that your node has verified, rather than files. If a version is rolled back, the sensor
    uses the previous version. It follows the partition mappings of the target's inputs, so a monthly target runs once
    every day of the month exists. An unpartitioned watched asset applies to all partitions of the other watched assets.
    The run key is derived from the new and previous versions, so the same run is never requested twice.

    If you omit both `target` and `job`, the sensor reports each new version to Dagster as a materialization instead.
    Automation conditions and asset sensors then react to partners' assets just as they do to your own.

    Args:
        name: The sensor's name in Dagster.
        watch: The IDs of one or more partner assets, such as `clinic.example/partner_export`.
        target: The job, assets, or asset selection to run, as in `dagster.SensorDefinition`.
        job: The job to run, as an alternative to `target`.
        home: The node directory. Defaults to the node specified by environment variables when the sensor is evaluated.
        exchange: The location that you share with partners, or a dict that maps each member to a location. If set, the
            sensor considers only assets that are published there or shared with `comity share`.
        exchange_options: The fsspec options for the exchange. Use the same value as in your IO manager.
        client: A client for the node, to use instead of `home`.

    Raises:
        ConfigError: `watch` is empty or includes something other than a partner's asset, or `exchange` is invalid.
    """
    # A developer may not have the credentials for the exchange.
    local = not home and client is None and should_use_local_node()
    shared = (
        parse_shared_locations(exchange, exchange_options) if exchange is not None and not local else None
    )
    watched = _validate_watched(name, watch)

    def evaluate_tick(context: dg.SensorEvaluationContext) -> dg.SensorResult | dg.SkipReason:
        if local:
            return dg.SkipReason(_NO_PARTNERS)
        try:
            rows = fetch_latest_partner_versions(*resolve_client_and_node(home, client), shared)
        except (NodeError, ConfigError) as exc:
            # Once the node responds again, the next tick requests the missed runs.
            return dg.SkipReason(f"Could not query the node: {exc}")
        except FileError as exc:
            return dg.SkipReason(str(exc))
        stopped = sorted({row.asset for row in rows if row.is_share_stopped}.intersection(watched))
        if stopped:
            context.log.warning("Comity: No longer shared with your organization: %s", ", ".join(stopped))
        if target is None and job is None:
            return _report_new_versions(
                context, [row for row in rows if row.asset in watched and not row.is_partition_stopped]
            )
        return _request_runs(context, sensor.job_name, _index_latest_versions(watched, rows))

    sensor = dg.SensorDefinition(
        name=name,
        evaluation_fn=evaluate_tick,
        target=target,
        job=job,
        minimum_interval_seconds=minimum_interval_seconds,
        default_status=default_status,
        description=description or f"Watches for new versions of {', '.join(watched[:_ASSETS_LISTED_MAX])}",
    )
    return sensor


def _validate_watched(name: str, watch: Sequence[str]) -> tuple[str, ...]:
    watched = tuple(dict.fromkeys(watch))
    if not watched:
        raise ConfigError(
            f"Sensor {name} has no assets to watch. Specify at least one, as in"
            " watch=['partner.example/asset']."
        )
    invalid = next((asset for asset in watched if not AssetName.from_id(asset).path), None)
    if invalid is not None:
        raise ConfigError(
            f"Sensor {name} cannot watch {invalid!r}. Specify a partner's asset as MEMBER/PATH."
        )
    return watched


def _report_new_versions(
    context: dg.SensorEvaluationContext, rows: Iterable[PartnerAsset]
) -> dg.SensorResult | dg.SkipReason:
    """Report partners' new versions to Dagster as materialization events, skipping those seen in earlier ticks.

    Each event uses the asset key under which this project defines the partner's asset.
    """
    by_slot = {f"{row.asset}@{row.partition}": row for row in rows}
    seen = {slot: version for slot, version in _decode_cursor(context.cursor).items() if slot in by_slot}
    new = [slot for slot, row in by_slot.items() if seen.get(slot) != row.actuation[:_DIGEST_PREFIX_CHARS]]
    if not new:
        return dg.SkipReason("No new versions.")
    keys: dict[str, dg.AssetKey] = {}
    if context.repository_def is not None:
        graph = context.repository_def.asset_graph
        keys = {get_asset_id_from_graph(graph, key): key for key in graph.external_asset_keys}
    events: list[dg.AssetMaterialization] = []
    for slot in new[:EVENTS_MAX]:
        row = by_slot[slot]
        seen[slot] = row.actuation[:_DIGEST_PREFIX_CHARS]
        events.append(
            dg.AssetMaterialization(
                keys.get(row.asset, dg.AssetKey(split_asset_name(row.asset))),
                partition=row.partition or None,
                metadata={"comity/actuation": row.actuation, "comity/generation": row.generation},
            )
        )
    return dg.SensorResult(asset_events=events, cursor=_encode_cursor(seen))


def _request_runs(
    context: dg.SensorEvaluationContext, job_name: str | None, newest: Mapping[str, Mapping[str, str]]
) -> dg.SensorResult | dg.SkipReason:
    missing = [asset for asset, versions in newest.items() if not versions]
    if missing:
        return dg.SkipReason(
            f"Waiting for the first version of {format_first_items(missing, _ASSETS_LISTED_MAX)}."
        )
    repository = context.repository_def
    if repository is not None and job_name is not None and repository.has_job(job_name):
        job = repository.get_job(job_name)
        instance = None
        # A context built by a test may have no instance.
        with suppress(dg.DagsterInvariantViolationError):
            instance = context.instance
        with partition_loading_context(dynamic_partitions_store=instance):
            newest = {
                asset: map_to_target_partitions(job, asset, versions) for asset, versions in newest.items()
            }
        if job.partitions_def is not None and all(versions.keys() == {""} for versions in newest.values()):
            return dg.SkipReason(
                "The target is partitioned, but none of the watched assets determines which partition to"
                " run. Add a partitioned asset to `watch`, or remove the target and use an automation"
                " condition."
            )
    seen = _decode_cursor(context.cursor)
    current = _find_complete_partitions(newest)
    new = [
        partition
        for partition in sorted(current)
        if seen.get(partition) != _hash_versions(current[partition])[:_DIGEST_PREFIX_CHARS]
    ]
    if not new:
        return dg.SkipReason(
            "No new versions." if current else "No partition of the target has all of its inputs yet."
        )
    requests: list[dg.RunRequest] = []
    for partition in new[:REQUESTS_MAX]:
        digest = _hash_versions(current[partition])
        requests.append(_build_run_request(partition, current[partition], seen.get(partition, ""), digest))
        seen[partition] = digest[:_DIGEST_PREFIX_CHARS]
    # Forget partitions that no longer exist.
    retained = {partition: digest for partition, digest in seen.items() if partition in current}
    return dg.SensorResult(run_requests=requests, cursor=_encode_cursor(retained))


def _index_latest_versions(watched: Sequence[str], rows: Iterable[PartnerAsset]) -> dict[str, dict[str, str]]:
    """Map each watched asset to the ID of the latest materialization record for each of its partitions.

    The ID is empty if the partition is no longer shared.
    """
    newest: dict[str, dict[str, str]] = {asset: {} for asset in watched}
    for row in rows:
        if row.asset in newest:
            newest[row.asset][row.partition] = "" if row.is_partition_stopped else row.actuation
    return newest


def _find_complete_partitions(by_asset: Mapping[str, Mapping[str, str]]) -> dict[str, tuple[str, ...]]:
    """Find the partitions that exist in every asset that a sensor watches.

    Each partition key maps to the IDs of its latest materialization records, one per asset.
    """
    partitions = {partition for versions in by_asset.values() for partition in versions}
    if any(partitions):
        partitions.discard("")
    complete: dict[str, tuple[str, ...]] = {}
    for partition in sorted(partitions)[:PARTITIONS_MAX]:
        versions = [newest.get(partition, newest.get("", "")) for newest in by_asset.values()]
        if all(versions):
            complete[partition] = tuple(versions)
    return complete


def _hash_versions(versions: Sequence[str]) -> str:
    return hashlib.sha256("\n".join(versions).encode()).hexdigest()[:32]


def _build_run_request(
    partition: str, versions: Sequence[str], previous_digest: str, digest: str
) -> dg.RunRequest:
    short = ", ".join(version[:16] for version in versions[:_ASSETS_LISTED_MAX])
    # The key includes the previous versions, so that after a rollback, the restored version is treated as new again.
    key = _hash_versions((partition, previous_digest, digest))
    return dg.RunRequest(
        run_key=key,
        partition_key=partition or None,
        tags={VERSIONS_TAG: short},
    )


def _encode_cursor(seen: _SeenVersions) -> str:
    """Encode the versions seen so far as a compact sensor cursor, using 7 to 11 characters per partition."""
    data = msgspec.json.encode((list(seen), "".join(seen.values())))
    return base64.b85encode(zlib.compress(data)).decode()


def _decode_cursor(cursor: str | None) -> _SeenVersions:
    """Decode the versions seen so far from a sensor cursor.

    Returns an empty dict if the cursor is invalid, for example because it was set manually.
    """
    try:
        if not cursor or cursor.startswith("{"):
            # Earlier releases stored full digests, as JSON.
            full_digests = msgspec.json.decode((cursor or "{}").encode(), type=dict[str, str])
            return {partition: digest[:_DIGEST_PREFIX_CHARS] for partition, digest in full_digests.items()}
        data = zlib.decompress(base64.b85decode(cursor))
        names, digests = msgspec.json.decode(data, type=tuple[list[str], str])
    except (ValueError, zlib.error, RecursionError):
        return {}
    return {
        name: digests[at : at + _DIGEST_PREFIX_CHARS]
        for name, at in zip(names, range(0, len(digests), _DIGEST_PREFIX_CHARS), strict=False)
    }
