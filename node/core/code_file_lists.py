"""Keeps and reads the lists of files behind the digests of each asset's code. They never leave the node."""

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
"""The lists of a source by their digests. None stands for a list that is in the store."""
SOURCES_STORED_MAX: Final = 32
"""Sources that are kept for one asset. Previews name many, so those with statements go last."""


def index_file_lists(sources: SourceManifest) -> dict[str, FileListsByDigest]:
    """The lists of each asset of a form whose digests were checked."""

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
    """Keep the lists of sources that are new. `assets` has the whole id for each name of the form that is wanted."""
    store, digests = core.store, sources.compute_digests(assets)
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
    """The lists of a source of an asset; None if this node does not know them."""
    stored = core.store.find(AssetSourceRow, asset, source)
    return dict.fromkeys(msgspec.json.decode(stored.lists, type=list[str])) if stored is not None else None


def read_file_digests(
    core: BaseCore, lists: FileListsByDigest, without: Iterable[str] = ()
) -> dict[str, str]:
    """The digests of the files of a source by their paths, without those of some lists."""
    files: dict[str, str] = {}
    for digest in lists.keys() - set(without):
        stored = core.store.find(FileListRow, digest) if lists[digest] is None else None
        files |= msgspec.json.decode(stored.files, type=dict[str, str]) if stored else lists[digest] or {}
    return files
