"""Stages, reads back, records in batches and promotes new versions; or discards them, and a record says why."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

import msgspec

from comity.node.client import (
    ADDITIONAL_PARTITIONS_MAX,
    CodedReason,
    MaterializationRequest,
    NodeError,
    NodeNotRunningError,
    PermittedOutput,
)
from comity.node.client.problems import format_clause
from comity.steps.lifecycle.errors import DENIAL_ERRORS, StepError, WriteRefused, translate_node_error
from comity.steps.lifecycle.starts import StartedOutput
from comity.steps.storage.declared_columns import NO_DECLARED_COLUMNS, DeclaredColumns
from comity.steps.storage.input_asset import decode_base64_sidecar
from comity.steps.storage.interfaces import AssetPartition, FileError, MeasuredVersion, Storage
from comity.steps.storage.samples_and_previews import get_output_folder, is_isolated_folder
from comity.steps.tables.formats import UnwritableError, as_sentence

if TYPE_CHECKING:
    from comity.node.client.version_responses import OutputState
    from comity.steps.enforcement.restriction import RestrictedTable
    from comity.steps.storage.exchange.partner_copies import CopyOutcome

_BATCH_BYTES_THRESHOLD: Final = 1_048_576
"""Size of the versions in one request after which no further one joins. The node takes four times as much."""


@dataclass(slots=True)
class NewVersion:
    """A version that is to replace the previous one. The course fills in its fields, also if it ends with an error.

    Attributes:
        prepared: the permitted part of the table, in the store's own form. None once the version is settled.
        restricted: what Comity took out of the table; None if it took nothing out.
        staged: the store's description of the staged version, while it is staged.
        measured: its content, as it was read back.
        problem: why it cannot be promoted.
        became: `not_made`, `unanswered` while the node is asked, `not_in_place` once it is recorded, then `promoted` or
            `kept_apart`. It ends early as `discarded`, as `not_recorded`, or after a dry run as `taken_away`.
        actuation: the id of its record.
        sidecar: the records that vouch for it. A dry run has none, because nothing is promoted.
        copied: what became of the copies for partners.
        not_shared: why partners cannot fetch it, or a version that was recorded with it.
    """

    slot: AssetPartition
    output: StartedOutput
    prepared: Any = None
    restricted: RestrictedTable | None = None
    declared: DeclaredColumns = NO_DECLARED_COLUMNS
    staged: Any = None
    measured: MeasuredVersion | None = None
    problem: UnwritableError | None = None
    state: OutputState = "not_made"
    actuation: str = ""
    sidecar: bytes = b""
    copied: CopyOutcome | None = None
    not_shared: Sequence[CodedReason] = ()

    @property
    def permitted(self) -> PermittedOutput:
        return self.output.permitted


def stage_versions(storage: Storage[Any, Any], versions: Sequence[NewVersion]) -> None:
    """Write versions of different slots where no reader looks. Raises `FileError`."""
    for version in versions:
        if version.output.start.put_back:
            # The newest version was rolled back. The new version must follow the version that is current again.
            storage.restore_version(version.slot, version.output.start.put_back)
    with storage.open_batch() as store:
        for version in versions:
            for header, key in version.output.sealing_keys.items():
                version.prepared = store.with_sealing(version.prepared, header, key)
            if version.permitted.asset in version.output.response.salted:
                version.prepared = store.with_salted_digest(version.prepared)
            version.staged = store.stage(version.slot, version.prepared)


def verify_staged_versions(storage: Storage[Any, Any], versions: Sequence[NewVersion]) -> None:
    """Check staged data against permits and declarations, and set `measured` or `problem`. Raises `FileError`."""
    with storage.open_batch() as store:
        for version in versions:
            try:
                measured = store.verify(version.staged, version.permitted, version.declared)
                version.measured = replace(measured, dataset=store.get_dataset_name(version.slot))
            except UnwritableError as exc:
                version.problem = exc


def record_and_commit(
    storage: Storage[Any, Any],
    versions: Sequence[NewVersion],
    elapsed_ms: int,
    on_committed: Callable[[NewVersion], None],
) -> None:
    """Have the node record verified versions of one asset, and promote them. `promoted` is called with each.

    If one is not recorded, those before it are promoted, and the rest is discarded. A version whose request got no
    answer stays staged, because it may have a record. A dry run promotes nothing.

    Raises:
        StepError: a version has a problem, or the node does not record it.
        FileError: the disk refuses.
    """
    for version in versions:
        _send_subject_index(version)
    recorded_count, batch_max = 0, 1 + ADDITIONAL_PARTITIONS_MAX
    try:
        while recorded_count < len(versions):
            count = _record_batch(storage, versions[recorded_count : recorded_count + batch_max], elapsed_ms)
            recorded_count += count
            if count == 1:
                # Either the node refuses the next version, and says why only if that version is sent alone,
                # or the node is of an earlier release.
                batch_max = 1
    except BaseException:
        with contextlib.suppress(FileError, StepError):
            # Only the first error is raised. The next reader or writer finishes recorded versions.
            _commit_recorded_versions(storage, versions, on_committed)
        raise
    _commit_recorded_versions(storage, versions, on_committed)


def release_versions(storage: Storage[Any, Any], versions: Iterable[NewVersion]) -> None:
    """Release the locks and memory of versions. The next process settles versions that are still staged."""
    for version in versions:
        if version.staged is not None:
            storage.release_staged(version.staged)
        version.prepared = version.staged = None


def _send_subject_index(version: NewVersion) -> None:
    """Have the node keep the index of a version's subjects. A version without its index cannot be promoted."""
    if version.problem is None and version.measured is not None:
        try:
            version.measured = version.output.upload_subject_index(version.measured)
        except NodeError as exc:
            message = f"The node did not accept the subject index: {exc}"
            version.problem = UnwritableError(CodedReason("subjects_not_indexed", message=message))


def _record_batch(storage: Storage[Any, Any], versions: Sequence[NewVersion], elapsed_ms: int) -> int:
    """Have the node record the first version, and as many of the next as one request takes. Returns their number.

    A dry run records only the first version, as discarded. Raises `StepError` if the first version has a problem,
    which discards it, or if the request fails.
    """
    first = versions[0]
    output, asset = first.output, first.permitted.asset
    if first.problem is not None or first.measured is None:
        raise _discard_failed_version(storage, first)
    if output.response.way == "dry_run":
        try:
            first.actuation = output.record_discard(first.measured, CodedReason("dry_run"), passed=True)
        except NodeError as exc:
            raise translate_node_error(
                WriteRefused, f"Cannot record the dry run of {asset}", exc, output.response
            ) from exc
        first.state = "taken_away"
        return 1
    request, *other_requests = select_request_batch(_iter_materialization_requests(versions, elapsed_ms))
    submitted = versions[: 1 + len(other_requests)]
    for version in submitted:
        version.state = "unanswered"
    try:
        response = output.client.record_materialization(
            replace(request, also=other_requests, partitioning=output.partitioning)
        )
    except NodeError as exc:
        raise _handle_failed_request(submitted, first.measured, exc) from exc
    responses = (response, *response.also)
    for version, recorded in zip(submitted, responses, strict=False):
        version.actuation, version.sidecar = recorded.actuation, decode_base64_sidecar(recorded.sidecar)
        version.state, version.not_shared = "not_in_place", response.not_shared
    for version in submitted[len(responses) :]:
        version.state = "not_made"
    return len(responses)


def _iter_materialization_requests(
    versions: Iterable[NewVersion], elapsed_ms: int
) -> Iterator[MaterializationRequest]:
    for version in versions:
        if version.problem is not None or version.measured is None:
            return
        yield version.output.build_materialization_request(version.measured, elapsed_ms, version.restricted)


def _discard_failed_version(storage: Storage[Any, Any], version: NewVersion) -> StepError:
    """Discard a version that has a problem, and have the node record why. Returns the error for the step."""
    problem, asset, response = version.problem, version.permitted.asset, version.output.response
    if problem is None:
        raise ValueError(f"{asset} was not verified")
    measured = storage.measure_staged(version.staged)
    # Before the node is asked: the version may hold what the permit withholds.
    storage.discard(version.staged)
    version.state = "discarded"
    try:
        with contextlib.suppress(*DENIAL_ERRORS):
            version.output.record_discard(measured, problem.cause)
    except NodeError as exc:
        return translate_node_error(
            WriteRefused,
            f"The new version of {asset} was discarded: {as_sentence(problem)} The node could not record"
            " this",
            exc,
            response,
        )
    text = (
        f"The new version of {asset} was discarded: {as_sentence(problem)} The previous version is unchanged."
    )
    return WriteRefused(text, [problem.cause], response)


def _handle_failed_request(
    submitted: Sequence[NewVersion], measured: MeasuredVersion, error: NodeError
) -> StepError:
    """Note which versions have no record, and return the step's error. Versions that may have a record stay staged."""
    output, asset = submitted[0].output, submitted[0].permitted.asset
    what = f"{asset} was not recorded, so the previous version is unchanged"
    if isinstance(error, DENIAL_ERRORS):
        for version in submitted:
            version.state = "not_recorded"
        with contextlib.suppress(NodeError):
            output.record_discard(measured, CodedReason(error.code, message=format_clause(error.message)))
    elif isinstance(error, NodeNotRunningError):
        for version in submitted[1:]:
            version.state = "not_recorded"
    else:
        what = (
            f"Cannot confirm that {asset} was recorded (the next step that reads or writes it will check"
            " with the node)"
        )
    return translate_node_error(WriteRefused, what, error, output.response)


def _commit_recorded_versions(
    storage: Storage[Any, Any], versions: Sequence[NewVersion], on_committed: Callable[[NewVersion], None]
) -> None:
    """Promote the recorded versions, discard dry runs and unrecorded versions, and leave unanswered versions staged.

    If a promotion or the callback `promoted` fails, the other versions go on, and the first error is raised at the end.
    """
    committed: list[NewVersion] = []
    failures: list[FileError | StepError] = []
    with storage.open_batch() as store:
        for version in versions:
            if version.state in ("not_made", "not_recorded", "taken_away"):
                store.discard(version.staged)
            elif version.state == "not_in_place":
                try:
                    store.commit_version(version.slot, version.staged, version.sidecar)
                    committed.append(version)
                except FileError as exc:
                    failures.append(exc)
    for version in committed:
        version.state = (
            "kept_apart" if is_isolated_folder(get_output_folder(version.output.response)) else "promoted"
        )
        try:
            on_committed(version)
        except (FileError, StepError) as exc:
            failures.append(exc)
    if failures:
        raise failures[0]


def select_request_batch(requests: Iterable[MaterializationRequest]) -> list[MaterializationRequest]:
    """The first forms that fit into one request. The others are not even made, if `forms` makes them on demand."""
    batch: list[MaterializationRequest] = []
    size = 0
    for request in islice(requests, 1 + ADDITIONAL_PARTITIONS_MAX):
        batch.append(request)
        size += len(msgspec.json.encode(request))
        if size > _BATCH_BYTES_THRESHOLD:
            break
    return batch


def record_stored_versions(versions: Sequence[NewVersion], elapsed_ms: int) -> None:
    """Have the node record measured versions of one asset that are in their place already.

    Raises:
        NodeError: a version is not recorded. Those before it may be.
    """
    for version in versions:
        version.measured = version.measured and version.output.upload_subject_index(version.measured)
    while unrecorded := [version for version in versions if not version.actuation]:
        request, *other_requests = select_request_batch(
            _iter_materialization_requests(unrecorded, elapsed_ms)
        )
        output = unrecorded[0].output
        response = output.client.record_materialization(
            replace(request, also=other_requests, partitioning=output.partitioning)
        )
        for version, recorded in zip(unrecorded, (response, *response.also), strict=False):
            version.actuation, version.state = recorded.actuation, "promoted"
            version.not_shared = response.not_shared
