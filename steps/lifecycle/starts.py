"""Records the start of outputs, fetches pseudonym keys and lists, renews lapsed permits, and fills versions' records.

`StartedOutput` is an output under way.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from comity.node.client import (
    ADDITIONAL_PARTITIONS_MAX,
    CodedReason,
    DiscardRequest,
    MaterializationRequest,
    NodeClient,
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
from comity.protocol.decision_inputs.extracts import ORCHESTRATOR, get_extract_source
from comity.protocol.decision_inputs.masked_columns import KEYS_DIFFER
from comity.protocol.decision_inputs.value_obligations import COARSER, LIST_FILTERS, OWN, PSEUDONYM
from comity.protocol.exchange.partitioning import Partitioning
from comity.protocol.limits import COLUMNS_MAX
from comity.protocol.serialization.name_escaping import AssetPartitionKey
from comity.steps.enforcement.export_checks import looks_like_email
from comity.steps.enforcement.obligations import RestrictedTable, is_uninspected_export
from comity.steps.lifecycle.errors import DENIAL_ERRORS, StepError, StepRefused, translate_node_error
from comity.steps.lifecycle.keys import Keyring
from comity.steps.lifecycle.permit_requests import PERMITTED_OUTCOMES, WAIT_SLICE_S
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.storage.interfaces import MeasuredVersion
from comity.steps.storage.samples_and_previews import get_output_folder

_EXPIRED_PERMIT_CODES: Final = ("permit_expired", "voted_twice")
"""Causes for which a permit no longer counts, while a new one may."""
_DECISION_CHANGED: Final = "not_permitted"
"""The decision has changed since the step asked, for example because a credential was revoked."""


def start_outputs(
    client: RetryingClient,
    request: StepRequest,
    response: StepResponse,
    outputs: Sequence[PermittedOutput],
    *,
    reads: bool,
    is_continuation: bool = False,
    exchange_copy_assets: Collection[str] = (),
    sealing: tuple[Collection[str], Keyring] | None = None,
) -> tuple[StepResponse, dict[AssetPartitionKey, StartedOutput]]:
    """Have the node record the start of outputs. Returns the newest answer, and the outputs by slot.

    If the permit has lapsed, the step asks again, but not twice in a row. The new permit must allow the outputs
    unchanged, in the same folder. Starts from before the lapse still count, unless the intent is new.

    Args:
        reads: inputs were read for `answer`. A new intent is then refused, because it may name newer versions.
        goes_on: an earlier part of the step may have begun these outputs.
        copied_from: the assets in stores from which only Comity gives copies to partners.
        sealing: the assets whose stores can seal, and the keyring that unwraps their keys.

    Raises:
        StepError: the work may not begin, or the node gives no answer.
    """
    started_outputs: dict[AssetPartitionKey, StartedOutput] = {}
    values: PermitValues | None = None
    intent_of_values = ""
    ordered = _group_by_asset(outputs)
    position, is_just_renewed = 0, False
    while position < len(ordered):
        first = ordered[position]
        upcoming = ordered[position : position + ADDITIONAL_PARTITIONS_MAX + 1]
        batch = [output for output in upcoming if output.asset == first.asset]
        other_partitions = [output.partition for output in batch[1:]]
        start = StartRequest(
            response.intent,
            first.asset,
            first.partition,
            request.run,
            request.resumes,
            is_continuation,
            other_partitions,
        )
        keyring = _get_sealing_keyring(first.asset, response, sealing)
        recipient = keyring.build_recipient() if keyring else None
        start = replace(start, copies=first.asset in exchange_copy_assets, recipient=recipient)
        try:
            if intent_of_values != response.intent:
                values = _fetch_keys_and_lists(client, request, response, outputs)
                intent_of_values = response.intent
            start_response = client.start_output(start)
        except NodeError as exc:
            has_expired = isinstance(exc, NotPermittedError) and exc.code in _EXPIRED_PERMIT_CODES
            if is_just_renewed or not has_expired:
                raise _build_start_error(client, response, first.asset, exc) from exc
            previous, response = response, _resubmit_intent(client, request, response)
            is_just_renewed = True
            if not _permits_same_work(previous, response, outputs, reads=reads):
                text = (
                    f"The permit for step {request.step} expired, and the new decision is different. Run the"
                    " step again."
                )
                raise StepRefused(text, [CodedReason(exc.code)], response, node_error=exc) from exc
            if response.intent != previous.intent:
                position = 0
            continue
        for output, started in zip(batch, (start_response, *start_response.also), strict=False):
            sealed = keyring.unwrap(started.key) if keyring and started.key else {}
            permitted = replace(output, values=values)
            started_outputs[get_output_slot(output)] = StartedOutput(
                client, response, permitted, started, sealing_keys=sealed
            )
            position += 1
        is_just_renewed = False
    if values is not None:
        response = replace(response, outputs=[replace(output, values=values) for output in response.outputs])
    return response, started_outputs


def get_output_slot(output: PermittedOutput) -> AssetPartitionKey:
    return AssetPartitionKey(output.asset, output.partition)


def _group_by_asset(outputs: Sequence[PermittedOutput]) -> list[PermittedOutput]:
    """Put the partitions of each asset side by side, so that one request can start them together."""
    assets = dict.fromkeys(output.asset for output in outputs)
    ranks = {asset: rank for rank, asset in enumerate(assets)}
    return sorted(outputs, key=lambda output: ranks[output.asset])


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
    """The error for a failed start. A changed decision is fetched first, so that the error names its causes."""
    if error.code == _DECISION_CHANGED:
        with contextlib.suppress(NodeError):
            response = client.get_step(response.intent, 0.0)
    return translate_node_error(StepRefused, f"Cannot start materializing {asset}", error, response)


def _fetch_keys_and_lists(
    client: RetryingClient, request: StepRequest, response: StepResponse, outputs: Sequence[PermittedOutput]
) -> PermitValues | None:
    """The pseudonym keys and lists that the outputs need; None if they need none.

    A step with several inputs asks in any case, because the node then also compares the keys of the inputs.

    Raises:
        NodeError: the node lacks one, the inputs have pseudonyms that should join and do not, or it gives no answer.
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
    from comity.node.data_subjects.subject_client import fetch_permit_values

    try:
        values = fetch_permit_values(client, response.intent)
    except DENIAL_ERRORS as exc:
        # The keys and lists may be those of other outputs. An earlier release answers only if there are some.
        if is_needed or exc.code == KEYS_DIFFER:
            raise
        return None
    for warning in values.warnings:
        client.warn(warning)
    return values if is_needed else None


def _resubmit_intent(client: RetryingClient, request: StepRequest, previous: StepResponse) -> StepResponse:
    try:
        return client.submit_step(request)
    except NodeError as exc:
        raise translate_node_error(
            StepRefused, f"Cannot request a new permit for step {request.step}", exc, previous
        ) from exc


def wait_for_renewed_permit(
    client: RetryingClient, request: StepRequest, previous: StepResponse
) -> StepResponse:
    """The new decision on an intent whose permit has lapsed before its keys were given. The node is asking for it.

    Raises:
        StepError: it does not permit all outputs unchanged and in the same folder, or the request to the node fails.
    """
    try:
        response = client.get_step(previous.intent, WAIT_SLICE_S)
    except NodeError as exc:
        raise translate_node_error(
            StepRefused, f"Cannot request a new permit for step {request.step}", exc, previous
        ) from exc
    if not _permits_same_work(previous, response, previous.outputs, reads=True):
        text = f"The permit for step {request.step} expired, and the new decision is different. Run the step again."
        raise StepRefused(text, [CodedReason("permit_expired")], response)
    values = next((output.values for output in previous.outputs), None)
    return replace(response, outputs=[replace(output, values=values) for output in response.outputs])


def _permits_same_work(
    old: StepResponse, new: StepResponse, outputs: Sequence[PermittedOutput], *, reads: bool
) -> bool:
    """Whether a new decision permits `outputs` unchanged, in the same place. `reads`: inputs were read under `old`."""
    if reads and new.intent != old.intent:
        # The new intent may name newer versions than were read, and the record would then state a false lineage.
        return False
    new_outputs = new.outputs if new.outcome in PERMITTED_OUTCOMES else []
    permitted = {(output.asset, output.partition): output for output in new_outputs}
    if get_output_folder(new) != get_output_folder(old):
        return False
    return all(permitted.get((output.asset, output.partition)) == output for output in outputs)


@dataclass(frozen=True, slots=True)
class StartedOutput:
    """An output whose work has begun, under the decision of `answer`. The node records what became of it."""

    client: NodeClient
    response: StepResponse
    permitted: PermittedOutput
    start: StartResponse
    keys: Sequence[str] | None = None
    """The `pseudonym_keys` of its record, if they are not the keys of its obligations."""
    sealing_keys: KeysByHeader = field(default_factory=KeysByHeader, repr=False)
    """The heading and the key under which it is written; empty if it is not sealed."""
    partitioning: Partitioning | None = None

    @property
    def is_shared(self) -> bool:
        """Whether the node wants the output's file for partners."""
        return self.permitted.asset in self.response.shared

    def upload_subject_index(self, measured: MeasuredVersion) -> MeasuredVersion:
        """Have the node keep a version's index of subjects, if any, for the record to name. Raises `NodeError`."""
        if measured.subjects is None or self.response.way == "dry_run":
            return measured
        from comity.node.data_subjects.subject_client import upload_subject_index

        index = upload_subject_index(
            self.client, self.start.start, self.permitted.partition, measured.subjects, salted=measured.salted
        )
        return replace(measured, subjects=None, index=index)

    def build_materialization_request(
        self, measured: MeasuredVersion, duration_ms: int, restricted: RestrictedTable | None = None
    ) -> MaterializationRequest:
        """The request to record a version that can be promoted, with the part that Comity took out of it."""
        fields = self._build_common_fields(measured)
        return MaterializationRequest(
            **fields,
            duration_ms=duration_ms,
            withheld=list(restricted.withheld if restricted is not None else ()),
            columns_withheld=_redact_withheld_column_names(restricted.columns_withheld)
            if restricted is not None
            else None,
            bound_by=measured.bound_by,
            dataset=measured.dataset,
            subjects=measured.index,
            seal=measured.seal,
            salted=measured.salted,
            shared_digest=measured.shared[0],
            shared_size=measured.shared[1],
            older_columns=list(measured.older_columns),
            pseudonym_keys=self.list_pseudonym_key_ids() if self.keys is None else list(self.keys),
        )

    def list_pseudonym_key_ids(self) -> list[str]:
        """The ids of the keys that its obligations use."""
        keys = self.permitted.values.keys if self.permitted.values is not None else {}
        used = {
            obligation.parameters.get("key", OWN)
            for obligation in self.permitted.obligations
            if obligation.code == PSEUDONYM
        }
        return sorted(compute_pseudonym_key_id(key).hex() for name, key in keys.items() if name in used)

    def record_discard(self, measured: MeasuredVersion, cause: CodedReason, *, passed: bool = False) -> str:
        """Have the node record that a version is discarded, and why. Returns the record's id, or raises `NodeError`."""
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
    """The withheld columns for the node. It learns no name that may be a value."""
    if len(columns) > COLUMNS_MAX:
        return None
    return ["" if looks_like_email(name) else name for name in columns]
