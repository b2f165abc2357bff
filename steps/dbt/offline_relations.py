"""Reads the node's file of protected relations, so that a renamed model can't replace one while the node is down."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import msgspec

from comity.node.client import NodeClient, NodeError, WorkerAccess
from comity.node.client.local_node import LocalNode
from comity.node.client.relation_schemas import (
    RELATIONS_FILE,
    RELATIONS_HEADER,
    RelationsRequest,
    RelationsResponse,
    RelationWrite,
)
from comity.node.client.stored_data_client import fetch_relations
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import escape_asset_name
from comity.steps.node_access.governed_assets import GovernedAssets, read_governed_assets
from comity.steps.node_access.node_location import NodeLocation


def look_up_relations(
    get_client: Callable[[], NodeClient], home: NodeLocation | None, request: RelationsRequest
) -> RelationsResponse:
    """Query the node about the relations of a command that has no permit, or read its saved file if that fails.

    Raises:
        `NodeError` or `ConfigError`: if the request fails and the file can't stand in for it. A worker has no such
            file, and it doesn't list all the tables that a preview must not overwrite.
    """
    try:
        return fetch_relations(get_client(), request)
    except (NodeError, ConfigError) as error:
        if request.realm or home is None or isinstance(home, WorkerAccess):
            raise
        if (governed := read_governed_assets(home)) is None:
            raise
        path = (home.home if isinstance(home, LocalNode) else home) / RELATIONS_FILE
        try:
            return _look_up_saved_relations(path, governed, request)
        except ConfigError as file_error:
            if not isinstance(error, NodeError):
                raise
            # The outage is the cause, and ending it also repairs the file.
            raise type(error)(error.message, code=error.code, hint=str(file_error)) from file_error


def _look_up_saved_relations(
    path: Path, governed: GovernedAssets, request: RelationsRequest
) -> RelationsResponse:
    if not (governed.has_relations_file or path.exists()):
        return RelationsResponse()
    latest = {write.line_key: write for write in _read_relations_file(path)}
    return RelationsResponse(
        writes=[write for write in latest.values() if not governed.are_all_in_audit_mode([write.asset])],
        with_exact_entry=[
            name for name in request.outputs or () if escape_asset_name(name) in governed.exact
        ],
    )


def _read_relations_file(path: Path) -> list[RelationWrite]:
    remedy = "Start the node, which recreates the file."
    try:
        content = path.read_bytes()
        if content.startswith(RELATIONS_HEADER):
            return msgspec.json.Decoder(RelationWrite).decode_lines(content.removeprefix(RELATIONS_HEADER))
    except (OSError, msgspec.DecodeError, UnicodeError, RecursionError) as exc:
        raise ConfigError(f"Cannot read {path} ({exc}). {remedy}") from exc
    raise ConfigError(f"{path} is incomplete. {remedy}")
