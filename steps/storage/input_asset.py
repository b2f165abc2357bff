"""Finds which stored version of a step's input the node allows the step to read.

Along the way, it applies any rollback that the node has recorded, and completes interrupted writes.
"""

from __future__ import annotations

import base64
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Protocol

from comity.node.client import CodedReason, NodeClient, ReadRequest, ReadResponse
from comity.protocol.serialization.name_escaping import AssetName, quote_asset_for_shell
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


class InputRejectedError(FileError):
    """Raised when the node rejects the version of an input that was read. `digest` is that version's digest."""

    def __init__(self, message: str, causes: list[CodedReason], digest: str) -> None:
        super().__init__(message)
        self.causes = causes
        self.digest = digest


def list_rejection_causes(response: ReadResponse, *, partners: bool) -> list[CodedReason]:
    """Return the reasons why the node rejected an input.

    If this organization's own asset doesn't have the expected data, the first reason includes advice on how to fix it.
    """
    first, *others = response.causes or [CodedReason("read_refused")]
    remedy = ""
    if response.put_back:
        remedy = "That version is no longer stored here or has been modified. Materialize the asset again."
    elif first.code == "content_changed" and response.bound:
        remedy = "Materialize the asset again, or restore the recorded data."
        asset = AssetName.from_id(str(first.parameters.get("asset", ""))).unescaped_path
        if asset and not response.media_type.startswith(LAKE_TABLE_MEDIA_TYPE):
            remedy += (
                " In a Dagster or dbt project, you can instead accept an intended change with"
                f" `comity adopt {quote_asset_for_shell(asset)}`."
            )
        if response.media_type.startswith(LAKE_TABLE_MEDIA_TYPE):
            remedy += (
                " If the table was compacted, run `comity adopt` for the asset or, if you use"
                " `comity.step`, append an empty table. If the reader is pinned to an earlier version, load"
                " the latest version instead."
            )
    if remedy and not partners:
        first = replace(first, message=f"{as_sentence(first.message or first.code)} {remedy}")
    return [first, *others]


class InputAsset[C](Protocol):
    """The interface for finding the stored versions of an input asset."""

    @property
    def name(self) -> str:
        """The asset's ID. For a partner's asset, the ID includes the member's name."""
        ...

    @property
    def partners(self) -> bool:
        """Whether the asset belongs to a partner. The store never modifies a partner's files."""
        ...

    def read_current(self, partition: str) -> StoredVersion[C]:
        """Return the current version of one partition.

        For this organization's own asset, a version that was recorded but not yet committed is committed first.

        Raises:
            `FileMissingError`: if there is no version.
            `FileError`: if the version can't be read, or there are several and it is unclear which is current.
        """
        ...


@dataclass(frozen=True, slots=True)
class StoredAsset:
    """An `InputAsset` for one of this organization's own assets in a Comity store. `path` is the asset's key."""

    name: str
    storage: Storage[Any, Any]
    path: tuple[str, ...]
    partners: bool = False

    def read_current(self, partition: str) -> StoredVersion[Any]:
        return self.storage.read_current(
            AssetPartition(self.path, partition), describe_asset_partition(self.name, partition)
        )

    def with_isolated_storage(self, folder: str) -> StoredAsset:
        """Return the same asset in the separate storage for a preview or a non-default execution mode."""
        return replace(self, storage=self.storage.with_isolated_storage(folder))

    def with_expected_reads(self, partitions: Sequence[str]) -> StoredAsset:
        """Return the same asset, with its storage prepared to read `partitions` in the given order."""
        return replace(
            self,
            storage=self.storage.with_expected_reads([AssetPartition(self.path, key) for key in partitions]),
        )


def find_accepted_version[C](
    asset: InputAsset[C],
    partition: str,
    request_read: Callable[[StoredVersion[C]], ReadResponse],
    folder: str = IN_PLACE,
) -> StoredVersion[C]:
    """Find a stored version of a partition that the node allows the step to read.

    The callback `request_read` asks the node about one candidate. The first accepted candidate is returned, with
    details from its materialization record. Candidates are tried in this order:

    1. The version in `folder`, if the step uses a separate folder for a preview or execution mode (see
       `get_output_folder`).
    2. The current version.
    3. A version that another process committed in the meantime.
    4. An earlier version that the node has rolled the asset back to.
    5. A version that the node has recorded, but that was never committed.

    In the last two cases, the version also becomes the current one. For a partner's asset, only the current version is
    considered.

    Raises:
        `InputRejectedError`: if the node accepts no version.
        `FileError`: if there is no version, or the current version is ambiguous.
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
            # The writer has just committed a new version.
            version = latest
            response = request_read(latest)
    if (
        stored_asset
        and response.put_back
        and stored_asset.storage.restore_version(
            AssetPartition(stored_asset.path, partition), response.put_back
        )
    ):
        # The organization has rolled back the version that was found.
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


def _recover_staged[C](
    asset: StoredAsset, partition: str, request_read: Callable[[StoredVersion[C]], ReadResponse]
) -> StoredVersion[C] | None:
    """Commit and return a recorded version whose writer exited before committing it. Return `None` if there is none."""
    storage = asset.storage
    slot = AssetPartition(asset.path, partition)
    for staged in storage.iter_staged_versions(slot):
        response = request_read(staged)
        if not response.admitted or not response.sidecar:
            continue
        storage.commit_recovered_version(slot, staged, decode_base64_sidecar(response.sidecar))
        current = asset.read_current(partition)
        if current.digest != staged.digest and storage.restore_version(slot, staged.digest):
            # A later version is current, but it was rolled back before this version was committed.
            current = asset.read_current(partition)
        if current.digest == staged.digest:
            return _attach_record_details(current, response)
    return None


def _attach_record_details[C](version: StoredVersion[C], response: ReadResponse) -> StoredVersion[C]:
    return replace(
        version,
        rows=response.rows,
        actuation=response.actuation,
        recorded_columns=response.columns,
        index_permit=response.index_permit,
    )


_UNRECORDED_CAUSES: Final = frozenset({"lineage_missing", "content_changed", "lineage_of_another"})
"""Causes that indicate that the data is not the version that the node recorded last."""


def recover_interrupted_writes(
    client: NodeClient, asset: StoredAsset, partition: str, realm: str = ""
) -> None:
    """Commit or delete the staged versions that interrupted writes left for one of this organization's assets.

    Versions that the node has recorded are committed. An unrecorded version is deleted once the process that wrote it
    has certainly exited. Call this before staging a new version, so that the new version follows the last one that the
    node recorded.

    Args:
        realm: the environment of the versions, if it is not the node's default.

    Raises:
        `FileError`: if a file operation fails.
        `NodeError`: if the node doesn't respond.
    """
    storage = asset.storage
    slot = AssetPartition(asset.path, partition)
    for staged in storage.iter_staged_versions(slot):
        request = ReadRequest("", asset.name, staged.digest, staged.size, partition, realm=realm)
        response = client.verify_input(request)
        if _is_unrecorded(response):
            # The writer's last request may have arrived at the same time as this one. The node handles it before any
            # later request, so try once more.
            response = client.verify_input(request)
        if response.admitted and response.sidecar:
            storage.commit_recovered_version(slot, staged, decode_base64_sidecar(response.sidecar))
        elif _is_unrecorded(response):
            storage.delete_if_abandoned(slot, staged)


def _is_unrecorded(response: ReadResponse) -> bool:
    return any(cause.code in _UNRECORDED_CAUSES for cause in response.causes)


def decode_base64_sidecar(sidecar: str) -> bytes:
    """Decode a base64 sidecar (a version's signed records) from the node. Raises `FileError` if it is invalid."""
    try:
        return base64.b64decode(sidecar, validate=True)
    except ValueError as exc:
        raise FileError(f"The sidecar returned by the node is not valid base64: {exc}") from exc
