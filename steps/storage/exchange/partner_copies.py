"""Copies the assets in a store's `publish` setting to partners once the node allows it, and retries failures.

A copy that was refused or interrupted is *pending*, and is retried the next time the asset is read. A marker file next
to the source file records this state. If the copies go to an object store, the marker also identifies the last version
that was copied, by the digest of its signed records. A read can therefore tell whether to retry without contacting the
object store.

A policy can require approval of each version before its release. The node then says which versions to keep on disk, and
`write_approved_copies` copies a version once it is approved. A second marker file, next to those versions, records the
last version that each recipient received.

The node is notified before each copy is made. `comity node doctor` uses these notifications to report assets that are
published only because of a wildcard in `publish`.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final
from urllib.parse import quote

from comity.node.client import (
    CodedReason,
    NodeClient,
    NodeError,
    PublicationRequest,
    RefusalRequest,
    ReleaseRequest,
    ReleaseResponse,
)
from comity.node.client.governance_schemas import OutOfDateVersion, RetainedVersions, list_copy_refusal_codes
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.sidecar import decode_sidecar, read_sidecar_salt, replace_sidecar_salt
from comity.protocol.serialization.identifiers import matches_pattern
from comity.steps.storage.disk.asset_folder import (
    STAGING_FOLDER,
    AssetFolder,
    find_version_by_digest,
    get_results_folder,
    has_exact_content,
    read_file,
)
from comity.steps.storage.disk.large_files import ContentWriter
from comity.steps.storage.disk.locks import delete_staged
from comity.steps.storage.disk.sealed_files import SealedFile, open_if_sealed
from comity.steps.storage.exchange.deletion import delete_copies
from comity.steps.storage.exchange.location import (
    ALL_PARTNERS,
    Exchange,
    FolderExchange,
    acquire_copy_lock,
    lock_content_for_copy,
)
from comity.steps.storage.exchange.settings import SharedLocations
from comity.steps.storage.input_asset import decode_base64_sidecar
from comity.steps.storage.interfaces import FileError
from comity.steps.tables.formats import as_sentence

MARKER_BYTES_MAX: Final = 64
_MARKER_SUFFIX: Final = ".copied"

log = logging.getLogger("comity")


@dataclass(frozen=True, slots=True)
class WildcardCopy:
    """An asset that partners can read only because it matches a wildcard in `publish`.

    `copy` is the file or directory that the partners read.
    """

    asset: str
    pattern: str
    copy: str
    data_classes: Sequence[str]

    def format_warning(self) -> str:
        """Return a warning for the pipeline's operators that a wildcard exposes this asset to partners."""
        classes = f" (data class: {', '.join(self.data_classes)})" if self.data_classes else ""
        return (
            f"Partners can read {self.asset}{classes}, because it matches the wildcard {self.pattern!r} in"
            " `publish`. If this is intended, list the asset explicitly in `publish`. If not, remove the"
            f" wildcard from `publish` and delete {self.copy}"
        )


@dataclass(frozen=True, slots=True)
class CopyOutcome:
    """The outcome of copying one version to partners.

    Attributes:
        wildcard: set if partners can read the version because of a wildcard in `publish`.
        refusal_causes: the reasons why some or all partners received no copy.
    """

    wildcard: WildcardCopy | None = None
    refusal_causes: Sequence[CodedReason] = ()


NOT_PUBLISHED: Final = CopyOutcome()


class CopyFailedError(FileError):
    """The version was written, but copying it to a shared location failed. The copy will be retried."""


@dataclass(frozen=True, slots=True)
class PartnerCopies:
    """Copies one partition of an asset to the locations that are shared with partners.

    Attributes:
        asset: the full asset ID.
        pattern: the pattern in the store's `publish` setting that matches the asset.
        name: the copy's relative path in each shared location.
        asset_copy_name: the relative path that represents all of the asset's partitions.
        source_path: the organization's own file, which is the source of the copies.
        group: whether the source directory's Unix group may read the tables.
    """

    asset: str
    pattern: str
    name: str
    asset_copy_name: str
    source_path: Path
    shared: SharedLocations
    group: bool = False

    def write_copies(
        self, client: NodeClient, actuation: str, data: bytes | None, sidecar: bytes
    ) -> CopyOutcome:
        """Copy a version to each partner that it is released to. The node records each release before the copy is made.

        Args:
            data: the source file's bytes, or `None` for a large or sealed file, which is copied from disk instead.

        Raises:
            CopyFailedError: if writing to a location fails. The copy is marked as pending.
        """
        all_directories = all(
            isinstance(exchange, FolderExchange) for exchange in self.shared.locations.values()
        )
        if not all_directories:
            self.mark_pending()
        wildcard: WildcardCopy | None = None
        refused: list[CodedReason] = []
        outdated: set[OutOfDateVersion] = set()
        # Checking outside the lock is safe, because the file is copied from disk only while it still has this sidecar.
        is_sealed = data is None and open_if_sealed(self.source_path) is not None
        for member, exchange in self.shared.locations.items():
            # Query the node only after acquiring the lock, because another copy may hold the lock for a long time.
            with lock_content_for_copy(self.source_path, sidecar, data) as content:
                if content is None:
                    continue
                self._require_reachable(client, actuation, member)
                release_sidecar, causes = self._request_release_and_sync_results(
                    client, actuation, member, sealed=is_sealed, outdated=outdated
                )
                refused += causes
                if not causes:
                    wildcard = wildcard or self._report_publication(client, actuation, exchange)
                    salt = b"" if is_sealed else read_sidecar_salt(sidecar)
                    self._write_copy(
                        exchange, content, replace_sidecar_salt(release_sidecar or sidecar, salt)
                    )
                    self._write_delivery_marker(member, actuation)
        self._set_marker(b"" if refused else None if all_directories else _hash_sidecar(sidecar))
        try:
            if outdated:
                delete_copies(client, self.shared, [self.name], self.source_path, list(outdated))
        except (FileError, NodeError) as exc:
            log.warning("An out-of-date copy of %s may not have been deleted: %s", self.asset, exc)
        return CopyOutcome(wildcard, refused)

    def mark_pending(self) -> None:
        """Mark the copies for partners as pending, so that the next read of the asset writes them again."""
        self._set_marker(b"")

    def write_approved_copies(
        self, client: NodeClient, retained: RetainedVersions
    ) -> tuple[bool, list[CodedReason]]:
        """Copy the newest approved version to each recipient.

        Returns:
            Whether any copy was written, and the reasons why other copies were not.

        Raises:
            `FileError`: if the disk or a shared location fails.
        """
        copied = False
        refused = list[CodedReason]()
        for member, exchange in self.shared.locations.items():
            for actuation, digest in (
                (approval.version, approval.digest) for approval in retained.approved if approval.to == member
            ):
                if has_exact_content(self._get_delivery_marker_path(member), actuation.encode()):
                    break
                # Query the node under the lock, so that any newer version is either already known to the node or
                # written later.
                with acquire_copy_lock(self.source_path):
                    file = find_version_by_digest(self.source_path, digest)
                    missing_message = (
                        f"the approved version {actuation[:16]} is no longer stored here, so the asset must"
                        " be materialized again"
                    )
                    causes: Sequence[CodedReason] = [CodedReason("copy_outdated", message=missing_message)]
                    if file is not None:
                        self._require_reachable(client, actuation, member)
                        sidecar, causes = self._request_release_and_sync_results(
                            client, actuation, member, sealed=isinstance(file, SealedFile)
                        )
                        if not causes:
                            self._report_publication(client, actuation, exchange)
                            self._write_copy(exchange, file.content, replace_sidecar_salt(sidecar, file.salt))
                            self._write_delivery_marker(member, actuation)
                            copied = True
                            break
                refused += causes
        if self._list_retained_digests() != set(retained.digests):
            # The list may predate a version that a step has just retained, so query the node again.
            self._request_release_and_sync_results(
                client, retained.version, next(iter(self.shared.locations)), copying=False
            )
        return copied, refused

    def _request_release_and_sync_results(
        self,
        client: NodeClient,
        actuation: str,
        member: str,
        *,
        copying: bool = True,
        sealed: bool = False,
        outdated: set[OutOfDateVersion] | None = None,
    ) -> tuple[bytes, Sequence[CodedReason]]:
        """Ask the node whether a member may receive a copy of a version.

        The node's response can also list the versions that must be kept on disk for approval. If it does, this method
        retains those versions, and deletes any others that were kept for approval.

        Args:
            copying: false to ask without making a copy.
            outdated: a set that this method adds to. If the member already has an out-of-date copy that must be
                deleted, that copy's version is added.

        Returns:
            A pair: the signed records to store with the member's copy, and the causes of a refusal. The records are
                empty if the copy is refused or `copying` is false. The causes are empty if the copy is allowed.
        """
        retained_digests = self._list_retained_digests()
        response = _request_release(client, ReleaseRequest(actuation, member, copying, sealed))
        if response.old is not None and outdated is not None:
            outdated.add(response.old)
        if response.kept is not None:
            # The newest file's key is available longest, so a sealed file replaces a retained version with the same
            # plaintext.
            newest = open_if_sealed(self.source_path)
            for digest in set(response.kept) - (retained_digests - {newest.digest if newest else ""}):
                self._get_source_folder().retain_for_approval(self.source_path, digest)
            for digest in retained_digests.difference(response.kept):
                with contextlib.suppress(OSError):
                    delete_staged(get_results_folder(self.source_path) / digest)
        if response.allowed:
            return decode_base64_sidecar(response.sidecar), ()
        return b"", response.causes or [CodedReason("copy_undecided", {"member": member})]

    def _list_retained_digests(self) -> set[str]:
        return {file.name for file in get_results_folder(self.source_path).glob("[0-9a-f]" * 64)}

    def _get_delivery_marker_path(self, member: str) -> Path:
        return get_results_folder(self.source_path) / f"{quote(member, safe='')}{_MARKER_SUFFIX}"

    def _write_delivery_marker(self, member: str, actuation: str) -> None:
        if get_results_folder(self.source_path).is_dir():
            self._get_source_folder().write(self._get_delivery_marker_path(member), actuation.encode())

    def _get_source_folder(self) -> AssetFolder:
        return AssetFolder(self.source_path.parent, shared=False, group=self.group)

    def _require_reachable(self, client: NodeClient, actuation: str, member: str) -> None:
        """Raise `CopyFailedError` if a member's location is unreachable, before the node records the copy.

        An unreachable location is not an error if the node would refuse the release anyway.
        """
        try:
            self.shared.locations[member].require_reachable(self.name)
        except FileError as exc:
            if _request_release(client, ReleaseRequest(actuation, member)).allowed:
                raise self._mark_pending_and_wrap_error(exc) from exc

    def _write_copy(self, exchange: Exchange, content: bytes | ContentWriter, sidecar: bytes) -> None:
        try:
            exchange.write(self.name, content, sidecar)
        except FileError as exc:
            raise self._mark_pending_and_wrap_error(exc) from exc

    def _mark_pending_and_wrap_error(self, error: FileError) -> CopyFailedError:
        self.mark_pending()
        return CopyFailedError(
            f"{as_sentence(error)} The next run that writes or reads the asset will retry the copy."
        )

    def needs_copying(self, sidecar: bytes, *, recovered: bool) -> bool:
        """Check whether a version that a step has just read still needs to be copied to partners.

        A local marker file may identify the last version that was copied. If the marker exists, copying is needed
        unless the marker matches this version.

        If there is no marker, copying is needed in these cases:

        - A shared directory has a copy, but not with this version's signed records.
        - `recovered` is true, and a shared directory has no copy.
        - `recovered` is true, and a shared location is a bucket.

        An ordinary read therefore doesn't publish an asset that was never published.

        Args:
            sidecar: the version's signed records.
            recovered: whether the read finished an interrupted write of this version.
        """
        marker = read_file(self._get_marker_path(), MARKER_BYTES_MAX)
        if marker is not None:
            return marker.data != _hash_sidecar(sidecar)
        for exchange in self.shared.locations.values():
            if isinstance(exchange, FolderExchange):
                copy_sidecar = exchange.read_sidecar(self.name)
                if _parse_materialization_id(copy_sidecar) == _parse_materialization_id(sidecar):
                    continue
                if copy_sidecar is not None or recovered or exchange.has_copy(self.name):
                    return True
            elif recovered:
                return True
        return False

    def _report_publication(
        self, client: NodeClient, actuation: str, exchange: Exchange
    ) -> WildcardCopy | None:
        """Notify the node that a copy is about to be written for partners.

        Returns:
            A `WildcardCopy` if the asset is published only because of a wildcard, and otherwise `None`.
        """
        wildcard = self.pattern if "*" in self.pattern else ""
        copy = exchange.format_location(self.asset_copy_name)
        classes: Sequence[str] = ()
        try:
            classes = client.record_publication(
                PublicationRequest(actuation, copy, exchange.address, wildcard)
            ).data_classes
        except NodeError as exc:
            if wildcard:
                log.warning(
                    "Could not notify the node that partners can read %s, so `comity node doctor` will not"
                    " report it: %s",
                    self.asset,
                    exc,
                )
        return WildcardCopy(self.asset, wildcard, copy, classes) if wildcard else None

    def _get_marker_path(self) -> Path:
        return self.source_path.parent / STAGING_FOLDER / f"{self.source_path.name}{_MARKER_SUFFIX}"

    def _set_marker(self, marker: bytes | None) -> None:
        path = self._get_marker_path()
        if marker is None:
            with contextlib.suppress(OSError):
                path.unlink()
            return
        AssetFolder(self.source_path.parent, shared=False).write(path, marker)


def find_publish_pattern(patterns: Sequence[str], name: str) -> str | None:
    """Return the entry in `publish` that matches an asset's path, preferring an exact match, or `None`."""
    if name in patterns:
        return name
    return next((pattern for pattern in patterns if matches_pattern(f"*/{pattern}", f"*/{name}")), None)


def _request_release(client: NodeClient, request: ReleaseRequest) -> ReleaseResponse:
    """Ask the node whether a member may receive a copy of a version, and treat a failed request as a refusal."""
    member = request.member
    try:
        return client.check_release(request)
    except NodeError as exc:
        recipient = "all members" if member == ALL_PARTNERS else member
        message = (
            f"no decision could be obtained on releasing it to {recipient} ({exc}); the next run that reads the"
            " asset will try again"
        )
        return ReleaseResponse(
            False, causes=[CodedReason("copy_undecided", {"member": member}, message=message)]
        )


def _parse_materialization_id(sidecar: bytes | None) -> bytes | None:
    """Return the materialization record's ID from `sidecar`, the contents of a version's `.comity` file.

    If `sidecar` is `None` or can't be parsed, it is returned unchanged.
    """
    try:
        return decode_sidecar(sidecar or b"").actuation
    except DecodeError:
        return sidecar


def _hash_sidecar(sidecar: bytes) -> bytes:
    return hashlib.sha256(sidecar).hexdigest().encode()


def report_refused_copies(
    client: NodeClient, request: RefusalRequest, outcomes: Iterable[CopyOutcome]
) -> tuple[str, list[CodedReason]]:
    """Report to the node why some or all partners received no copy of an asset.

    Args:
        request: identifies the run, the step, and the asset.

    Returns:
        A message and the causes, both of which are empty if no copy was refused.
    """
    causes = list(
        {
            (cause.code, cause.message): cause for outcome in outcomes for cause in outcome.refusal_causes
        }.values()
    )
    if not causes:
        return "", []
    reasons = "; ".join(cause.message or cause.code for cause in causes)
    message = f"{request.assets[0]} was materialized, but was not copied to some or all partners: {reasons}"
    with contextlib.suppress(NodeError):
        client.report_refusal(replace(request, message=message, codes=list_copy_refusal_codes(causes)))
    return message, causes
