"""Records the start of a step's outputs, renews expired permits, and builds the requests that record versions.

It also fetches the pseudonym keys and filter lists that the outputs need. `StartedOutput` represents an output that is
in progress.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby, islice
from typing import Any, Final

from comity.node.client import (
    ADDITIONAL_PARTITIONS_MAX,
    CodedReason,
    DiscardRequest,
    MaterializationRequest,
    NodeError,
    NotPermittedError,
    PermittedOutput,
    StartRequest,
    StartResponse,
    StepRequest,
    StepResponse,
)
from comity.node.client.key_transport import KeysByHeader
from comity.node.client.permit_values import PermitValues, compute_pseudonym_key_id
from comity.node.client.person_index_schemas import PersonTerms
from comity.node.client.step_schemas import FOLLOWING_STARTS_MAX
from comity.node.client.stored_data_schemas import InputEvidence
from comity.protocol.decision_inputs.extracts import ORCHESTRATOR, get_extract_source
from comity.protocol.decision_inputs.masked_columns import KEYS_DIFFER
from comity.protocol.decision_inputs.value_obligations import COARSER, LIST_FILTERS, OWN, PSEUDONYM
from comity.protocol.exchange.partitioning import Partitioning
from comity.protocol.limits import COLUMNS_MAX
from comity.protocol.serialization.name_escaping import AssetPartitionKey
from comity.steps.enforcement.export_checks import looks_like_email
from comity.steps.enforcement.obligations import RestrictedTable, is_uninspected_export
from comity.steps.lifecycle.errors import (
    DENIAL_ERRORS,
    ReadRefused,
    StepError,
    StepRefused,
    translate_node_error,
)
from comity.steps.lifecycle.input_evidence import InputFacts
from comity.steps.lifecycle.keys import Keyring
from comity.steps.lifecycle.permit_requests import PERMITTED_OUTCOMES, WAIT_SLICE_S
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.storage.interfaces import MeasuredVersion
from comity.steps.storage.samples_and_previews import get_output_folder

_EXPIRED_PERMIT_CODES: Final = ("permit_expired", "voted_twice")
"""The cause codes which mean that a permit is no longer valid, but that a new permit may be granted."""
_LIST_CODES: Final = ("input_without_lineage", "list_loss_unconfirmed", "list_unusable")
_DECISION_CHANGED: Final = "not_permitted"
"""The error code for a decision that changed after the step requested it, for example because a credential was revoked.
"""


def start_outputs(  # noqa: PLR0913
    client: RetryingClient,
    request: StepRequest,
    response: StepResponse,
    outputs: Sequence[PermittedOutput],
    *,
    has_read: bool,
    is_continuation: bool = False,
    exchange_copy_assets: Collection[str] = (),
    sealing: tuple[Collection[str], Keyring] | None = None,
    evidence: Sequence[InputEvidence],
    facts: InputFacts | None = None,
    can_stop_outputs: bool = False,
) -> tuple[StepResponse, dict[AssetPartitionKey, StartedOutput]]:
    """Have the node record that work on some outputs is starting.

    If the permit has expired, the step resubmits its intent, but not twice in a row. The new permit must allow the same
    outputs unchanged, in the same directory. The resubmitted intent may get a different ID. In that case, the starts
    that were already recorded are recorded again under the new intent.

    Args:
        has_read: Whether the step has already read inputs. If so, an intent with a different ID is rejected, because it
            may list newer versions of those inputs.
        is_continuation: Whether an earlier part of the step may already have started these outputs.
        exchange_copy_assets: The assets whose copies for partners are made only by Comity, from the asset's store.
        sealing: A pair of the assets whose stores support sealing, and the keyring that decrypts those assets' keys.
        evidence: The evidence for the step's inputs, which the node checks before the first start under an intent.
        facts: What the step found out about its filter lists and uploads, which the node checks at the same time.
        can_stop_outputs: As in `StartRequest`.

    Returns:
        The node's latest response, and the started outputs keyed by asset and partition.

    Raises:
        `StepError`: if the work may not start, or the node doesn't respond.
    """
    started_outputs: dict[AssetPartitionKey, StartedOutput] = {}
    values: PermitValues | None = None
    intent_of_values = ""
    ordered = _group_by_asset(outputs)
    remaining = ordered
    is_just_renewed = False
    while remaining:
        # 1. Build one request for as many of the remaining outputs as fit, with one batch for each asset.
        batches = _split_by_asset(remaining[: ADDITIONAL_PARTITIONS_MAX + 1])
        keyrings = [_get_sealing_keyring(batch[0].asset, response, sealing) for batch in batches]
        starts: list[StartRequest] = []
        for batch, keyring in zip(batches, keyrings, strict=True):
            start = _build_start_request(request, response, batch, keyring)
            is_copied = start.asset in exchange_copy_assets
            starts.append(replace(start, goes_on=is_continuation, copies=is_copied))
        start = replace(starts[0], following=starts[1:])

        # 2. The first request under an intent also carries what the step knows about its inputs.
        if len(remaining) == len(ordered):
            start = replace(_attach_evidence(start, evidence, facts), can_stop_outputs=can_stop_outputs)

        # 3. Send the request, after fetching the intent's keys and lists.
        try:
            if intent_of_values != response.intent:
                values = _fetch_keys_and_lists(client, request, response, outputs)
                intent_of_values = response.intent
            start_response = client.start_output(start)
        except NodeError as exc:
            if is_just_renewed or not _has_permit_expired(exc):
                raise _build_start_error(client, response, start.asset, exc) from exc
            # Try again under a new permit. Starts that were recorded under another intent don't count.
            renewed = _renew_permit(client, request, response, outputs, exc, has_read=has_read)
            if renewed.intent != response.intent:
                remaining = ordered
            response = renewed
            is_just_renewed = True
            continue
        is_just_renewed = False

        # 4. Apply what the node found when it checked the start.
        if (
            start_response.refused_if_retained
            or start_response.refused_if_changed
            or start_response.refused_if_built
        ):
            values = replace(
                values or PermitValues(),
                refused_if_retained=start_response.refused_if_retained,
                refused_if_changed=start_response.refused_if_changed,
                refused_if_built=start_response.refused_if_built,
            )
        for warning in start_response.warnings:
            client.warn(warning)
        batch_responses = [start_response, *start_response.following]
        values = _add_person_terms(client, response, values, zip(batches, batch_responses, strict=False))

        # 5. Keep the outputs that the node started, which may be only the first few, and unwrap their keys.
        started_count = 0
        for batch, keyring, batch_response in zip(batches, keyrings, batch_responses, strict=False):
            for output, started in zip(batch, [batch_response, *batch_response.also], strict=False):
                permitted = replace(output, values=values)
                keys = _unwrap_sealing_keys(keyring, started)
                started_outputs[get_output_slot(output)] = StartedOutput(
                    client, response, permitted, started, sealing_keys=keys
                )
                started_count += 1
        remaining = remaining[started_count:]

    if values is not None:
        response = replace(response, outputs=[replace(output, values=values) for output in response.outputs])
    return response, started_outputs


def _add_person_terms(
    client: RetryingClient,
    response: StepResponse,
    values: PermitValues | None,
    started: Iterable[tuple[Sequence[PermittedOutput], StartResponse]],
) -> PermitValues | None:
    """Add the terms for indexing assets by person to a step's values, for the assets that have an ID column."""
    people: dict[str, PersonTerms] = {}
    for batch, start in started:
        is_filtered = any(each.code in LIST_FILTERS for output in batch for each in output.obligations)
        if start.people is not None and (start.people.subject or is_filtered):
            people[batch[0].asset] = start.people
    if not people:
        return values
    if values is None or not (values.keys or values.lists or values.people):
        from comity.node.client.subject_client import fetch_permit_values

        # Only the node knows whether an input has masked the ID column, which then can't be indexed.
        try:
            earlier = fetch_permit_values(client, response.intent).earlier
        except NodeError:
            return values
        values = replace(values or PermitValues(), earlier=earlier)
    return replace(values, people=values.people | people)


def _build_start_request(
    request: StepRequest, response: StepResponse, batch: Sequence[PermittedOutput], keyring: Keyring | None
) -> StartRequest:
    """Build the request that starts some partitions of one asset."""
    first, *others = batch
    return StartRequest(
        intent=response.intent,
        asset=first.asset,
        partition=first.partition,
        run=request.run,
        resumes=request.resumes,
        also=[output.partition for output in others],
        recipient=keyring.build_recipient() if keyring else None,
    )


def _attach_evidence(
    start: StartRequest, evidence: Sequence[InputEvidence], facts: InputFacts | None
) -> StartRequest:
    start = replace(start, inputs=list(evidence))
    if facts is None:
        return start
    return replace(
        start, lists=facts.build_list_reports(), may_send=facts.may_send, defined_assets=facts.defined_assets
    )


def _unwrap_sealing_keys(keyring: Keyring | None, started: StartResponse) -> KeysByHeader:
    if keyring and started.key:
        return keyring.unwrap(started.key)
    return {}


def _has_permit_expired(error: NodeError) -> bool:
    return isinstance(error, NotPermittedError) and error.code in _EXPIRED_PERMIT_CODES


def get_output_slot(output: PermittedOutput) -> AssetPartitionKey:
    return AssetPartitionKey(output.asset, output.partition)


def _group_by_asset(outputs: Sequence[PermittedOutput]) -> list[PermittedOutput]:
    """Sort the outputs so that each asset's partitions are adjacent and can be started in one request."""
    assets = dict.fromkeys(output.asset for output in outputs)
    ranks = {asset: rank for rank, asset in enumerate(assets)}
    return sorted(outputs, key=lambda output: ranks[output.asset])


def _split_by_asset(outputs: Sequence[PermittedOutput]) -> list[list[PermittedOutput]]:
    """Return the partitions of each asset in sorted outputs, for as many assets as one request can start."""
    groups = groupby(outputs, key=lambda output: output.asset)
    return [list(group) for _, group in islice(groups, FOLLOWING_STARTS_MAX + 1)]


def _get_sealing_keyring(
    asset: str, response: StepResponse, sealing: tuple[Collection[str], Keyring] | None
) -> Keyring | None:
    if asset not in response.sealed or sealing is None:
        return None
    sealable, keyring = sealing
    return keyring if asset in sealable else None


def _build_start_error(
    client: RetryingClient, response: StepResponse, asset: str, error: NodeError
) -> StepError:
    """Build the error for a failed request to record that work on an output is starting.

    If the request failed because the decision on the step has changed, fetch the new decision so that the error can
    list its causes.
    """
    if error.code == "content_changed":
        return translate_node_error(ReadRefused, "Cannot verify the step's inputs", error, response)
    if error.code == _DECISION_CHANGED:
        with contextlib.suppress(NodeError):
            response = client.get_step(response.intent, 0.0)
    # These checks cover the whole step, and their messages specify the asset, which may not be the first one.
    if error.code in _LIST_CODES and len({output.asset for output in response.outputs}) > 1:
        return translate_node_error(StepRefused, "Cannot start the step", error, response)
    return translate_node_error(StepRefused, f"Cannot start materializing {asset}", error, response)


def _fetch_keys_and_lists(
    client: RetryingClient, request: StepRequest, response: StepResponse, outputs: Sequence[PermittedOutput]
) -> PermitValues | None:
    """Fetch the pseudonym keys and filter lists that the outputs need, or return `None` if they need none.

    A step with several inputs contacts the node even if it needs none, so that the node can check that the inputs use
    compatible pseudonym keys.

    Raises:
        `NodeError`: if the node lacks a key or a list, the inputs have pseudonyms that should be joinable but aren't,
            or the node doesn't respond.
    """
    has_extract = request.orchestrator == ORCHESTRATOR or any(
        get_extract_source(output.asset) for output in outputs
    )
    is_needed = has_extract or any(
        obligation.code in (PSEUDONYM, COARSER, *LIST_FILTERS)
        for output in outputs
        for obligation in output.obligations
    )
    if not is_needed and len(request.inputs) <= 1:
        return None
    from comity.node.client.subject_client import fetch_permit_values

    try:
        values = fetch_permit_values(client, response.intent)
    except DENIAL_ERRORS as exc:
        # A denial may concern the keys and lists of other outputs.
        if is_needed or exc.code == KEYS_DIFFER:
            raise
        return None
    for warning in values.warnings:
        client.warn(warning)
    return values if is_needed else None


def _renew_permit(
    client: RetryingClient,
    request: StepRequest,
    previous: StepResponse,
    outputs: Sequence[PermittedOutput],
    expiry: NodeError,
    *,
    has_read: bool,
) -> StepResponse:
    """Resubmit the intent after the error `expiry`, and raise `StepError` unless the same work is permitted."""
    try:
        response = client.submit_step(request)
    except NodeError as exc:
        raise translate_node_error(
            StepRefused, f"Cannot request a new permit for step {request.step}", exc, previous
        ) from exc
    if not _permits_same_work(previous, response, outputs, has_read=has_read):
        text = f"The permit for step {request.step} expired, and the new decision is different. Run the step again."
        raise StepRefused(text, [CodedReason(expiry.code)], response, node_error=expiry) from expiry
    return response


def wait_for_renewed_permit(
    client: RetryingClient, request: StepRequest, previous: StepResponse
) -> StepResponse:
    """Wait for a new decision after a step's permit expired while the step was waiting for decryption keys.

    The node has already requested the new decision.

    Raises:
        `StepError`: if the new decision doesn't permit all outputs unchanged and in the same directory, or if the
            request to the node fails.
    """
    try:
        response = client.get_step(previous.intent, WAIT_SLICE_S)
    except NodeError as exc:
        raise translate_node_error(
            StepRefused, f"Cannot request a new permit for step {request.step}", exc, previous
        ) from exc
    if not _permits_same_work(previous, response, previous.outputs, has_read=True):
        text = f"The permit for step {request.step} expired, and the new decision is different. Run the step again."
        raise StepRefused(text, [CodedReason("permit_expired")], response)
    values = next((output.values for output in previous.outputs), None)
    return replace(response, outputs=[replace(output, values=values) for output in response.outputs])


def _permits_same_work(
    old: StepResponse, new: StepResponse, outputs: Sequence[PermittedOutput], *, has_read: bool
) -> bool:
    """Check whether a new decision permits the given outputs unchanged, and in the same location as before.

    If the step has already read inputs under the old decision (`has_read`), both decisions must also be for the same
    intent.
    """
    if has_read and new.intent != old.intent:
        # The new intent may list newer versions than the step read, and the record would then state a false lineage.
        return False
    new_outputs = new.outputs if new.outcome in PERMITTED_OUTCOMES else []
    permitted = {(output.asset, output.partition): output for output in new_outputs}
    if get_output_folder(new) != get_output_folder(old):
        return False
    return all(permitted.get((output.asset, output.partition)) == output for output in outputs)


@dataclass(frozen=True, slots=True)
class StartedOutput:
    """An output whose start has been recorded under the decision in `response`.

    Its methods have the node record whether the output was written or discarded.
    """

    client: RetryingClient
    response: StepResponse
    permitted: PermittedOutput
    start: StartResponse
    keys: Sequence[str] | None = None
    """The `pseudonym_keys` for the output's record, if they differ from the keys that its obligations use."""
    sealing_keys: KeysByHeader = field(default_factory=KeysByHeader, repr=False)
    """The header and key with which the output is sealed. It is empty if the output isn't sealed."""
    partitioning: Partitioning | None = None
    view_sources: Sequence[str] | None = None
    """The assets that the output reads, if the orchestrator declares it as a view."""

    @property
    def is_shared(self) -> bool:
        """Whether the node needs the output's file in order to share it with partners."""
        return self.permitted.asset in self.response.shared

    def upload_subject_index(self, measured: MeasuredVersion) -> MeasuredVersion:
        """Upload the index of the people whose data a version contains (its data subjects) to the node.

        Return the version's description, `measured`, updated with a reference to the index. Nothing is uploaded if the
        version has no data subjects, or in a dry run.

        Raises:
            `NodeError`: if the upload fails.
        """
        if measured.subjects is None or self.response.way == "dry_run":
            return measured
        from comity.node.client.subject_client import upload_subject_index

        target = (self.client, self.start.start, self.permitted.partition)
        index = self.client.run_upload(
            partial(upload_subject_index, *target, measured.subjects, salted=measured.salted)
        )
        return replace(measured, subjects=None, index=index)

    def build_materialization_request(
        self, measured: MeasuredVersion, duration_ms: int, restricted: RestrictedTable | None = None
    ) -> MaterializationRequest:
        """Build the request to record a version that can be committed, including what Comity removed from it."""
        fields = self._build_common_fields(measured)
        is_view = measured.is_view or self.view_sources is not None
        return MaterializationRequest(
            **fields,
            view_sources=list(self.view_sources or ()) if is_view else None,
            duration_ms=duration_ms,
            withheld=list(restricted.withheld if restricted is not None else ()),
            columns_withheld=_redact_withheld_column_names(restricted.columns_withheld)
            if restricted is not None
            else None,
            bound_by=measured.bound_by,
            dataset=measured.dataset,
            build=measured.build,
            subjects=measured.index,
            seal=measured.seal,
            salted=measured.salted,
            shared_digest=measured.shared[0],
            shared_size=measured.shared[1],
            older_columns=list(measured.older_columns),
            pseudonym_keys=self.list_pseudonym_key_ids() if self.keys is None else list(self.keys),
        )

    def list_pseudonym_key_ids(self) -> list[str]:
        """Return the IDs of the pseudonym keys that the output's obligations use."""
        keys = self.permitted.values.keys if self.permitted.values is not None else {}
        used = {
            obligation.parameters.get("key", OWN)
            for obligation in self.permitted.obligations
            if obligation.code == PSEUDONYM
        }
        return sorted(compute_pseudonym_key_id(key).hex() for name, key in keys.items() if name in used)

    def record_discard(self, measured: MeasuredVersion, cause: CodedReason, *, passed: bool = False) -> str:
        """Have the node record that a version was discarded and why, and return the record's ID.

        Raises:
            `NodeError`: if the request fails.
        """
        request = DiscardRequest(**self._build_common_fields(measured), causes=[cause], passed=passed)
        return self.client.record_discard(request).actuation

    def _build_common_fields(self, measured: MeasuredVersion) -> dict[str, Any]:
        return {
            "intent": self.response.intent,
            "start": self.start.start,
            "asset": self.permitted.asset,
            "partition": self.permitted.partition,
            "digest": measured.digest,
            "size": measured.size,
            "media_type": measured.media_type,
            "rows": measured.rows,
            "columns": [] if is_uninspected_export(self.permitted) else list(measured.columns),
        }


def _redact_withheld_column_names(columns: Sequence[str]) -> list[str] | None:
    """Return the withheld column names to report to the node, blanking any name that may itself be a data value.

    Return `None` if there are more than `COLUMNS_MAX` names.
    """
    if len(columns) > COLUMNS_MAX:
        return None
    return ["" if looks_like_email(name) else name for name in columns]
