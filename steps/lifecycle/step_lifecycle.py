"""Drives a governed step from its decision to its records.

It verifies inputs, starts outputs, rechecks the step's code, and reports failures.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from comity.node.client import (
    CodedReason,
    InputRead,
    NodeError,
    NodeNotRunningError,
    OutputSpec,
    PermittedOutput,
    ReadRequest,
    ReadResponse,
    RefusalRequest,
    StepRequest,
    StepResponse,
)
from comity.node.client.column_schemas import SUPERSEDED, ColumnCopy
from comity.node.client.step_schemas import FailureRequest
from comity.node.client.stored_data_schemas import EvidenceKind
from comity.protocol.exchange.partitioning import Partitioning
from comity.protocol.exchange.sealing import SealedFileHeader
from comity.protocol.serialization.name_escaping import AssetName, AssetPartitionKey, escape_asset_name
from comity.steps.evidence.loaded_files import LoadedFileMonitor, require_code_unchanged
from comity.steps.evidence.measurement import CodeMeasurement
from comity.steps.lifecycle import versions
from comity.steps.lifecycle.column_copies import ColumnCopyDetector, reject_mixed_columns
from comity.steps.lifecycle.errors import (
    DENIAL_ERRORS,
    ReadRefused,
    StepError,
    StepRefused,
    WriteRefused,
    list_cause_codes,
    translate_node_error,
)
from comity.steps.lifecycle.exports import StepExports, report_table_columns
from comity.steps.lifecycle.input_evidence import InputFacts
from comity.steps.lifecycle.keys import Keyring
from comity.steps.lifecycle.permit_requests import PERMITTED_OUTCOMES, report_refusal, request_new_permit
from comity.steps.lifecycle.reading import decrypt_version, read_verified_version
from comity.steps.lifecycle.starts import (
    StartedOutput,
    get_output_slot,
    start_outputs,
    wait_for_renewed_permit,
)
from comity.steps.lifecycle.versions import NewVersion
from comity.steps.node_access.preview_selection import PREVIEW_PREFIX, detect_preview
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.interfaces import (
    UNBOUND,
    AssetPartition,
    MeasuredVersion,
    StoredVersion,
    describe_asset_partition,
)
from comity.steps.storage.samples_and_previews import get_output_folder
from comity.steps.tables.formats import UnwritableError, as_sentence

if TYPE_CHECKING:
    from comity.steps.enforcement.restriction import RestrictedTable
    from comity.steps.lifecycle.fetching import SharedInput
    from comity.steps.storage.store import Store

INPUTS_MAX: Final = 64
"""The maximum number of input versions to look up when a step fails. A step that reads more is usually reading
partitions of one asset.
"""


@dataclass(slots=True)
class StepLifecycle:
    """The state and operations of one governed step, from the node's decision onward.

    The package docstring describes the order in which the methods are called.

    Attributes:
        response: The node's latest response. `start` replaces it if the permit has expired.
        code: The code measurement that the step submitted, which is used to detect later changes to the code. It is
            `None` if the code isn't checked for changes.
        reads: The ID of the materialization record of each verified input, keyed by asset and partition.
        partner_reads: The assets in `reads` that partners wrote. Their names start with the partner's domain, whereas
            this organization's assets are named without a domain.
    """

    client: RetryingClient
    request: StepRequest
    response: StepResponse
    code: CodeMeasurement | None = None
    reads: dict[AssetPartitionKey, str] = field(default_factory=dict[AssetPartitionKey, str])
    partner_reads: set[str] = field(default_factory=set[str])
    partitionings: dict[str, Partitioning | None] = field(default_factory=dict[str, Partitioning | None])
    """The partitioning of each shared output, keyed by asset ID, if the orchestrator knows it."""
    exchange_copy_assets: set[str] = field(default_factory=set[str])
    """The full IDs of the outputs that go into a store from which only Comity gives copies to partners."""
    sealable_assets: set[str] = field(default_factory=set[str])
    """The full IDs of the outputs that go into a store that can seal them."""
    wait_max_s: float = 0.0
    """How long the step waits for the writer of a sealed input to provide its key."""
    precompared_outputs: set[str] = field(default_factory=set[str])
    """The outputs that the step already passed to `check_column_copies` before writing them."""
    has_appended: bool = False
    """Whether this step has appended rows to a store that keeps its older rows. A retry would append them again."""
    recorded_outputs: set[AssetPartitionKey] = field(default_factory=set[AssetPartitionKey])
    """The full asset ID and partition of each output that has been recorded."""
    project: Path | None = None
    """The directory in whose project the step looks for policy files. Defaults to the root of `code`."""
    input_facts: InputFacts = field(default_factory=InputFacts)
    """What the runner knows about its inputs, from which `start` builds the evidence for the node."""
    view_outputs: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """The sources of each output that the orchestrator declares as a view, keyed by the output's full ID."""
    stop_output: Callable[[CodedReason], object] | None = None
    """Keeps the output in a cause's parameters, and its descendants, from being written, if the runner can do that."""
    _exports: StepExports | None = field(default=None, repr=False)
    _copy_detector: ColumnCopyDetector | None = field(default=None, repr=False)
    _intermediate_key: tuple[str, tuple[SealedFileHeader, bytes]] | None = field(default=None, repr=False)
    _keyring: Keyring | None = None
    _rejected_second_decision: StepResponse | None = field(default=None, init=False)
    _shared_inputs: dict[str, SharedInput] = field(default_factory=dict[str, "SharedInput"], repr=False)
    _warned_unshared: set[str] = field(default_factory=set[str])
    _requested_keys: set[tuple[str, str]] = field(default_factory=set[tuple[str, str]])
    """An `(intent, asset)` pair for each input whose key has been requested."""
    _started_outputs: dict[AssetPartitionKey, StartedOutput] = field(
        default_factory=dict[AssetPartitionKey, StartedOutput]
    )
    _started_at: float | None = None
    """When the work started, according to the monotonic clock."""
    _loaded_files: LoadedFileMonitor | None = None
    _output_index: tuple[StepResponse | None, dict[AssetPartitionKey, PermittedOutput]] = (None, {})
    """A response, paired with an index of its outputs by asset and partition."""
    _request_index: tuple[StepRequest | None, dict[str, list[OutputSpec]]] = (None, {})
    """A request, paired with an index of its outputs by escaped asset name."""

    # The decision

    @property
    def name(self) -> str:
        return self.request.step

    @property
    def has_permit(self) -> bool:
        """Whether the step has a permit for its outputs. Without one, only its reads are governed."""
        return self.response.outcome in PERMITTED_OUTCOMES

    def get_requested_outputs(self, asset: str) -> Sequence[OutputSpec]:
        """Return the outputs that the step requested for an asset, one for each partition."""
        request, outputs = self._request_index
        if request is not self.request:
            # A dbt step can have thousands of assets, so don't search all of them for each lookup.
            outputs = dict[str, list[OutputSpec]]()
            for spec in self.request.outputs:
                outputs.setdefault(escape_asset_name(spec.asset), []).append(spec)
            self._request_index = self.request, outputs
        return outputs.get(escape_asset_name(asset), ())

    def find_output(self, asset: str, partition: str) -> PermittedOutput | None:
        """Find an output in the node's latest response, or return `None` if the response doesn't list it.

        The asset name can be given with or without its member prefix.
        """
        response, outputs = self._output_index
        if response is not self.response:
            # A step can have many partitions, so index the outputs only once for each response.
            outputs = {get_output_slot(output).strip_member(): output for output in self.response.outputs}
            outputs |= {get_output_slot(output): output for output in self.response.outputs}
            self._output_index = self.response, outputs
        output = outputs.get(AssetPartitionKey(escape_asset_name(asset), partition))
        return self.exports.apply_local_settings(output) if output is not None else None

    @property
    def exports(self) -> StepExports:
        if self._exports is None:
            self._exports = StepExports(
                self.client, self.request, self.project or (self.code.root if self.code else None)
            )
        return self._exports

    def require_permitted_output(self, asset: str, partition: str) -> PermittedOutput:
        """Return what the permit allows for an output.

        Raises:
            `StepRefused`: if the permit omits, refuses, or defers the output.
        """
        output = self.find_output(asset, partition)
        if output is None:
            raise StepRefused(
                f"The permit for step {self.name} does not include {describe_asset_partition(asset, partition)}.",
                [CodedReason("output_not_listed", {"asset": asset, "partition": partition})],
                self.response,
            )
        if output.mode not in PERMITTED_OUTCOMES:
            raise StepRefused(
                f"The permit for step {self.name} excludes {describe_asset_partition(output.asset, partition)}.",
                [*self.response.causes, CodedReason("output_excluded", {"asset": output.asset})],
                self.response,
            )
        return output

    def require_all_outputs_permitted(self) -> list[PermittedOutput]:
        """Return what the permit allows for every output, for a step that can't skip any of its outputs.

        The list is empty if no policy covers the outputs.

        Raises:
            `StepRefused`: if the permit omits or excludes an output. It is also raised if a step in a preview has
                outputs but no permit, because the step would overwrite production data.
        """
        if self.has_permit:
            return [
                self.require_permitted_output(output.asset, output.partition)
                for output in self.request.outputs
            ]
        credential = self.request.credential
        preview = credential if credential.startswith(PREVIEW_PREFIX) else detect_preview(os.environ)
        if preview and self.request.outputs:
            text = (
                f"No policy covers these outputs, so running the step in {preview} would overwrite"
                " production data."
            )
            raise StepRefused(
                text, [CodedReason("preview_not_apart", {"realm": preview}, message=text)], self.response
            )
        return []

    # Inputs

    def should_verify_input(self, asset: str) -> bool:
        """Check whether an input's content must be verified against its record before it is used.

        Verification is required if the node's response lists the input as governed. The response uses full asset IDs,
        which start with a member's domain, but a step names this organization's assets without the domain. If a listed
        ID matches none of the step's inputs, it is therefore compared again without its domain.
        """
        asset = escape_asset_name(asset)
        governed = self.response.governed_inputs
        if governed is None or asset in governed:
            return True
        declared = self._get_declared_inputs()
        return asset in {AssetName.from_id(name).path for name in governed if name not in declared}

    def _get_declared_inputs(self) -> set[str]:
        return set(map(escape_asset_name, {input_spec.asset for input_spec in self.request.inputs}))

    def read_input[C](self, asset: InputAsset[C], partition: str) -> StoredVersion[C]:
        """Read an input partition, verify that it is the version that the step's decision covers, and return it.

        The node verifies the version's digest. A sealed version is decrypted if the step has a permit, or if it only
        runs data quality checks. In any other step, a sealed version raises `ReadRefused`. Errors from
        `reading.read_verified_version` and `reading.decrypt_version` propagate.
        """
        version = read_verified_version(
            lambda: self.client,
            asset,
            partition,
            self.response,
            to_check=self._is_check_only,
            is_waived=self.input_facts.is_waived,
        )
        if version.sealed is not None and self._is_check_only:
            header, _ = version.sealed
            keys = self.keyring.fetch([asset.name], to_check=version.actuation)
            if header not in keys:
                # The file may contain the same plaintext as the recorded version, encrypted with a different key.
                self.keyring.fetch([asset.name], to_check=version.actuation, same_bytes_in=partition)
            version = decrypt_version(version, self.keyring.keys.get)
        version = decrypt_version(version, self.get_decryption_key if self.has_permit else None)
        self.reads[AssetPartitionKey(asset.name, partition)] = version.actuation
        if asset.partners:
            self.partner_reads.add(asset.name)
        return version

    def open_shared_input(self, name: str, partitions: Sequence[str], bytes_max: int) -> InputAsset[Any]:
        """Start fetching a partner's shared asset from the partner's node, and return the asset as a readable input.

        The first bytes have already arrived when this method returns.

        The partner may have replaced the version that the step's permit lists. In that case, this method requests a new
        permit, unless the step has already read an input or started its work.

        Raises:
            `StepError`, `FileError`, `UnwritableError`: under the same conditions as `SharedInput.read_current`.
        """
        from comity.node.client.share_schemas import VERSION_REPLACED
        from comity.steps.lifecycle.fetching import SharedInput

        for is_last_try in (False, True):
            shared = self._shared_inputs.setdefault(
                name, SharedInput(self, escape_asset_name(name), bytes_max)
            )
            try:
                shared.prefetch(min(partitions, default=""))
                break
            except ReadRefused as exc:
                has_begun_work = bool(self.reads) or self.has_started
                if is_last_try or has_begun_work or VERSION_REPLACED not in exc.codes:
                    raise
            self.client.warn(
                f"The permitted version of {name} has been replaced by newer versions. Requesting a new"
                " permit."
            )
            self.response = request_new_permit(self.client, self.request, self.wait_max_s)
            self._shared_inputs = {}
        return self._shared_inputs[name]

    def fetch_recorded_media_type(self, asset: str, partition: str) -> str:
        """Ask the node for the media type of an input's expected version, which determines how to hash the data.

        The media type is empty if no digest will be compared, because the record has no digest or there is no valid
        record.

        Raises:
            `StepError`: if the request to the node fails.
        """
        return self.compare_with_record(asset, partition, UNBOUND).media_type

    def compare_with_record(self, asset: str, partition: str, content: MeasuredVersion) -> ReadResponse:
        """Ask the node whether `content` is the expected version of an input, without counting that as a read."""
        request = ReadRequest(
            self.response.intent, asset, content.digest, content.size, partition, realm=self.response.apart
        )
        try:
            return self.client.verify_input(replace(request, to_check=self._is_check_only))
        except NodeError as exc:
            raise translate_node_error(
                ReadRefused, f"Cannot verify {describe_asset_partition(asset, partition)}", exc
            ) from exc

    @property
    def _is_check_only(self) -> bool:
        """Whether the step only runs checks.

        A step that only runs checks reads without a permit, and can also read versions that have failed a check.
        """
        return bool(self.request.checks) and not self.request.outputs and not self.has_permit

    # Keys

    @property
    def keyring(self) -> Keyring:
        self._keyring = self._keyring or Keyring(self.client, self.wait_max_s, self.renew_permit)
        return self._keyring

    def renew_permit(self) -> StepResponse:
        """Wait for the node's new decision after the step's permit has expired, and store it in `response`.

        Errors from `starts.wait_for_renewed_permit` propagate.
        """
        self.response = wait_for_renewed_permit(self.client, self.request, self.response)
        return self.response

    @property
    def has_sealed_data(self) -> bool:
        """Whether the step writes sealed data or has received decryption keys."""
        return bool(self.response.sealed or self.keyring.keys)

    def should_seal(self, asset: str) -> bool:
        """Check whether one of the step's outputs must be sealed when it is written."""
        return escape_asset_name(asset) in (AssetName.from_id(name).path for name in self.response.sealed)

    def get_decryption_key(self, header: SealedFileHeader) -> bytes | None:
        """Return the key for the sealed input file with the given header, fetching the key if necessary.

        Return `None` if the writer provides no key for that header. Errors from `Keyring.fetch` propagate.
        """
        if header not in self.keyring.keys:
            self._fetch_keys(header.asset)
        if header not in self.keyring.keys:
            self.keyring.fetch([header.asset], decision=self.response, same_bytes_in=header.partition)
        return self.keyring.keys.get(header)

    def get_intermediate_key(self) -> tuple[SealedFileHeader, bytes]:
        """Return the header and key for sealing intermediate values that pass between this step's processes."""
        if self._intermediate_key is None or self._intermediate_key[0] != self.response.intent:
            (header_and_key,) = self.keyring.fetch(decision=self.response, for_intermediates=True).items()
            self._intermediate_key = self.response.intent, header_and_key
        return self._intermediate_key[1]

    def _fetch_keys(self, *extra_assets: str) -> None:
        """Fetch the decryption keys for the step's sealed inputs, and for `extra_assets`, in one request.

        The node may have added a filter list to the inputs that the step declared. The step needs no key for such a
        list, so only the declared inputs are included.
        """
        sealed = self.response.sealed_inputs
        declared = self._get_declared_inputs() if sealed else set[str]()
        declared_sealed = (
            name for name in sealed if name in declared or AssetName.from_id(name).path in declared
        )
        unrequested = {
            (self.response.intent, name) for name in (*declared_sealed, *extra_assets)
        } - self._requested_keys
        if unrequested:
            self.keyring.fetch(sorted(name for _, name in unrequested), decision=self.response)
            self._requested_keys |= unrequested

    # Starting the work

    @property
    def has_started(self) -> bool:
        return self._started_at is not None

    def start(
        self,
        outputs: Sequence[PermittedOutput],
        *,
        input_kinds: Mapping[str, EvidenceKind],
        has_read: bool,
        is_continuation: bool = False,
    ) -> None:
        """Have the node record that work on `outputs` is starting. The start records are on disk when this returns.

        Args:
            input_kinds: Whether the step hashes each governed input, usually from `classify_inputs`.
            has_read: Whether verified inputs have already been read under the current response.
            is_continuation: Whether an earlier part of the step may already have started these outputs, as in a graph
                of ops.

        Raises:
            `StepRefused`: if the code has changed since the intent was submitted, the node denies a key or the start,
                or the permit has expired and the new decision doesn't allow the same work.
            `ReadRefused`: if an input isn't hashed, and its data may have been written after its record.
            `StepDeferred`: if the writer of a sealed input doesn't respond.
            `NodeUnavailable`: if the node doesn't respond.
        """
        if self.code is not None:
            try:
                self.require_code_unchanged()
            except UnwritableError as exc:
                text = (
                    f"Step {self.name} was not started: {as_sentence(exc)} Start a new run to use the"
                    " updated code."
                )
                raise StepRefused(text, [exc.cause], self.response) from exc
        self._compare_stored_lists()
        governed = filter(self.should_verify_input, sorted({entry.asset for entry in self.request.inputs}))
        evidence = self.input_facts.build_evidence(governed, input_kinds)
        # Fetch the keys now, because they are provided only under a valid permit, and a long step outlasts its permit.
        self._fetch_keys()
        self.response, self._started_outputs = start_outputs(
            self.client,
            self.request,
            self.response,
            outputs,
            has_read=has_read,
            is_continuation=is_continuation,
            exchange_copy_assets=self.exchange_copy_assets,
            sealing=(self.sealable_assets, self.keyring),
            evidence=evidence,
            facts=self.input_facts,
            can_stop_outputs=self.stop_output is not None,
        )
        self._stop_refused_outputs(self._started_outputs)
        self._started_at = time.monotonic()
        self._loaded_files = LoadedFileMonitor() if self.code is not None else None

    def _stop_refused_outputs(self, started: Mapping[AssetPartitionKey, StartedOutput]) -> None:
        if self.stop_output is not None:
            for output in started.values():
                for cause in output.start.refused_outputs.values():
                    self.stop_output(cause)

    def classify_inputs(self, *, unread: EvidenceKind) -> dict[str, EvidenceKind]:
        """Map the inputs that `read_input` has verified to `hashed`, and all other inputs to `unread`."""
        verified = {asset for asset, _ in self.reads}
        return {spec.asset: "hashed" if spec.asset in verified else unread for spec in self.request.inputs}

    @property
    def own_filter_lists(self) -> list[str]:
        """The IDs of this organization's filter lists that the step relies on."""
        lists = self.response.filter_lists
        members = {AssetName.from_id(output.asset).member for output in self.response.outputs if lists}
        return [asset for asset in lists if AssetName.from_id(asset).member in members]

    def _compare_stored_lists(self) -> None:
        facts = self.input_facts
        for asset in self.own_filter_lists:
            if (name := AssetName.from_id(asset).path) not in facts.lists and facts.stores != ():
                from comity.steps.lifecycle.stored_lists import RecordedList, iter_store_copies

                recorded = RecordedList(self.client, self.response, asset)
                facts.lists[name] = recorded.compare(partial(iter_store_copies, asset, facts.stores))

    def get_started_output(self, output: PermittedOutput) -> StartedOutput:
        """Return the started state of an output, or raise `StepRefused` if its start was never recorded."""
        started = self._started_outputs.get(get_output_slot(output))
        if started is None:
            text = f"The step never started materializing {describe_asset_partition(output.asset, output.partition)}."
            cause = CodedReason("output_not_listed", {"asset": output.asset, "partition": output.partition})
            raise StepRefused(text, [cause], self.response)
        return replace(
            started,
            permitted=self.exports.apply_local_settings(started.permitted),
            partitioning=self.partitionings.get(output.asset),
            view_sources=self.view_outputs.get(output.asset),
        )

    def _select_code_to_check(self, code: CodeMeasurement) -> CodeMeasurement:
        """Return the part of the measured code that must not change while the step runs.

        If the permit depends on who wrote or reviewed the code, none of the measured files may change. Otherwise, files
        that were added only for code review are excluded. The step may then write to a YAML or SQL file that its code
        mentions.
        """
        return code if self.response.holds_sources else replace(code, source_checks=())

    def require_code_unchanged(self) -> None:
        """Raise `UnwritableError` if the code that will run, or has already run, differs from the permitted code."""
        if self.code is not None:
            require_code_unchanged(self._select_code_to_check(self.code), self._loaded_files)

    # Copies of classified columns

    def get_copy_detector(self) -> ColumnCopyDetector:
        if self._copy_detector is None:
            are_recorded = all(
                map(self.should_verify_input, {input_spec.asset for input_spec in self.request.inputs})
            )
            self._copy_detector = ColumnCopyDetector(
                self.client, self.response, are_inputs_recorded=are_recorded
            )
        return self._copy_detector

    def track_loaded_input(self, asset: str, value: object, part: object = None) -> None:
        """Remember an input's classified values before the step's code receives it, so that copies can be detected.

        Each distinct `part` of the input is tracked only once.
        """
        if self.has_permit:
            self.get_copy_detector().track_input(asset, value, part)

    def check_column_copies(self, asset: str, value: object, describe: Callable[[object], object]) -> object:
        """Scan an output for copies of classified input columns, and request a new decision if any are found.

        The new decision replaces the `response` attribute. An export's columns are reported to the node before the
        scan, so that `comity policy review` has them even if the step is stopped.

        Returns:
            The output's value, or an equal replacement if the value can be read only once.

        Raises:
            `StepError`: if the new decision yields no permit, a broader permit, or a permit for different work.
            `UnwritableError`: if the output can't be read, or if a column name or an unnamed index contains classified
                values. Also if a column mixes withheld or masked values with other values.
        """
        detector = self._copy_detector
        specs = self.get_requested_outputs(asset)
        spec = next((spec for spec in specs if self.find_output(asset, spec.partition)), None)
        if spec is None:
            return value
        output = self.require_permitted_output(asset, spec.partition)
        if output.export is not None and not output.export.is_unseen:
            value = report_table_columns(output, value, describe, self.exports.report_columns)
        if detector is None or not detector.has_classified_inputs:
            return value
        if not detector.needs_comparison(output.asset):
            return value
        from comity.steps.tables.column_values import tee_table

        table, value = tee_table(value)
        if copies := detector.find_new_copies(output, spec, describe(table)):
            self._request_second_decision([*detector.copies, *copies])
            detector.refresh(self.response)
        reject_mixed_columns(self.require_permitted_output(asset, spec.partition), detector.copies)
        return value

    def cite_input_versions(self, generations: Mapping[tuple[str, str], int]) -> None:
        """Get a permit under which the remaining outputs cite these versions, keyed by input and partition.

        Raises:
            `StepError`: unless the new permit has the same terms as the one that is already being enforced.
        """
        inputs = [
            replace(spec, generation=generations.get((spec.asset, spec.partition), spec.generation))
            for spec in self.request.inputs
        ]
        self.request = replace(self.request, inputs=inputs)
        self._request_second_decision(
            self._copy_detector.copies if self._copy_detector else [], is_enforced=True
        )

    def _request_second_decision(self, copies: list[ColumnCopy], *, is_enforced: bool = False) -> None:
        """Request a second vote after an output turned out to copy protected input columns.

        The new intent lists the copied columns. Outputs that don't have a materialization record yet are then restarted
        under the new permit.

        Raises:
            `StepError`: if no new permit is granted. Also if the new permit allows an additional column, drops an
                obligation, or has different outputs, a different directory, or a different execution mode.
        """
        from comity.steps.lifecycle.second_intent import build_second_intent_request, request_second_permit

        unrecorded = self.list_unrecorded_outputs()
        request = build_second_intent_request(
            self.request, self.response, unrecorded, self.recorded_outputs, copies
        )
        self.report_failure([SUPERSEDED])
        try:
            response = request_second_permit(
                self.client, request, self.response, unrecorded, self.wait_max_s, is_enforced=is_enforced
            )
            self.continue_under(request, response, response.outputs)
        except StepError as error:
            self._rejected_second_decision = error.answer
            raise

    def list_unrecorded_outputs(self) -> dict[AssetPartitionKey, PermittedOutput]:
        """Return the terms of each output that has been started, but not recorded."""
        started = self._started_outputs
        return {slot: started[slot].permitted for slot in started if slot not in self.recorded_outputs}

    def continue_under(
        self, request: StepRequest, response: StepResponse, outputs: Sequence[PermittedOutput]
    ) -> None:
        """Start `outputs` again under a follow-up decision, and give up the step's other unrecorded outputs."""
        unrecorded = self.list_unrecorded_outputs()
        response, started = start_outputs(
            self.client,
            request,
            response,
            outputs,
            has_read=True,
            exchange_copy_assets=self.exchange_copy_assets,
            sealing=(self.sealable_assets, self.keyring),
            # The node checked the inputs at the first start, and the step has since read them.
            evidence=(),
            can_stop_outputs=self.stop_output is not None,
        )
        self._stop_refused_outputs(started)
        others = (output for output in self.response.outputs if get_output_slot(output) not in unrecorded)
        self.response = replace(response, outputs=[*others, *response.outputs])
        recorded = {slot: each for slot, each in self._started_outputs.items() if slot not in unrecorded}
        self._started_outputs = recorded | started

    # New versions

    def require_writable_store(self, store: Store, slots: Sequence[AssetPartition]) -> None:
        """Check, before the work starts, that the permitted outputs can be written to `store`.

        Raises:
            `UnwritableError`: if this version of Comity can't meet one of the permit's obligations.
            `ConfigError`, `FileError`: if the store has no location for an output, or for its copies for partners.
        """
        permitted = (
            [self.require_permitted_output(slot.name, slot.partition) for slot in slots]
            if self.has_permit
            else []
        )
        store.require_writable(get_output_folder(self.response), slots, permitted)
        self.exchange_copy_assets.update(output.asset for output in permitted if store.makes_copies)
        self.sealable_assets.update(output.asset for output in permitted if store.seals)

    def record_existing_data(self, contents: Mapping[AssetPartition, MeasuredVersion]) -> list[NewVersion]:
        """Have the node record existing data that no step produced, and return the new versions.

        The caller must already have checked the data against the permit. Errors from `record_in_place` propagate.
        """
        new_versions = [
            NewVersion(
                slot,
                self.get_started_output(self.require_permitted_output(slot.name, slot.partition)),
                measured=content,
            )
            for slot, content in contents.items()
        ]
        self.record_in_place(new_versions, None)
        return new_versions

    def record_in_place(self, new_versions: Sequence[NewVersion], restricted: RestrictedTable | None) -> None:
        """Have the node record new versions of one asset, whose data is already hashed and in its store.

        If the permit depends on who wrote or reviewed the code, the step's source files are first checked for changes.
        The data remains in the store even if this method fails.

        Args:
            restricted: What Comity removed from the data.

        Raises:
            `StepError`: if a source file changed during the work, in which case nothing is recorded. Also if the node
                doesn't record one of the versions, in which case the versions before it may have been recorded.
        """
        changed = (
            self._select_code_to_check(self.code).find_changed_source_file()
            if self.code is not None
            else None
        )
        if changed:
            cause = CodedReason("context_drifted", message=f"{changed} changed while the step was running")
            text = (
                f"The output of step {self.name} was stored but not recorded, because {cause.message}. Run"
                " the step again."
            )
            raise WriteRefused(text, [cause], self.response)
        # Report the withheld rows only once, instead of once for each partition.
        new_versions[0].restricted = restricted
        try:
            versions.record_stored_versions(new_versions, self.compute_elapsed_ms())
        except NodeError as exc:
            name = new_versions[0].slot.name
            what = (
                f"{name} was stored but not recorded, so governed steps will reject it until it is written"
                " again"
            )
            if not isinstance(exc, (*DENIAL_ERRORS, NodeNotRunningError)):
                what = f"{name} was stored, but may not have been recorded. Write it again, or run `comity inspect`"
            raise translate_node_error(WriteRefused, what, exc, self.response) from exc
        for version in new_versions:
            version.restricted = restricted
            self.on_version_recorded(version)

    # Hooks for an orchestrator that has its own checks

    def require_committable(self, slot: AssetPartition) -> None:
        """Allow a subclass to reject a version just before it is recorded. The default implementation does nothing.

        An override raises `UnwritableError` to have the version discarded.
        """

    def on_version_recorded(self, version: NewVersion) -> None:
        """Mark a version as recorded and committed, and warn once per asset if partners can't fetch it."""
        self.recorded_outputs.add(AssetPartitionKey(version.permitted.asset, version.slot.partition))
        if version.not_shared and version.slot.name not in self._warned_unshared:
            from comity.steps.storage.exchange.partner_copies import CopyOutcome, report_refused_copies

            self._warned_unshared.add(version.slot.name)
            request = RefusalRequest(self.request.run, self.name, [version.slot.name], "")
            self.client.warn(
                report_refused_copies(self.client, request, [CopyOutcome(refusal_causes=version.not_shared)])[
                    0
                ]
            )

    # Failures

    @contextlib.contextmanager
    def report_errors(self) -> Generator[None]:
        """Report any error in the block as this step's failure, with its causes if Comity raised it."""
        try:
            yield
        except BaseException as error:
            self.report_failure(list_cause_codes(error))
            raise

    def report_failure(
        self,
        codes: Sequence[str] = (),
        by_asset: Mapping[str, list[str]] | None = None,
        overwritten: Iterable[str] = (),
    ) -> None:
        """Report that the step won't record its remaining outputs. Only a step that continues waits for the node."""
        response = self._rejected_second_decision or self.response
        if response.permit:
            # The step's own error matters more than a failure to report it.
            with contextlib.suppress(NodeError):
                failure = FailureRequest(
                    response.intent, self.request.run, list(codes), dict(by_asset or {}), sorted(overwritten)
                )
                (self.client if SUPERSEDED in codes else RetryingClient(self.client, 0.0)).report_failure(
                    failure
                )

    def report_stop(self, message: str, codes: list[str]) -> None:
        """Report to the node why this process stopped a permitted step, so that `comity why` can show it."""
        assets = sorted({output.asset for output in self.request.outputs})
        refusal = RefusalRequest(self.request.run, self.request.step, assets, message, codes)
        report_refusal(RetryingClient(self.client, 0.0), refusal)

    def annotate_error(
        self,
        error: BaseException,
        step: str,
        get_withheld: Callable[[str, str, str], list[str]] | None = None,
    ) -> None:
        """Add a note to an exception from the step's own code for each input from which data was withheld.

        Step code often fails because a column is missing, and the exception doesn't explain why. `comity why` shows the
        same note. The node receives the exception's type but not its message, which may contain data.

        Args:
            step: The name of the part of the step that failed.
            get_withheld: Returns the columns that are known to be withheld, given an asset, a partition, and a
                materialization record ID.
        """
        reads = [
            InputRead(
                actuation, get_withheld(asset, partition, actuation) if get_withheld is not None else []
            )
            for (asset, partition), actuation in list(self.reads.items())[:INPUTS_MAX]
        ]
        request = RefusalRequest(
            run=self.request.run,
            step=step,
            assets=sorted({output.asset for output in self.request.outputs}),
            message=f"Step {step} failed with {type(error).__name__} after reading restricted data",
            codes=[CodedReason("input_restricted").code],
            inputs=reads,
        )
        if not reads:
            return
        for message in report_refusal(RetryingClient(self.client, 0.0), request):
            error.add_note(f"Comity: Input {message}")

    def compute_elapsed_ms(self) -> int:
        return int((time.monotonic() - self._started_at) * 1_000) if self._started_at is not None else 0
