"""Stores the baselines of opt-out lists: the earlier versions that the node uses to detect lost entries.

The baselines are in a file, and not in a coalition's store, because one list can filter exports in several coalitions.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import read_file, write_file
from comity.protocol.errors import ConfigError

FILE_BYTES_MAX: Final = 16 * 1_048_576
"""The size of the largest file that a backup copies. It is enough for about 200,000 exports."""


class ListBaseline(msgspec.Struct, frozen=True):
    """A version of an opt-out list that had no loss, or whose loss an operator has confirmed.

    Attributes:
        index: The digest of the version's data subject index.
        salt: The salt of that index. Only indexes with the same salt can be compared.
        entries: The number of people on the list, which is needed even if the index is deleted.
        exports: The assets that used this version last. It is empty if no export has used the version yet, or if the
            version is retained only because the list has lost its entries.
    """

    generation: int
    index: bytes
    salt: str
    entries: int
    exports: tuple[str, ...] = ()


class IncompleteList(msgspec.Struct, frozen=True):
    """A version of an opt-out list that had an unconfirmed loss.

    Attributes:
        change: The ID with which to confirm the loss. The other numbers describe the loss, as in `ListLoss`.
        exports: The generations that Comity 0.8.0 or earlier wrote with this version, by asset ID and partition key.
            They are retained after the export is written again, because a rollback can make one the latest again.
    """

    generation: int
    index: bytes
    change: str
    earlier_generation: int
    earlier_entries: int
    lost: int
    is_compared: bool
    exports: dict[str, dict[str, list[int]]] = {}


class ListHistory(msgspec.Struct, frozen=True):
    """An opt-out list's baselines, oldest first, its last confirmed generation, and its incomplete versions."""

    baselines: tuple[ListBaseline, ...] = ()
    confirmed: int = 0
    incomplete: tuple[IncompleteList, ...] = ()
    refreshed_at: dict[int, int] = {}
    """When an import last found a list with a `max_age` unchanged, keyed by the generation that it matched."""
    checked: int = 0
    """The newest generation that has been compared with the baselines."""
    lookalikes: dict[int, str] = {}
    """The ID of a new asset that looks like the list under another name, keyed by the list's generation at the time."""
    missed_after: int = 0
    """The list's generation when its step last got no permit, or one of its sources last failed."""
    differs_from: int = 0
    """The generation from which a step found the stored list to differ, unless a step has since found it to match."""
    exempt_exports: tuple[str, ...] = ()
    """The IDs of the exports that the list doesn't apply to, as an operator has confirmed."""


def read_list_histories(home: NodeDirectory) -> dict[str, ListHistory]:
    """Return the history of each opt-out list, keyed by asset ID.

    Raises:
        `ConfigError`: if the file is unreadable or corrupted.
    """
    path = home.list_baselines
    if not path.exists():
        return {}
    try:
        return msgspec.json.decode(read_file(path, FILE_BYTES_MAX)[0], type=dict[str, ListHistory])
    except (msgspec.DecodeError, UnicodeDecodeError) as exc:
        raise ConfigError(
            f"{path} is corrupted, so Comity can't detect whether an opt-out list has lost entries. Check"
            " that your opt-out lists are complete, and then delete the file."
        ) from exc


def write_list_histories(home: NodeDirectory, histories: Mapping[str, ListHistory]) -> None:
    """Replace the histories of all opt-out lists atomically.

    Raises:
        `ConfigError`: if the file cannot be written.
    """
    write_file(home.list_baselines, msgspec.json.encode(histories))
