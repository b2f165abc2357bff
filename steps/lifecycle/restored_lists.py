"""Compares a filter list in one of Comity's stores with the record that the node has had since before a restore."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from comity.node.client import NodeClient, NodeError, ReadRequest, StepResponse
from comity.protocol.errors import ConfigError, DecodeError
from comity.protocol.exchange.sidecar import decode_sidecar
from comity.protocol.serialization.name_escaping import split_asset_name, unescape_asset_names
from comity.steps.lifecycle.default_store import resolve_store_option
from comity.steps.lifecycle.errors import ReadRefused, translate_node_error
from comity.steps.lifecycle.input_evidence import ListState
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.interfaces import FileError
from comity.steps.storage.store import Store
from comity.steps.tables.formats import UnwritableError


def find_list_in_stores(
    client: NodeClient, response: StepResponse, name: str, stores: Iterable[Store]
) -> ListState:
    """Look for a list in a step's stores or, if it has none, in the default store."""
    path = split_asset_name(unescape_asset_names(name))
    states = set[ListState]()
    candidates: list[Store | None] = list(stores)
    for store in candidates or [None]:
        with suppress(ConfigError):
            asset = resolve_store_option(store).get_input_asset(name, path)
            states.add(compare_stored_list(client, response, asset))
    if "lost" in states:
        return "lost"
    return "matches" if "matches" in states else "unknown"


def compare_stored_list(client: NodeClient, response: StepResponse, asset: InputAsset[Any]) -> ListState:
    """Compare a list's current version with the node's record, without parsing or decrypting it.

    Other data proves a lost write only if the node doesn't know the record in its sidecar, because the store may
    contain an old copy of the list. The sidecar isn't sent, because the node would import a record without its index.

    Raises:
        `StepError`: if a request to the node fails.
    """
    try:
        version = asset.read_current("")
        record = decode_sidecar(version.sidecar).actuation.hex()
    except (FileError, UnwritableError, DecodeError):
        return "unknown"
    request = ReadRequest(response.intent, asset.name, version.digest, version.size, realm=response.apart)
    try:
        read = client.verify_input(request)
        if read.admitted and read.bound:
            return "matches"
        return "lost" if client.list_unknown_records([record]) else "unknown"
    except NodeError as exc:
        raise translate_node_error(ReadRefused, f"Cannot verify the list {asset.name}", exc) from exc
