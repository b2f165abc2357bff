"""Finds the stored version of an input that the node admits; applies rollbacks, and finishes interrupted writes."""

from __future__ import annotations

import base64
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Protocol, TypeVar

from comity.node.client import CodedReason, NodeClient, ReadRequest, ReadResponse
from comity.steps.storage.interfaces import (
    LAKE_TABLE_MEDIA_TYPE,
    AssetPartition,
    FileError,
    FileMissingError,
    Storage,
    StoredVersion,
    describe_asset_partition,
)
from comity.steps.storage.samples_and_previews import IN_PLACE, is_isolated_folder
from comity.steps.tables.formats import as_sentence

C = TypeVar("C")


class InputRejectedError(FileError):
    """The node does not admit the version that was read, which has this digest."""

    def __init__(self, message: str, causes: list[CodedReason], digest: str) -> None:
        super().__init__(message)
        self.causes, self.digest = causes, digest


def list_rejection_causes(response: ReadResponse, *, partners: bool) -> list[CodedReason]:
    """The reasons why bytes are not admitted, with advice if the data of an own asset are not the wanted ones."""
    first, *others = response.causes or [CodedReason("read_refused")]
    remedy = ""
    if response.put_back:
        remedy = "That version is no longer stored here or has been modified. Materialize the asset again."
    elif first.code == "content_changed":
        remedy = "Materialize the asset again, or restore the recorded data."
        if response.media_type.startswith(LAKE_TABLE_MEDIA_TYPE):
            remedy += (
                " If the table was compacted, run `comity adopt` for the asset or, if you use"
                " `comity.step`, append an empty table. If the reader is pinned to an earlier version, load"
                " the latest version instead."
            )
    if remedy and not partners:
        first = replace(first, message=f"{as_sentence(first.message or first.code)} {remedy}")
    return [first, *others]


class InputAsset(Protocol[C]):
    """An input asset in the store that keeps it."""

    @property
    def name(self) -> str:
        """The asset's id. For a partner's asset, it includes the member."""
        ...

    @property
    def partners(self) -> bool:
        """Whether the asset is a partner's. The store never changes the files of partners."""
        ...

    def read_current(self, partition: str) -> StoredVersion[C]:
        """The version of one partition that is in place. A recorded version of an own asset is put in place first.

        Raises:
            FileMissingError: there is no version.
            FileError: the version cannot be read, or there are several and nothing says which one counts.
        """
        ...


@dataclass(frozen=True, slots=True)
class StoredAsset:
    """An own asset in a store of Comity, by the parts of its name there. Implements `InputAsset`."""

    name: str
    storage: Storage[Any, Any]
    path: tuple[str, ...]
    partners: bool = False

    def read_current(self, partition: str) -> StoredVersion[Any]:
        return self.storage.read_current(
            AssetPartition(self.path, partition), describe_asset_partition(self.name, partition)
        )

    def with_isolated_storage(self, folder: str) -> StoredAsset:
        """The same asset in the place for results of another way."""
        return replace(self, storage=self.storage.with_isolated_storage(folder))

    def with_expected_reads(self, partitions: Sequence[str]) -> StoredAsset:
        """The asset, prepared for reading several partitions in this order."""
        return replace(
            self,
            storage=self.storage.with_expected_reads([AssetPartition(self.path, key) for key in partitions]),
        )


def find_accepted_version(
    asset: InputAsset[C],
    partition: str,
    request_read: Callable[[StoredVersion[C]], ReadResponse],
    folder: str = IN_PLACE,
) -> StoredVersion[C]:
    """The first version of a partition that the node admits (`ask`), with its record.

    The order is: the version in the work's separate `folder` (`get_output_folder`), the one in place, one that has just replaced
    it, the one to which the node has rolled back, and a recorded one that is still staged. The last two are put in
    place. A partner's asset is only looked for in place.

    Raises:
        NotAdmittedError: the node admits no version.
        FileError: there is no version, or there are several.
    """
    stored_asset = asset if isinstance(asset, StoredAsset) else None
    if stored_asset is not None and is_isolated_folder(folder):
        with contextlib.suppress(FileMissingError):
            version = stored_asset.with_isolated_storage(folder).read_current(partition)
            if (response := request_read(version)).admitted:
                return _attach_record_details(version, response)
    try:
        version = asset.read_current(partition)
    except FileMissingError:
        recorded = _recover_staged(stored_asset, partition, request_read) if stored_asset else None
        if recorded is None:
            raise
        return recorded
    response = request_read(version)
    if not response.admitted and version.unfiltered is not None:
        unfiltered = replace(version, digest=version.unfiltered[0], size=version.unfiltered[1])
        if (second_response := request_read(unfiltered)).admitted:
            return _attach_record_details(unfiltered, second_response)
    if not response.admitted:
        latest = asset.read_current(partition)
        if (latest.digest, latest.sidecar) != (version.digest, version.sidecar):
            # The writer has just put a new version in place.
            version, response = latest, request_read(latest)
    if (
        stored_asset
        and response.put_back
        and stored_asset.storage.restore_version(
            AssetPartition(stored_asset.path, partition), response.put_back
        )
    ):
        # The node's organization has rolled back the version that was found.
        version = asset.read_current(partition)
        response = request_read(version)
    if response.admitted:
        return _attach_record_details(version, response)
    recorded = _recover_staged(stored_asset, partition, request_read) if stored_asset else None
    if recorded is not None:
        return recorded
    causes = list_rejection_causes(response, partners=asset.partners)
    reasons = "; ".join((cause.message or cause.code).removesuffix(".") for cause in causes)
    message = (
        f"Input {describe_asset_partition(asset.name, partition)} ({version.where}) was rejected: {reasons}."
    )
    raise InputRejectedError(message, causes, version.digest)


def _recover_staged(
    asset: StoredAsset, partition: str, request_read: Callable[[StoredVersion[C]], ReadResponse]
) -> StoredVersion[C] | None:
    """Put in place a recorded version whose writer ended too early, and return it; None if there is none."""
    storage, slot = asset.storage, AssetPartition(asset.path, partition)
    for staged in storage.iter_staged_versions(slot):
        response = request_read(staged)
        if not response.admitted or not response.sidecar:
            continue
        storage.commit_recovered_version(slot, staged, decode_base64_sidecar(response.sidecar))
        current = asset.read_current(partition)
        if current.digest != staged.digest and storage.restore_version(slot, staged.digest):
            # A later version is in place, but was rolled back before this version was put in place.
            current = asset.read_current(partition)
        if current.digest == staged.digest:
            return _attach_record_details(current, response)
    return None


def _attach_record_details(version: StoredVersion[C], response: ReadResponse) -> StoredVersion[C]:
    return replace(version, rows=response.rows, actuation=response.actuation)


_UNRECORDED_CAUSES: Final = frozenset({"lineage_missing", "content_changed", "lineage_of_another"})
"""Causes that mean that the bytes are not the version that the node has recorded last."""


def recover_interrupted_writes(
    client: NodeClient, asset: StoredAsset, partition: str, realm: str = ""
) -> None:
    """Settle the staged versions of an own asset. Recorded versions are put in place.

    A version that the node does not know is deleted when its writer must have ended. Call this before anything else is
    staged, because the version that is recorded next follows the version that is recorded now.

    Args:
        realm: the realm of the versions, if it is not the node's usual one.

    Raises:
        FileError: the disk refuses.
        NodeError: the node gives no answer.
    """
    storage, slot = asset.storage, AssetPartition(asset.path, partition)
    for staged in storage.iter_staged_versions(slot):
        request = ReadRequest("", asset.name, staged.digest, staged.size, partition, realm=realm)
        response = client.verify_input(request)
        if _is_unrecorded(response):
            # The writer's last request may have arrived at the same time as this one. The node handles it before the
            # next request.
            response = client.verify_input(request)
        if response.admitted and response.sidecar:
            storage.commit_recovered_version(slot, staged, decode_base64_sidecar(response.sidecar))
        elif _is_unrecorded(response):
            storage.delete_if_abandoned(slot, staged)


def _is_unrecorded(response: ReadResponse) -> bool:
    return any(cause.code in _UNRECORDED_CAUSES for cause in response.causes)


def decode_base64_sidecar(sidecar: str) -> bytes:
    """The bytes of a sidecar that the node gave in base64. Other text raises `FileError`."""
    try:
        return base64.b64decode(sidecar, validate=True)
    except ValueError as exc:
        raise FileError(f"The sidecar returned by the node is not valid base64: {exc}") from exc
