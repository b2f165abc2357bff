"""Defines `partner_assets`, which lists partners' assets as external assets with provenance and caches the list."""

from __future__ import annotations

import base64
import inspect
import logging
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import groupby
from pathlib import Path, PurePosixPath
from typing import Any, Final, TypeAlias

import dagster as dg
import msgspec

from comity.dagster_bridge.gate.failures import serialize_reasons
from comity.dagster_bridge.gate.partner_inputs import UNAVAILABLE
from comity.dagster_bridge.introspection.asset_facts import ASSET_KEY, SHARED_KEY
from comity.dagster_bridge.introspection.column_facts import COLUMN_SCHEMA
from comity.dagster_bridge.introspection.partitionings import build_partitions_definition
from comity.dagster_bridge.introspection.partner_mappings import PARTITIONING, TRUNCATED, UNKNOWN
from comity.dagster_bridge.ungoverned_tests import is_in_test_mode
from comity.libraries.os_utils.atomic_files import write_atomically
from comity.node.client import NodeClient, NodeError, NodeUnreachableError, PartnerAsset, ReadRequest
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import AssetName, AssetPartitionKey, split_asset_name
from comity.steps.evidence.measurement import NOTEBOOK_CELLS
from comity.steps.node_access.governed_assets import read_governed_assets
from comity.steps.node_access.node_location import (
    NodeLocation,
    create_node_client,
    find_configured_node,
    should_use_local_node,
)
from comity.steps.node_access.retrying_client import with_worker_retries
from comity.steps.storage.disk.asset_folder import read_file
from comity.steps.storage.disk.file_names import parse_asset_file_path
from comity.steps.storage.exchange.location import ALL_PARTNERS, Exchange
from comity.steps.storage.exchange.settings import Locations, SharedLocations, parse_shared_locations
from comity.steps.storage.interfaces import FileError
from comity.steps.tables.formats import FORMATS

CACHE_FILE: Final = "partner-assets.json"
"""The file in the node directory that caches the node's last response, so that definitions load while the node is down.
Data is always verified when it is read, regardless of this file's contents.
"""
LISTING_FILE: Final = "partner-copies.json"
"""The file in the node directory that caches the last listing of each exchange location, so that definitions load while
a location is down.
"""
CACHE_BYTES_MAX: Final = 16 * 1_048_576
PARTITIONS_MAX: Final = 10_000
"""The maximum number of partitions for one partner asset, which equals the limit for one intent. If there are more, the
newest are listed.
"""
SUBMITTED_MAX: Final = 1_000
"""The maximum number of published partitions that one call submits to the node. The next call continues with the rest.
"""
_NO_DIGEST: Final = "0" * 64
"""A placeholder for the data's digest. The data is not read here, and only the records are submitted to the node."""


_PublishedCopies: TypeAlias = Mapping[AssetPartitionKey, tuple[Exchange, str]]
"""The exchange location and file name of each published copy, keyed by asset and partition."""

log = logging.getLogger("comity.dagster_bridge")

ASSET_LISTERS: Final[list[Callable[[], list[PartnerAsset]]]] = []
"""Internal. In a process that has no access to the node, this holds the function that lists partners' assets."""


def partner_assets(
    home: Path | str | None = None,
    *,
    exchange: Locations | None = None,
    exchange_options: Mapping[str, Any] | None = None,
    client: NodeClient | None = None,
    io_manager_key: str = "io_manager",
    group_name: str = "partners",
) -> list[dg.AssetSpec]:
    """Return an external asset, keyed `<member>/<path>`, for each asset that your partners share or publish.

    ```python
    @dg.asset(ins={"clinic": dg.AssetIn(["clinic.example", "partner_export"])})
    def survival(clinic: pd.DataFrame) -> pd.DataFrame:
        return clinic.groupby("ward", as_index=False).days.mean()


    defs = govern(dg.Definitions(assets=[*partner_assets(), survival]))
    ```

    An asset that a partner shares with `comity share` is listed as soon as it has a version, and requires no options or
    IO manager. It uses the partner's partitions definition or, if the partner doesn't report one, static partitions for
    the existing keys. An asset counts as published if it is in the exchange along with its records.

    If an asset fails a check, is invalidated, or is no longer shared, it remains listed, and its `comity/unavailable`
    metadata gives the reason. Assets that Dagster rejects are omitted with a warning, and `govern` adds placeholders
    for them.

    A local development node has no partners, so the list is empty and `govern` adds placeholders that read sample data.

    While the node is down, this function returns the assets from the node's last response. Data is verified when it is
    read. The node lists up to 2,000 versions per partner, a limit that also applies to `partner_sensor`.

    Each asset's `comity/` metadata describes its latest version. To declare a single asset without this function, use
    `dg.AssetSpec("clinic_export", metadata={"comity/asset": "clinic.example/partner_export"})`.

    Args:
        home: The node directory. Defaults to the node specified by environment variables.
        exchange: The location that you share with partners, or a dict that maps each member to a location. Use the same
            value as in your IO manager. If omitted, the function lists every asset whose lineage the node has, even
            unpublished ones, and shows columns only for shared assets.
        exchange_options: The fsspec options for the exchange. Use the same value as in your IO manager.
        client: A client for the node, to use instead of `home`.
        io_manager_key: The key of the IO manager that reads published assets. It must verify the data that it reads, as
            `GovernedFilesIOManager` does.
        group_name: The asset group to put the assets in.

    Raises:
        ConfigError: No node is configured, or `exchange` is not a valid location.
        NodeError: The node didn't respond, and there is no earlier response to fall back on.
    """
    if is_in_test_mode() or (
        not home and client is None and should_use_local_node(notebook=_is_called_from_notebook())
    ):
        return []
    shared = parse_shared_locations(exchange, exchange_options) if exchange is not None else None
    node_location = None
    if not ASSET_LISTERS:
        client, node_location = resolve_client_and_node(home, client)
    # An invalid group name is the caller's error, so raise it before processing any partner's asset.
    dg.AssetSpec("named", group_name=group_name)
    published = _list_exchange_if_reachable(shared, node_location) if shared is not None else None
    if ASSET_LISTERS or client is None:
        assets = ASSET_LISTERS[-1]()
    else:
        # A worker has no node directory with a cached response, and an outage must not fail a run that is loading its
        # code.
        assets = _fetch_or_load_cached(with_worker_retries(client), node_location, published)
    if published is None:
        visible = [row if row.shared else replace(row, columns=[]) for row in assets]
    else:
        visible = _select_published_or_outdated(assets, published)
    if shared is not None and published is None:
        # The node may not know about every partition in the exchange.
        visible = [row if row.shared else replace(row, is_truncated=True) for row in visible]
    ordered = sorted(visible, key=lambda row: (row.asset, row.partition))
    specs = (
        _try_build_asset_spec(asset, list(rows), group_name, io_manager_key)
        for asset, rows in groupby(ordered, key=lambda row: row.asset)
    )
    return [spec for spec in specs if spec is not None]


def _fetch_or_load_cached(
    client: NodeClient, node_location: NodeLocation | None, published: _PublishedCopies | None
) -> list[PartnerAsset]:
    try:
        assets = _sync_and_fetch_assets(client, node_location, published)
    except NodeUnreachableError:
        cached = _read_cache(node_location, CACHE_FILE, list[PartnerAsset])
        if cached is None:
            raise
        assets = cached
    else:
        _write_cache(node_location, CACHE_FILE, assets)
    return assets


def _list_exchange_if_reachable(
    shared: SharedLocations, node_location: NodeLocation | None
) -> _PublishedCopies | None:
    """List the assets that are published in the exchange, or return `None` if the exchange is unreachable.

    If the result is `None`, the caller falls back to the partner assets that the node has records of.
    """
    try:
        published = _list_published_copies(shared, node_location)
    except FileError as exc:
        log.warning("Cannot list the exchange, so the assets known to the node are listed instead: %s", exc)
        return None
    if not published:
        addresses = ", ".join(sorted({location.address for location in shared.locations.values()}))
        log.warning(
            "No published assets were found in %s. If a partner has already published there, check the"
            " location.",
            addresses,
        )
    return published


def _is_called_from_notebook() -> bool:
    """Check whether this function's caller was itself called from a notebook cell."""
    here = inspect.currentframe()
    caller = here.f_back.f_back if here is not None and here.f_back is not None else None
    names = caller.f_globals if caller is not None else {}
    return "__file__" not in names and isinstance(names.get(NOTEBOOK_CELLS), list)


def fetch_latest_partner_versions(
    client: NodeClient, home: NodeLocation | None, exchange: SharedLocations | None = None
) -> list[PartnerAsset]:
    """Fetch the latest version that the node knows of for every partition of every partner asset.

    If `exchange` is given, an asset is included only if it is published in that exchange or shared from the partner's
    node.

    Raises:
        `FileError`: if an exchange location can't be listed.
        `NodeError`: if the node doesn't respond.
    """
    published = _list_published_copies(exchange) if exchange is not None else None
    assets = [
        row
        for row in _sync_and_fetch_assets(client, home, published)
        if row.is_partition_stopped or not (row.out_of_date or row.problem)
    ]
    return assets if published is None else _select_published_or_outdated(assets, published)


def resolve_client_and_node(
    home: Path | str | None, client: NodeClient | None
) -> tuple[NodeClient, NodeLocation | None]:
    """Return the node client to use, and the node's location if it is known.

    Raises `ConfigError` if no node is configured.
    """
    node_location = find_configured_node(home)
    return create_node_client(node_location) if client is None else client, node_location


def _sync_and_fetch_assets(
    client: NodeClient, home: NodeLocation | None, published: _PublishedCopies | None
) -> list[PartnerAsset]:
    """Submit the records of newly published assets to the node, and return all partner assets that it knows about."""
    assets = client.list_partner_assets(out_of_date=True, complete=True)
    if published is not None and _submit_new_sidecars(client, home, published, assets):
        assets = client.list_partner_assets(out_of_date=True, complete=True)
    return assets


def _select_published_or_outdated(
    assets: Iterable[PartnerAsset], published: _PublishedCopies
) -> list[PartnerAsset]:
    """Filter partners' asset versions down to those that are published in the exchange or shared directly.

    A partner may delete an unusable version from the exchange, so two kinds of version are kept even without a copy
    there:

    - Versions that a withdrawal of consent has made out of date.
    - Versions that steps can't read for another reason, if some partition of the same asset is published.
    """
    rows = list(assets)
    names = {slot.asset for slot in published}
    truncated = {
        slot.asset
        for slot in published.keys() - {AssetPartitionKey(row.asset, row.partition) for row in rows}
    }
    return [
        replace(
            row,
            columns=[] if row.out_of_date else row.columns,
            is_truncated=row.is_truncated or row.asset in truncated,
            is_share_stopped=row.is_share_stopped and row.asset not in names,
        )
        for row in rows
        if row.out_of_date
        or row.shared
        or (row.asset, row.partition) in published
        or (row.problem and row.asset in names)
    ]


def _list_published_copies(shared: SharedLocations, home: NodeLocation | None = None) -> _PublishedCopies:
    """Map each asset partition that is published in the exchange to its exchange location and file name.

    A partition counts as published if the file with its signed records is present.

    A file's path claims which member wrote it, but that claim isn't trusted. In a location that is configured for one
    partner, files that claim another member are therefore ignored. If a location can't be listed, the listing cached in
    the node directory (`home`) is used.

    Raises:
        `FileError`: if a location can't be listed and has no cached listing.
    """
    copies: dict[AssetPartitionKey, tuple[Exchange, str]] = {}
    for member, exchange in shared.locations.items():
        for name in _list_exchange_names(exchange, home):
            slot = parse_asset_file_path(PurePosixPath(name), FORMATS)
            if slot is not None and len(slot[0]) > 1 and member in (ALL_PARTNERS, slot[0][0]):
                copies[AssetPartitionKey("/".join(slot[0]), slot[1])] = exchange, name
    return copies


def _list_exchange_names(exchange: Exchange, home: NodeLocation | None) -> Iterable[str]:
    cached = _read_cache(home, LISTING_FILE, dict[str, list[str]]) or {}
    try:
        names = list(exchange.iter_copy_names())
    except FileError as exc:
        if exchange.address not in cached:
            raise
        log.warning("Cannot list the exchange, so its cached listing is used instead: %s", exc)
        return cached[exchange.address]
    if cached.get(exchange.address) != names:
        _write_cache(home, LISTING_FILE, {**cached, exchange.address: names})
    return names


def _submit_new_sidecars(
    client: NodeClient,
    home: NodeLocation | None,
    published: _PublishedCopies,
    known: Iterable[PartnerAsset],
) -> bool:
    """Send the node the signed records of each published partition that the node doesn't know about yet.

    The records come from the sidecar file next to the data in the exchange. Returns whether there were any such
    partitions.

    Raises:
        `NodeUnreachableError`: if the node doesn't respond.
    """
    member = client.get_governed_assets().member if client.is_worker else _read_own_member_name(home)
    known_slots = {(row.asset, row.partition) for row in known if not row.problem}
    unknown = [
        slot
        for slot in published
        if slot not in known_slots and AssetName.from_id(slot.asset).member != member
    ]
    if len(unknown) > SUBMITTED_MAX:
        log.warning(
            "Found %d newly published partitions. Only the first %d are processed now.",
            len(unknown),
            SUBMITTED_MAX,
        )
    for asset, partition in unknown[:SUBMITTED_MAX]:
        try:
            exchange, name = published[AssetPartitionKey(asset, partition)]
            sidecar = exchange.read_sidecar(name)
            if sidecar is not None:
                encoded = base64.b64encode(sidecar).decode("ascii")
                client.verify_input(ReadRequest("", asset, _NO_DIGEST, 0, partition, sidecar=encoded))
        except NodeUnreachableError:
            raise
        except (NodeError, FileError) as exc:
            log.warning("Skipping asset %a, partition %a: %s", asset, partition, exc)
    return bool(unknown)


def _read_own_member_name(home: NodeLocation | None) -> str:
    try:
        governed = read_governed_assets(home)
    except ConfigError:
        return ""
    return governed.member if governed is not None else ""


def _try_build_asset_spec(
    asset: str, rows: list[PartnerAsset], group_name: str, io_manager_key: str
) -> dg.AssetSpec | None:
    try:
        return _build_asset_spec(asset, rows, group_name).with_io_manager_key(io_manager_key)
    except Exception as exc:  # noqa: BLE001  # one rejected asset must not break all definitions
        log.warning("Skipping partner asset %a, which Dagster rejected (%s).", asset, type(exc).__name__)
        return None


def _list_valid_partition_keys(asset: str, rows: list[PartnerAsset]) -> list[str]:
    """Return the sorted partition keys that Dagster accepts, keeping only the newest if there are too many."""
    newest_first = sorted(rows, key=lambda row: (row.made_at, row.partition), reverse=True)
    accepted: list[str] = []
    for row in newest_first:
        if not row.partition:
            continue
        try:
            dg.StaticPartitionsDefinition([row.partition])
        except Exception as exc:  # noqa: BLE001  # see _try_build_asset_spec
            log.warning(
                "Skipping partition %a of %a, which Dagster rejected (%s).",
                row.partition,
                asset,
                type(exc).__name__,
            )
            continue
        accepted.append(row.partition)
    if len(accepted) > PARTITIONS_MAX:
        log.warning(
            "%a has %d partitions. Only the newest %d are listed.", asset, len(accepted), PARTITIONS_MAX
        )
    return sorted(accepted[:PARTITIONS_MAX])


def _define_partitions(
    asset: str, rows: list[PartnerAsset]
) -> tuple[dg.PartitionsDefinition[Any] | None, str]:
    """Return a Dagster partitions definition for a partner's asset, and a label that says if it was guessed.

    If the partner reports no usable partitioning, the definition is guessed from the existing partition keys. The label
    is empty unless it was guessed. The caller stores the label in the asset's metadata, under the key `PARTITIONING`.
    """
    if rows[0].partitioning is not None:
        try:
            return build_partitions_definition(rows[0].partitioning), ""
        except Exception as exc:  # noqa: BLE001  # see _try_build_asset_spec
            log.warning(
                "Ignoring the partitioning of %a, which Dagster rejected (%s).", asset, type(exc).__name__
            )
    if not max(rows, key=lambda row: (row.made_at, row.partition)).partition:
        return None, ""
    keys = _list_valid_partition_keys(asset, rows)
    if not keys:
        raise ValueError(f"{asset} has no valid partition key")
    is_truncated = any(row.is_truncated for row in rows) or len(keys) < sum(
        bool(row.partition) for row in rows
    )
    return dg.StaticPartitionsDefinition(keys), TRUNCATED if is_truncated else UNKNOWN


def _explain_unavailable(rows: list[PartnerAsset]) -> str:
    for row in reversed(rows):
        if row.problem and not row.is_partition_stopped:
            return f"partition {row.partition}: {row.problem}" if row.partition else row.problem
    return "the partner has stopped sharing it" if rows[0].is_share_stopped else ""


def _build_asset_spec(asset: str, rows: list[PartnerAsset], group_name: str) -> dg.AssetSpec:
    partitions, partitioning_note = _define_partitions(asset, rows)
    newest = max(rows, key=lambda row: (row.made_at, row.generation))
    governance = newest.governance
    writer = AssetName.from_id(asset).member
    metadata: dict[str, Any] = {
        ASSET_KEY: asset,
        "comity/member": writer,
        "comity/actuation": newest.actuation,
        "comity/digest": newest.digest,
        "comity/generation": newest.generation,
        "comity/made_at": dg.MetadataValue.timestamp(float(newest.made_at)),
        "comity/media_type": newest.media_type,
        "comity/owners": dg.MetadataValue.json(governance.owners),
        "comity/tier": governance.tier,
        "comity/realm": governance.realm,
        "comity/purpose": governance.purpose,
        "comity/data_classes": dg.MetadataValue.json(governance.data_classes),
        "comity/restrictions": dg.MetadataValue.json(serialize_reasons(governance.restrictions)),
    }
    if partitioning_note:
        metadata[PARTITIONING] = partitioning_note
    if reason := _explain_unavailable(rows):
        metadata[UNAVAILABLE] = reason
        if newest.shared:
            log.warning("Comity: Steps cannot read %s: %s", asset, reason)
    if newest.shared:
        metadata[SHARED_KEY] = True
    if newest.columns:
        # A record lists column names but not types, and Dagster would otherwise show every column as a string.
        columns = [dg.TableColumn(name=name, type="unknown") for name in newest.columns]
        metadata[COLUMN_SCHEMA] = dg.TableSchema(columns=columns)
    return dg.AssetSpec(
        key=dg.AssetKey(split_asset_name(asset)),
        description=f"Published by {writer}. Your node verifies each version when a step reads it.",
        metadata=metadata,
        group_name=group_name,
        partitions_def=partitions,
    )


def _read_cache[T](home: NodeLocation | None, name: str, kind: type[T]) -> T | None:
    if not isinstance(home, Path):
        return None
    try:
        file = read_file(home / name, CACHE_BYTES_MAX)
        return msgspec.json.decode(file.data, type=kind) if file is not None else None
    except (FileError, msgspec.DecodeError, RecursionError):
        return None


def _write_cache(home: NodeLocation | None, name: str, value: object) -> None:
    """Write a cache file to the node directory if possible, ignoring errors such as missing write permission."""
    if not isinstance(home, Path):
        return
    with suppress(OSError), write_atomically(home / name, sync=False) as file:
        file.write(msgspec.json.encode(value))
