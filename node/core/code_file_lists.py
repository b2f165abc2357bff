"""Stores and reads the lists of source files from which each asset's code digest is computed.

The lists are never sent outside the node.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cache
from typing import Final, TypeAlias

import msgspec

from comity.node.client.step_schemas import SourceManifest
from comity.node.core.coalitions import BaseCore
from comity.node.store.state_rows import AssetSourceRow, FileListRow
from comity.protocol.decision_inputs.code_reviews import hash_file_list

FileListsByDigest: TypeAlias = Mapping[str, Mapping[str, str] | None]
"""The file lists of one version of source code, keyed by digest. `None` means that the list is in the store."""
SOURCES_STORED_MAX: Final = 32
"""The maximum number of source code versions that are stored for one asset.

Previews submit many versions, so the versions that have a review or authorship statement are evicted last.
"""


def index_file_lists(sources: SourceManifest) -> dict[str, FileListsByDigest]:
    """Return the lists of source files that make up each asset's code, as `{asset: {list digest: list}}`.

    `sources` is the manifest of source files that was sent with a request to the node. The caller must already have
    validated the digests in that manifest.
    """

    @cache
    def compute_list_digest(position: int) -> str:
        return hash_file_list(
            {path: bytes.fromhex(text) for path, text in sources.lists[position].items()}
        ).hex()

    return {
        name: {compute_list_digest(at): sources.lists[at] for at in positions}
        for name, positions in sources.assets.items()
    }


def store_file_lists(core: BaseCore, sources: SourceManifest, assets: Mapping[str, str]) -> None:
    """Store the lists of source files that make up assets' code, skipping code versions that the node already has.

    Args:
        sources: the manifest of source files that was sent with a request to the node. It contains the lists.
        assets: the assets whose lists to store. Maps each asset's name in the manifest to its full ID.
    """
    store = core.store
    digests = sources.compute_digests(assets)
    new = [
        name for name, source in digests.items() if store.find(AssetSourceRow, assets[name], source) is None
    ]
    if not new:
        return
    lists_by_asset = index_file_lists(sources.select_assets(new))
    with store.open_batch():
        for digest, files in {
            d: files for lists in lists_by_asset.values() for d, files in lists.items()
        }.items():
            if store.find(FileListRow, digest) is None:
                store.save(FileListRow(digest, msgspec.json.encode(files)))
        for name, lists in lists_by_asset.items():
            stored = store.find_all(AssetSourceRow, assets[name])
            if len(stored) >= SOURCES_STORED_MAX:
                evicted = min(
                    stored,
                    key=lambda source: (bool(store.find_by_subject(source.source, limit=1)), source.at),
                )
                store.delete(AssetSourceRow, evicted.asset, evicted.source)
            list_digests = msgspec.json.encode(list(lists)).decode()
            store.save(AssetSourceRow(assets[name], digests[name], core.clock.now(), list_digests))


def find_stored_file_lists(core: BaseCore, asset: str, source: bytes) -> FileListsByDigest | None:
    """Return the file lists for one version of an asset's source code, or `None` if this node doesn't have them."""
    stored = core.store.find(AssetSourceRow, asset, source)
    return dict.fromkeys(msgspec.json.decode(stored.lists, type=list[str])) if stored is not None else None


def read_file_digests(
    core: BaseCore, lists: FileListsByDigest, excluded_lists: Iterable[str] = ()
) -> dict[str, str]:
    """Return the digests of the source files in `lists` by path, skipping lists whose digest is in `excluded_lists`."""
    files: dict[str, str] = {}
    for digest in lists.keys() - set(excluded_lists):
        stored = core.store.find(FileListRow, digest) if lists[digest] is None else None
        files |= msgspec.json.decode(stored.files, type=dict[str, str]) if stored else lists[digest] or {}
    return files
