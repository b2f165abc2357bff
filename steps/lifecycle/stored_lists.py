"""Compares the stored copies of a filter list with its record.

The node applies a list from its own index, which lacks anyone who was added to the stored list without a record. Each
runner finds the copies that its project defines. This module adds the local file to which the list was written, and
decides what to report about them all.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeAlias

from comity.node.client import NodeClient, NodeError, ReadRequest, ReadResponse, StepResponse
from comity.protocol.errors import ConfigError
from comity.protocol.exchange.sidecar import decode_sidecar
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.lifecycle.default_store import resolve_store_option
from comity.steps.lifecycle.errors import ReadRefused, translate_node_error
from comity.steps.project_stores.stored_content import (
    FILE_MEDIA_TYPE,
    FOLDER_MEDIA_TYPE,
    PICKLE_MEDIA_TYPE,
    measure_path,
)
from comity.steps.storage.disk.asset_folder import read_own_version, read_sidecar
from comity.steps.storage.generations import parse_materialization_record
from comity.steps.storage.interfaces import UNBOUND, FileError, MeasuredVersion
from comity.steps.tables.formats import MEDIA_TYPES, UnwritableError

if TYPE_CHECKING:
    from comity.steps.lifecycle.input_evidence import ListState
    from comity.steps.storage.store import Store

_PATH_MEDIA_TYPES: Final = frozenset({FILE_MEDIA_TYPE, PICKLE_MEDIA_TYPE, FOLDER_MEDIA_TYPE})
"""The media types of data that is hashed as raw bytes, whatever its path contains."""


@dataclass(frozen=True, slots=True)
class ListCopy:
    """The hash of one stored copy of a list.

    Attributes:
        record: The ID of the record in the copy's sidecar, if the data still matches that record.
        unfiltered: A second digest and size that a directory's record may have, as in `MeasuredVersion`.
        is_sealed: Whether the digest is only the claim in an encrypted file's header.
    """

    digest: str
    size: int
    record: str = ""
    unfiltered: tuple[str, int] | None = None
    is_sealed: bool = False


UNREADABLE_COPY: Final = ListCopy("", 0)
"""A stand-in for a copy that is missing or unreadable, although the project declares where it is."""

CopyFinder: TypeAlias = Callable[[], Iterable[ListCopy | None]]
"""A function that hashes a list's copies. `None` stands for data that isn't comparable with the record."""


def describe_hashed_copy(content: MeasuredVersion | None, recorded_media_type: str) -> ListCopy | None:
    """Describe data in a project's own store, or return `None` unless it was hashed in the same way as the record."""
    if content is None or content.bound_by == "nothing":
        return None
    kinds = {media_type.partition(";")[0] for media_type in (content.media_type, recorded_media_type)}
    if len(kinds) > 1 and not kinds <= _PATH_MEDIA_TYPES:
        return None
    return ListCopy(content.digest, content.size, unfiltered=content.unfiltered)


def describe_labeled_copy(asset: str, digest: str, size: int, sidecar: bytes) -> ListCopy | None:
    """Describe data in one of Comity's stores, or return `None` unless its sidecar belongs to the list."""
    parsed = parse_materialization_record(sidecar)
    if parsed is None or parsed[1].asset != asset:
        return None
    content = parsed[1].content
    is_intact = (content.digest.hex(), content.size) == (digest, size)
    return ListCopy(digest, size, decode_sidecar(sidecar).actuation.hex() if is_intact else "")


def iter_store_copies(asset: str, stores: Iterable[Store] | None) -> Iterator[ListCopy | None]:
    """Hash a list in each of a step's stores, or in the default store if `stores` is `None`."""
    name = AssetName.from_id(asset)
    for store in [None] if stores is None else stores:
        with suppress(ConfigError, FileError, UnwritableError):
            stored = resolve_store_option(store).get_input_asset(name.path, name.unescaped_parts)
            version = stored.read_current("")
            yield describe_labeled_copy(asset, version.digest, version.size, version.sidecar)


def hash_recorded_file(asset: str, record: ReadResponse) -> ListCopy | None:
    """Hash the local file to which a list was written, or return `None` if this machine has no such file."""
    if record.dataset is None or record.dataset.namespace != "file":
        return None
    path = Path(record.dataset.name)
    with suppress(OSError, FileError):
        if record.media_type in _PATH_MEDIA_TYPES:
            return describe_hashed_copy(measure_path(path), record.media_type) if path.exists() else None

        # A file that Comity wrote itself may be salted or sealed.
        file = read_own_version(path) if path.is_file() else None
        if file is None:
            return None
        if sidecar := read_sidecar(path):
            return describe_labeled_copy(asset, file.digest, file.size, sidecar)
        # In another format, the file is from before the list moved to a store whose location the node doesn't know.
        suffixes = {f".{name}" for name, media_type in MEDIA_TYPES.items() if media_type == record.media_type}
        if path.suffix.lower() in suffixes:
            return ListCopy(file.digest, file.size)
    return None


class RecordedList:
    """A list that a step relies on, given by its ID. The methods raise `StepError` if a request to the node fails.

    Attributes:
        match: The copy that `compare` found to be the version in the step's permit.
    """

    def __init__(self, client: NodeClient, response: StepResponse, asset: str) -> None:
        self._client = client
        self._response = response
        self.asset = asset
        self.match: ListCopy | None = None
        self._has_current_copy = False

    @cached_property
    def _cited(self) -> ReadResponse:
        return self._verify(self._response.intent, UNBOUND.digest, 0)

    @cached_property
    def record(self) -> ReadResponse:
        """The version that the permit cites, or the latest one if the list was only applied to the step's inputs."""
        return self._cited if self._cited.actuation else self._verify("", UNBOUND.digest, 0)

    def is_superseded(self) -> bool:
        """Check whether the list has been recorded again since the permit cited it."""
        return self._verify("", UNBOUND.digest, 0).actuation not in ("", self.record.actuation)

    def compare(self, find_copies: CopyFinder) -> ListState:
        """Compare a list's copies with its record. A difference in one copy wins over a match in another."""
        # A preview's stores may differ from those that contain production's list. Without a media type, the record
        # has no hash.
        if self._response.apart or not self.record.media_type:
            return "unknown"
        differing = self._find_unrecorded(find_copies)
        # Look again, because another run may have been writing the list, and some views never hash the same twice.
        if differing and differing & self._find_unrecorded(find_copies):
            self.match = None
            return "unreadable" if differing == {UNREADABLE_COPY} else "differs"
        return "matches" if self._has_current_copy else "unknown"

    def _find_unrecorded(self, find_copies: CopyFinder) -> set[ListCopy]:
        own_copies = set(filter(None, find_copies()))
        copies = own_copies | set(filter(None, [hash_recorded_file(self.asset, self.record)]))
        return {copy for copy in copies if self._is_unrecorded(copy, is_own=copy in own_copies)}

    def _is_unrecorded(self, copy: ListCopy, *, is_own: bool) -> bool:
        """Check a copy against the node's records. Only one that the runner found itself can become the `match`."""
        if copy == UNREADABLE_COPY:
            return True
        for digest, size in filter(None, ((copy.digest, copy.size), copy.unfiltered)):
            is_cited = self._cited.actuation and self._verify(self._response.intent, digest, size).admitted
            if is_cited and is_own:
                self.match = copy
            # Another run may have recorded a newer version since the permit.
            if is_cited or self._verify("", digest, size).admitted:
                self._has_current_copy = True
                return False
        if not copy.record:
            return True
        # An intact version that the node knows is just an old copy. The sidecar itself isn't sent, because the node
        # would import a lost record without its index.
        try:
            return bool(self._client.list_unknown_records([copy.record]))
        except NodeError as exc:
            raise translate_node_error(ReadRefused, f"Cannot verify the list {self.asset}", exc) from exc

    def _verify(self, intent: str, digest: str, size: int) -> ReadResponse:
        request = ReadRequest(intent, self.asset, digest, size, realm=self._response.apart)
        try:
            return self._client.verify_input(request)
        except NodeError as exc:
            # A worker sees only the lists that its intents cite, or that its token covers.
            if exc.code == "outside_of_token":
                return ReadResponse(admitted=False)
            raise translate_node_error(ReadRefused, f"Cannot verify the list {self.asset}", exc) from exc
