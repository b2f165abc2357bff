"""Stages, verifies, records, and commits new versions in batches, or discards them and records the reason."""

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
    NodeUnreachableError,
    PermittedOutput,
)
from comity.node.client.person_index_schemas import INDEX_PROBLEMS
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
"""The request size after which no more versions are added to a batch. The node accepts four times this size."""


@dataclass(slots=True)
class NewVersion:
    """The state of an asset version that is being written to replace the previous version.

    The fields are filled in as the write proceeds, even if it ends with an error. The `state` field has these values:

    - `not_made`: the initial state.
    - `unanswered`: the node hasn't answered the request to record the version.
    - `not_in_place`: the version is recorded, but not committed yet.
    - `promoted`: the version is committed.
    - `kept_apart`: the version is committed to a separate location, for example in a preview.
    - `discarded` or `not_recorded`: the write ended early.
    - `taken_away`: a dry run checked the version and then deleted it.

    Attributes:
        prepared: The permitted part of the table, in the store's own format. It is `None` after `release_versions` has
            freed it.
        restricted: What Comity removed from the table, or `None` if it removed nothing.
        staged: The store's description of the version, while the version is staged.
        measured: The digest and other details of the staged data, computed by reading it back from the store.
        problem: The reason why the version can't be committed.
        actuation: The ID of the version's materialization record.
        sidecar: The signed records that attest to the version. A dry run has none, because nothing is committed.
        copied: The outcome of copying the version to partners.
        not_shared: The reasons why partners can't fetch this version, or another version that was recorded in the same
            request.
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
    """Write versions of distinct partitions to the store's staging location, which readers don't use.

    Raises:
        `FileError`: if the store fails.
    """
    for version in versions:
        if version.output.start.put_back:
            # The latest version was rolled back, so the new version must follow the version that is current again.
            storage.restore_version(version.slot, version.output.start.put_back)
    with storage.open_batch() as store:
        for version in versions:
            for header, key in version.output.sealing_keys.items():
                version.prepared = store.with_sealing(version.prepared, header, key)
            if version.permitted.asset in version.output.response.salted:
                version.prepared = store.with_salted_digest(version.prepared)
            version.staged = store.stage(version.slot, version.prepared)


def verify_staged_versions(storage: Storage[Any, Any], versions: Sequence[NewVersion]) -> None:
    """Read staged versions back, check them against their permits and declared columns, and hash them.

    Each version gets either `measured` or `problem` set.

    Raises:
        `FileError`: if the store fails.
    """
    with storage.open_batch() as store:
        for version in versions:
            try:
                measured = store.verify(version.staged, version.permitted, version.declared)
                version.measured = replace(measured, dataset=store.get_dataset_location(version.slot))
            except UnwritableError as exc:
                version.problem = exc


def record_and_commit(
    storage: Storage[Any, Any],
    versions: Sequence[NewVersion],
    elapsed_ms: int,
    on_committed: Callable[[NewVersion], None],
) -> None:
    """Have the node record verified versions of one asset, commit them, and call `on_committed` with each.

    If a version isn't recorded, the versions before it are committed and the rest are discarded. If the node doesn't
    respond, the versions in that request stay staged, because the node may have recorded them. A dry run commits
    nothing.

    Raises:
        `StepError`: if a version failed its checks, or the node doesn't record it.
        `FileError`: if writing to disk fails.
    """
    for version in versions:
        _send_subject_index(version)
    recorded_count = 0
    batch_max = 1 + ADDITIONAL_PARTITIONS_MAX
    try:
        while recorded_count < len(versions):
            count = _record_batch(storage, versions[recorded_count : recorded_count + batch_max], elapsed_ms)
            recorded_count += count
            if count == 1:
                # The node is rejecting the next version, and gives its reason only if that version is sent alone.
                batch_max = 1
    except BaseException:
        with contextlib.suppress(FileError, StepError):
            # Raise only the first error. The next reader or writer commits any remaining recorded versions.
            _commit_recorded_versions(storage, versions, on_committed)
        raise
    _commit_recorded_versions(storage, versions, on_committed)
    for version in versions:
        _send_person_index(version)


def release_versions(storage: Storage[Any, Any], versions: Iterable[NewVersion]) -> None:
    """Release the locks and memory of versions. The next process commits or discards any that are still staged."""
    for version in versions:
        if version.staged is not None:
            storage.release_staged(version.staged)
        version.prepared = version.staged = None


def _send_subject_index(version: NewVersion) -> None:
    """Upload the index of the people whose data a version contains to the node.

    If the node rejects it, the version is marked so that it can't be committed.
    """
    if version.problem is None and version.measured is not None:
        try:
            version.measured = version.output.upload_subject_index(version.measured)
        except NodeUnreachableError as exc:
            what = f"{version.permitted.asset} was not recorded, so the previous version is unchanged"
            raise translate_node_error(WriteRefused, what, exc) from exc
        except NodeError as exc:
            message = f"The node did not accept the subject index: {exc}"
            version.problem = UnwritableError(CodedReason("subjects_not_indexed", message=message))


def _send_person_index(version: NewVersion) -> None:
    """Upload the hashed IDs of the people in a recorded export or shared version. A failure is only a warning."""
    people = version.restricted.people if version.restricted is not None else None
    if people is None or version.state != "promoted":
        return
    columns, hashes = people.build_upload()
    if not columns:
        return
    from comity.node.client.subject_client import upload_person_index

    client = version.output.client
    reasons = [INDEX_PROBLEMS[column.problem] for column in columns if column.problem]
    try:
        upload_person_index(client, version.actuation, people.rows, columns, hashes)
    except NodeError as exc:
        reasons = [f"the upload of its index failed: {format_clause(exc.message)}"]
    if reasons:
        client.warn(
            f"`comity why --subject` may report this version of {version.slot.describe()} as not searched,"
            f" because {reasons[0]}."
        )


def _record_batch(storage: Storage[Any, Any], versions: Sequence[NewVersion], elapsed_ms: int) -> int:
    """Have the node record as many versions as fit in one request, and return how many it recorded.

    Versions are taken from the start of the list. In a dry run, only the first version is sent, and the node records it
    as discarded.

    Raises:
        `StepError`: if the request fails, or if the first version failed its checks. A version that failed its checks
            is discarded.
    """
    first = versions[0]
    output = first.output
    asset = first.permitted.asset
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
    requests = _iter_materialization_requests(versions, elapsed_ms)
    request, *other_requests = select_request_batch(replace(each, is_staged=True) for each in requests)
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
    """Discard a version that has a problem, have the node record the reason, and return the error to raise."""
    problem = version.problem
    asset = version.permitted.asset
    response = version.output.response
    if problem is None:
        raise ValueError(f"{asset} was not verified")
    measured = storage.measure_staged(version.staged)
    # Delete the data before contacting the node, because it may contain what the permit withholds.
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
    """Mark the versions that are known to be unrecorded after a failed request, and return the error to raise.

    Versions that may have been recorded stay staged.
    """
    output = submitted[0].output
    asset = submitted[0].permitted.asset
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
    """Commit the recorded versions, and discard dry runs and unrecorded versions.

    Versions whose request got no response stay staged. If a commit or the `on_committed` callback fails, the remaining
    versions are still processed, and the first error is raised at the end.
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
    """Take requests to record versions from the start of `requests`, until they fill one batch to send to the node.

    If `requests` is a lazy iterator, the remaining requests are never built.
    """
    batch: list[MaterializationRequest] = []
    size = 0
    for request in islice(requests, 1 + ADDITIONAL_PARTITIONS_MAX):
        batch.append(request)
        size += len(msgspec.json.encode(request))
        if size > _BATCH_BYTES_THRESHOLD:
            break
    return batch


def record_stored_versions(versions: Sequence[NewVersion], elapsed_ms: int) -> None:
    """Have the node record hashed versions of one asset whose data is already in its final location.

    Raises:
        `NodeError`: if a version isn't recorded. The versions before it may have been recorded.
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
            version.actuation = recorded.actuation
            version.state = "promoted"
            version.not_shared = response.not_shared
    # The people in a table of several partitions can't be attributed to any one of them.
    if len(versions) == 1:
        _send_person_index(versions[0])
