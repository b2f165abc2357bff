"""Copies the assets in `publish` to partners once the node allows it, retries due copies, and warns of wildcards.

A copy that was refused, or interrupted, is due: the next read of the asset tries it again. A note beside the own file
says so. For object stores the note also holds the digest of the sidecar that was copied last, so that reading an own
asset asks no network.

If a release asks for the approval of each version, the node names the versions to keep, and `write_approved_copies` copies one
when it is approved. A note beside them names the version that each recipient got last.

The node is told before a copy is made, and keeps a note of it. From this note, `comity node doctor` names the assets
that only a wildcard in `publish` gives away.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from http import HTTPStatus
from pathlib import Path
from typing import Final
from urllib.parse import quote

from comity.node.client import (
    CodedReason,
    NodeClient,
    NodeError,
    NotFoundError,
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
    """An asset that partners can read because of a wildcard. `copy` is the file or folder that they read."""

    asset: str
    pattern: str
    copy: str
    data_classes: Sequence[str]

    def format_warning(self) -> str:
        """The warning for the people who run the work."""
        classes = f" (data class: {', '.join(self.data_classes)})" if self.data_classes else ""
        return (
            f"Partners can read {self.asset}{classes}, because it matches the wildcard {self.pattern!r} in"
            " `publish`. If this is intended, list the asset explicitly in `publish`. If not, remove the"
            f" wildcard from `publish` and delete {self.copy}"
        )


@dataclass(frozen=True, slots=True)
class CopyOutcome:
    """The outcome for the copies of one version.

    Attributes:
        given: set if partners can read the version because of a wildcard in `publish`.
        refused: why some partners, or all, get no copy.
    """

    wildcard: WildcardCopy | None = None
    refusal_causes: Sequence[CodedReason] = ()


NOT_PUBLISHED: Final = CopyOutcome()


class CopyFailedError(FileError):
    """The own version is made, but a location refuses the copy for partners. The copy is due."""


@dataclass(frozen=True, slots=True)
class PartnerCopies:
    """The copies of one partition of a published asset.

    Attributes:
        asset: the whole id.
        pattern: the entry of `publish` that matches the asset.
        name: the name of the copies in each location.
        listed: the name that stands for all partitions together.
        own: the own file.
        group: whether the group of the own folder can read the tables.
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
        """Make the copies that are released. Each release is on record before its copy is made.

        Args:
            data: the bytes of the own file; None if it is large or sealed. Then it is copied from its place.

        Raises:
            CopyFailedError: a location refuses. The copy is due.
        """
        all_directories = all(
            isinstance(exchange, FolderExchange) for exchange in self.shared.locations.values()
        )
        if not all_directories:
            self.mark_pending()
        wildcard: WildcardCopy | None = None
        refused: list[CodedReason] = []
        outdated: set[OutOfDateVersion] = set()
        # A file is copied from its place only while it has this sidecar.
        is_sealed = data is None and open_if_sealed(self.source_path) is not None
        for member, exchange in self.shared.locations.items():
            # The node is asked under the lock, because another copy may hold it for long.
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
        """Have the next read of the asset make its copies again."""
        self._set_marker(b"")

    def write_approved_copies(
        self, client: NodeClient, retained: RetainedVersions
    ) -> tuple[bool, list[CodedReason]]:
        """Give each recipient the newest approved version. Returns whether a copy was made, and why others were not.

        Raises:
            FileError: the disk or a location refuses.
        """
        copied, refused = False, list[CodedReason]()
        for member, exchange in self.shared.locations.items():
            for actuation, digest in (
                (approval.version, approval.digest) for approval in retained.approved if approval.to == member
            ):
                if has_exact_content(self._get_delivery_marker_path(member), actuation.encode()):
                    break
                # The node is asked under the lock. So a newer version is either known to it, or is written later.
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
            # The list may be older than a version that a step has just kept, so the node is asked again.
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
        """The sidecar for a member's copy of a version, or why the member may not get one. Keeps the results.

        Args:
            old: gets the version before, if its copy is to be deleted.
        """
        retained_digests = self._list_retained_digests()
        response = _request_release(client, ReleaseRequest(actuation, member, copying, sealed))
        if response.old is not None and outdated is not None:
            outdated.add(response.old)
        if response.kept is not None:
            # The key of the newest file lasts longest, so a sealed one replaces a result with the same plaintext.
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
        """Fail before the node records a copy that cannot be made. A copy that is refused needs no location."""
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
        """Whether a read has to make the copies. Reading an asset that was never published does not publish it.

        With a note, they are due unless it has this sidecar's digest. Without one, they are due if a folder has a copy
        without this version's sidecar. If this read has put the version in place (`recovered`), a folder without a
        copy and any bucket count too.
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
        """Tell the node about a copy that is about to be made. Returns the asset if only a wildcard publishes it."""
        wildcard, copy = (
            self.pattern if "*" in self.pattern else "",
            exchange.format_location(self.asset_copy_name),
        )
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
    """The entry of `publish` that matches an asset's path: the name itself if it is listed. None if nothing matches."""
    if name in patterns:
        return name
    return next((pattern for pattern in patterns if matches_pattern(f"*/{pattern}", f"*/{name}")), None)


def _request_release(client: NodeClient, request: ReleaseRequest) -> ReleaseResponse:
    """Whether a member may get a copy of a version. Without an answer it may not."""
    member = request.member
    try:
        return client.check_release(request)
    except NodeError as exc:
        if isinstance(exc, NotFoundError) and exc.message == HTTPStatus.NOT_FOUND.phrase:
            # A node of an earlier release has no such path, and says it in these words. Its policy has no releases.
            # Any other 404 allows nothing: a proxy's, or that of a node which does not hold the version.
            return ReleaseResponse(True)
        recipient = "all members" if member == ALL_PARTNERS else member
        message = (
            f"no decision could be obtained on releasing it to {recipient} ({exc}); the next run that reads the"
            " asset will try again"
        )
        return ReleaseResponse(
            False, causes=[CodedReason("copy_undecided", {"member": member}, message=message)]
        )


def _parse_materialization_id(sidecar: bytes | None) -> bytes | None:
    """The actuation that a sidecar points at; None if there is none. Bytes that are no sidecar stand for themselves."""
    try:
        return decode_sidecar(sidecar or b"").actuation
    except DecodeError:
        return sidecar


def _hash_sidecar(sidecar: bytes) -> bytes:
    return hashlib.sha256(sidecar).hexdigest().encode()


def report_refused_copies(
    client: NodeClient, request: RefusalRequest, outcomes: Iterable[CopyOutcome]
) -> tuple[str, list[CodedReason]]:
    """Tell the node why partners get no copy of an asset. Returns a sentence and the causes; both empty if they do.

    Args:
        form: the run, the step and the asset.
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
