"""Defines a step's requests and answers in the local API: intent, permit, start, read, record, check, explain.

These are plain dataclasses. The client reads and writes them, and the server makes its OpenAPI document from them.
`answers` and the modules beside it have the answers for people who look.

Digests and record ids are lower-case hex with 64 characters. Times are whole seconds since 1970. Records are in
standard base64.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

from comity.node.client.column_forms import ColumnCopy
from comity.node.client.evidence_forms import ContextForm as ContextForm  # noqa: PLC0414
from comity.node.client.export_forms import ExportTerms
from comity.node.client.key_forms import Recipient
from comity.node.client.problems import Refused, id_in_form
from comity.node.client.term_forms import GovernanceForm as GovernanceForm  # noqa: PLC0414
from comity.node.client.term_forms import ParameterForm as ParameterForm  # noqa: PLC0414
from comity.node.client.term_forms import TermForm as TermForm  # noqa: PLC0414
from comity.node.client.value_forms import PermitValues
from comity.protocol.deciding.column_classes import names_among, names_without
from comity.protocol.deciding.execution_modes import Way
from comity.protocol.exchange.partitioning import Partitioning

ModeForm: TypeAlias = Literal["execute", "restrict", "defer", "refuse"]
StepOutcome: TypeAlias = Literal["execute", "restrict", "defer", "refuse", "held", "ungoverned"]
"""`ungoverned`: no policy covers the step. `held`: too few members are connected; the node asks again by itself."""

STARTED_TOGETHER_MAX: Final = 256
"""The number of further partitions in one start. They take the node some tenths of a second."""
SOURCE_FILES_MAX: Final = 20_000
"""The number of files in the sources of one step. Their paths and digests fill half of a request."""


@dataclass(frozen=True, slots=True)
class ColumnNoteForm:
    """The classes that a definition adds to a column, and the columns of inputs that the column is made from.

    The source `*` stands for all columns of the inputs.
    """

    name: str
    classes: list[str] = field(default_factory=list[str])
    sources: list[str] = field(default_factory=list[str])


@dataclass(frozen=True, slots=True)
class DatasetForm:
    """The place of a version by OpenLineage's naming rules, such as `postgres://db:5432` and `shop.public.orders`."""

    namespace: str
    name: str


@dataclass(frozen=True, slots=True)
class TableReadForm:
    """A table that a query reads, and the assets that its step declares."""

    dataset: DatasetForm
    inputs: list[str]
    outputs: list[str]


@dataclass(frozen=True, slots=True)
class TableReadAnswer:
    """The governed assets in the table, if the step declares none of them."""

    undeclared: list[str]


@dataclass(frozen=True, slots=True)
class FailureForm:
    """The work of a run under an intent has failed. `codes` are the causes, if the bridge has stopped the work."""

    intent: str
    run: str
    codes: list[str] = field(default_factory=list[str])


@dataclass(frozen=True, slots=True)
class FailureAnswer:
    """The number of starts that the node will report as failed. It is 0 if the node sends no events."""

    starts: int


@dataclass(frozen=True, slots=True)
class ClassedKeys:
    """The columns that have one class, by their keys in hex: those of the inputs, and those of the output."""

    column_class: str
    read: str
    made: str


@dataclass(frozen=True, slots=True)
class OutputForm:
    """One output that a step wants to make. `asset` is the id without the writer's domain, such as `released`.

    `columns` are the declared columns. If the definition declares none, this is None, and the columns of the policy
    count.
    """

    asset: str
    partition: str = ""
    columns: list[str] | None = None
    media_type: str = ""
    reversible: bool = False
    isolates: bool = False
    """Whether the store can keep the result apart, where no reader of the asset sees it."""
    samples: bool = True
    """Whether the output has rows, so that a sample can be kept. This only matters together with `isolates`."""
    external_effect: bool = False
    """Whether the work has an external effect that nothing can undo, even if its result is kept apart."""
    reads: list[str] | None = None
    """The assets that this output is made from: inputs of the step, and other outputs of it that are made first. None:
    all inputs."""
    column_notes: list[ColumnNoteForm] = field(default_factory=list[ColumnNoteForm])
    keeps_rows: bool = False
    """Whether rows of earlier versions may stay in the table. Its columns then keep their classes."""
    is_unseen: bool = False
    """Whether nobody will compare the output with `columns`. It then also has the classed columns of its inputs."""
    sign: str = ""
    """Why the asset seems to leave the organization, by more than its name. A closed policy then needs its entry."""
    has_reader: bool | None = None
    """Whether another asset in the step's code location reads the output. None if the step has no asset graph."""


@dataclass(frozen=True, slots=True)
class InputForm:
    """An input that a step will read. A partner's asset has its whole id: `clinic-north.example/released`.

    `sidecar` is the file beside the input's bytes, in base64. With it the node knows the lineage even if the writer
    is offline.
    """

    asset: str
    partition: str = ""
    sidecar: str = ""


@dataclass(frozen=True, slots=True)
class SourcesForm:
    """The code that makes each output, as reviews name it (docs/spec/reviews.md)."""

    lists: list[dict[str, str]] = field(default_factory=list[dict[str, str]])
    """Lists of files: the digest of each file's content, by its path."""
    assets: dict[str, list[int]] = field(default_factory=dict[str, list[int]])
    """For each asset, named as in its output, the positions of its lists."""

    def digests(self, assets: Iterable[str]) -> dict[str, bytes]:
        """The digests of the sources of some assets. Assets without lists are left out.

        Raises:
            Refused: `form_invalid`.
        """
        from comity.protocol.deciding.code_reviews import list_digest, source_digest

        wanted = {name: self.assets[name] for name in assets if self.assets.get(name)}
        used = {at for positions in wanted.values() for at in positions}
        if not all(0 <= at < len(self.lists) for at in used):
            raise Refused(
                "form_invalid", "An asset in `sources` refers to a file list that does not exist.", 422
            )
        if sum(len(self.lists[at]) for at in used) > SOURCE_FILES_MAX:
            raise Refused("form_invalid", f"`sources` can contain at most {SOURCE_FILES_MAX} files.", 422)
        listed = {
            at: list_digest({path: id_in_form(digest, "sources") for path, digest in self.lists[at].items()})
            for at in used
        }
        return {name: source_digest(listed[at] for at in positions) for name, positions in wanted.items()}

    def only(self, assets: Iterable[str]) -> SourcesForm:
        """The form for some of its assets."""
        wanted = {name: self.assets[name] for name in assets if name in self.assets}
        moved = {at: new for new, at in enumerate(sorted({at for old in wanted.values() for at in old}))}
        positions = {name: [moved[at] for at in old] for name, old in wanted.items()}
        return SourcesForm([self.lists[at] for at in moved], positions)


@dataclass(frozen=True, slots=True)
class PolicyTexts:
    """A policy as a step's project has it. The node compares it with the policies in force, and keeps no record."""

    path: str
    """The policy's file, relative to the project."""
    files: dict[str, str]
    """By path: the texts of that file and of the files that it names. Unreadable files are left out."""
    coalition: str = ""
    """`NAME` for `comity/NAME/policy.toml`; otherwise empty."""
    changed_at: int = 0
    """When one of the files was last changed."""


@dataclass(frozen=True, slots=True)
class StepForm:
    """The intent of a step, as the bridge submits it.

    The node adds slots, the records of inputs, credentials and its signature.
    """

    orchestrator: str
    run: str
    step: str
    job: str
    code: str
    """The digest of the code that will run."""
    outputs: list[OutputForm]
    inputs: list[InputForm] = field(default_factory=list[InputForm])
    checks: list[str] = field(default_factory=list[str])
    """The asset checks of the step, each as `asset:check`. A step that only has checks has no outputs."""
    location: str = ""
    revision: str = ""
    purpose: str = ""
    """The purpose. If it is empty, the node uses the purpose in its settings."""
    credential: str = ""
    """The id of the credential to act under, or a preview, such as `preview/pr-12`, whose credential the node takes. If
    it is empty, the node uses its `automation` credential."""
    ticket: str = ""
    """A launch ticket in base64, signed by the credential's own key. Automation needs none."""
    context: ContextForm | None = None
    wait_s: float = 0.0
    """How many seconds the answer may wait for a decision, at most 600."""
    continues: str = ""
    """The run that this run replaces. The intents remain those of the other run."""
    resumes: list[str] = field(default_factory=list[str])
    """Finished runs that this run executes again. It goes on under their permits if they have begun to use them."""
    configuration: str = ""
    """The digest of the run's parameters; empty if it has none."""
    goes_on: list[str] = field(default_factory=list[str])
    """Runs in which earlier steps have begun the same work, as in a graph of several steps, and whose results this
    step uses. If nothing came of their intent yet, it is the answer, whichever versions the inputs have now."""
    going: list[str] = field(default_factory=list[str])
    """Other runs that were launched and have not ended. They keep their permits."""
    together: bool = False
    """Whether the step makes all outputs or none. If something is missing for one output, the others wait with it."""
    sources: SourcesForm | None = None
    """The code of the outputs. Without it, no review counts for them."""
    follows: str = ""
    """The intent under which the step has worked and found `column_copies`. The new intent names the same inputs."""
    column_copies: list[ColumnCopy] = field(default_factory=list[ColumnCopy])
    """The columns of outputs in which the step has seen values of classed input columns."""
    policies: list[PolicyTexts] = field(default_factory=list[PolicyTexts])
    """The policies in the step's project."""


@dataclass(frozen=True, slots=True)
class PermittedOutput:
    """The part of one output that a permit allows."""

    asset: str
    """The whole asset id."""
    partition: str
    mode: ModeForm
    columns: list[str]
    """The columns that may be written, in declared order; empty if the output is not a table."""
    all_columns: bool
    obligations: list[TermForm] = field(default_factory=list[TermForm])
    withheld_keys: str = ""
    """If the output declares no columns: the keys of the classed columns that it must not have, in hex."""
    values: PermitValues | None = field(default=None, compare=False, repr=False)
    """Null in every answer. The bridge asks for them before the work, if an obligation needs a key or a list."""
    classed: list[ClassedKeys] = field(default_factory=list[ClassedKeys], compare=False)
    """The classes that a column of the output could lose under another name."""
    ended: dict[str, str] = field(default_factory=dict[str, str], compare=False)
    """The classed columns of the inputs and of the policy that `columns` lacks, with a class. A name may be empty."""
    unbound: bool = field(default=False, compare=False)
    """Whether the policy's entry of the asset has `unbound = true`, so that a large table may go without a digest."""
    copied: list[str] = field(default_factory=list[str], compare=False)
    """The columns of inputs that the output has under another name."""
    exempt: list[str] = field(default_factory=list[str], compare=False)
    """The columns that it may have although `withheld_keys` match them."""
    export: ExportTerms | None = None
    """The further terms of an output that leaves the organization."""

    @property
    def has_list(self) -> bool:
        """Whether `columns` are an export's list. They count in any letter case, and an empty list allows none."""
        return self.export is not None and self.export.has_list

    def allowed(self, names: Iterable[str]) -> list[str]:
        """The names of a table's columns that may be written."""
        if self.has_list:
            return names_among(names, self.columns)
        if self.withheld_keys:
            return names_without(names, bytes.fromhex(self.withheld_keys), self.exempt)
        listed = set(self.columns)
        takes_any = self.all_columns or (self.export is not None and self.export.kind == "any")
        return [name for name in names if name in listed or (takes_any and not listed)]

    def columns_to_describe(self, names: list[str]) -> list[str]:
        """The columns of an export that nobody has decided on, and whose shape the node lacks."""
        if self.export is None or self.export.kind == "any":
            return []
        kept = self.columns if self.has_list else []
        known = set(names_among(names, (*kept, *self.export.withhold, *self.export.noted)))
        return [name for name in names if name not in known]


@dataclass(frozen=True, slots=True)
class SlotForm:
    """One partition of an asset, by the whole asset id. `partition` is empty if the asset has none."""

    asset: str
    partition: str = ""


WayOutcome: TypeAlias = Literal["execute", "restrict", "confirm", "defer", "refuse"]
"""The outcome that the node foresees. `restrict`: a part is permitted. `confirm`: only a person's approval is
missing."""


@dataclass(frozen=True, slots=True)
class WayTried:
    """One way of doing the work, and what this node foresaw of it."""

    way: Way
    outcome: WayOutcome
    chosen: bool = False
    causes: list[TermForm] = field(default_factory=list[TermForm])
    needs: list[TermForm] = field(default_factory=list[TermForm])


@dataclass(frozen=True, slots=True)
class LeftOut:
    """An output that is not permitted, and the reasons that members gave."""

    asset: str
    """The whole asset id."""
    causes: list[TermForm] = field(default_factory=list[TermForm])
    needs: list[TermForm] = field(default_factory=list[TermForm])


@dataclass(frozen=True, slots=True)
class StepAnswer:
    """The state of a step's intent."""

    intent: str
    outcome: StepOutcome
    outputs: list[PermittedOutput] = field(default_factory=list[PermittedOutput])
    permit: str = ""
    expires: int = 0
    causes: list[TermForm] = field(default_factory=list[TermForm])
    needs: list[TermForm] = field(default_factory=list[TermForm])
    votes: dict[str, str] = field(default_factory=dict[str, str])
    """By member: the mode of its vote on the newest ask, or `silent`."""
    governed_inputs: list[str] | None = None
    """The whole ids of the inputs whose bytes are verified before use. None: verify all."""
    way: Way = "staged"
    """The way in which the work is done."""
    ways: list[WayTried] = field(default_factory=list[WayTried])
    """The ways that the node considered, the least harmful first; empty if there was no choice."""
    way_reason: str = ""
    """Why the node chose this way, as a sentence for people; empty if there was no choice."""
    left_waiting: list[SlotForm] = field(default_factory=list[SlotForm])
    """Outputs that are left out of the permit because something is missing. Nobody refused them. If a step asks for
    such an output alone, it waits for the missing thing."""
    left_out: list[LeftOut] = field(default_factory=list[LeftOut])
    """All outputs that are left out of the permit, or that were refused. If a step still waits after `wait_s`, all of
    its outputs."""
    apart: str = ""
    """The realm whose results are kept apart, where no reader of the asset looks. If it is empty, the result
    replaces the version before."""
    records_unbound: bool = False
    """Whether the node can record versions whose content no digest binds (see `ActuationForm`)."""
    attest: bool = False
    """Whether the step should give new evidence, because it waits and a rule reads freshness."""
    holds_sources: bool = False
    """Whether the permit relies on authors or reviews. The files of the sources then must not change."""
    sealed: list[str] = field(default_factory=list[str])
    """The whole ids of the permitted outputs that have to be written sealed."""
    sealed_inputs: list[str] = field(default_factory=list[str])
    """The whole ids of the inputs of a permitted step that are known to be sealed."""
    salted: list[str] = field(default_factory=list[str])
    """The whole ids of the permitted outputs that get a salted digest, if their store can make one."""
    shared: list[str] = field(default_factory=list[str])
    """The whole ids of the permitted outputs whose files the node wants for partners (`comity share`)."""
    column_copies: list[ColumnCopy] = field(default_factory=list[ColumnCopy])
    """The copies of classed columns that the intent names."""
    closed_inputs: list[str] = field(default_factory=list[str])
    """If a permitted step makes a closed export: the whole ids of the inputs whose versions are closed exports."""
    in_audit_mode: bool = False
    """Whether the step is `ungoverned` because of audit mode."""
    exports: list[str] = field(default_factory=list[str])
    """In audit mode: the whole ids of the outputs that are exports or seem to be. The step notes their columns."""
    warnings: list[str] = field(default_factory=list[str])
    """Sentences for the step's log. Only the answer to a submission and a permitting answer have them."""

    @property
    def waits_for(self) -> list[TermForm]:
        """The reasons why an undecided step waits, for people: declined approvals, needs, and why vouchers lack."""
        return [*self.declined, *self.needs, *(term for term in self.causes if term.code in _VOUCHER_LACKS)]

    @property
    def declined(self) -> list[TermForm]:
        """The causes that name who declined to approve."""
        return [cause for cause in self.causes if cause.code == "approval_declined"]


_VOUCHER_LACKS = frozenset(
    {
        "input_not_vouched",
        "voucher_missing",
        "voucher_held",
        "voucher_votes_missing",
        "owner_not_agreed",
        "version_unsound",
    }
)


@dataclass(frozen=True, slots=True)
class StartForm:
    """The work on one output begins. The node answers after the start record is on disk.

    `run` is the orchestrator's id of the run that works. If it is empty, it is the run of the intent. `resumes` is
    as in `StepForm`.
    """

    intent: str
    asset: str
    partition: str = ""
    run: str = ""
    resumes: list[str] = field(default_factory=list[str])
    goes_on: bool = False
    """Whether an earlier step of the run may have begun this output, as in a graph of several steps. If nothing came
    of that start yet, it is the answer."""
    also: list[str] = field(default_factory=list[str])
    """Further partitions of the asset that begin together with this one, at most `STARTED_TOGETHER_MAX`."""
    copies: bool = False
    """Whether the output goes into a store from which only Comity gives copies to partners."""
    recipient: Recipient | None = None
    """If the output goes into a store that can seal it: the key for which its key is wrapped."""


@dataclass(frozen=True, slots=True)
class StartAnswer:
    """The start record, and the number of the attempt.

    If the newest version was rolled back, `put_back` is the digest of the version that counts instead. The store
    first puts that version back, so that it remains the version before.
    """

    start: str
    attempt: int
    put_back: str = ""
    also: list[StartAnswer] = field(default_factory=list["StartAnswer"])
    """The starts of the further partitions, in their order, up to the first that cannot begin."""
    key: bytes = field(default=b"", repr=False)
    """If policy seals the output: its heading and its key, wrapped for the recipient."""


@dataclass(frozen=True, slots=True)
class ReadForm:
    """The bytes of an input that somebody wants to deserialise: their digest, and the sidecar beside them.

    If the read is outside of a governed step, `intent` is empty. The node then verifies the bytes and records no
    use.
    """

    intent: str
    asset: str
    digest: str
    size: int
    partition: str = ""
    sidecar: str = ""
    """The sidecar in base64; empty if there is none."""
    to_check: bool = False
    """Whether only a check reads the input. A check makes nothing, so it may read a version whose check failed.
    Without `intent`."""
    realm: str = ""
    """The realm of the version, if `intent` is empty. If this is empty too, it is the realm of runs that name no
    credential."""
    knows_salts: bool = False
    """Set by `NodeClient.read`. A reader of an earlier release cannot verify a salted version, and is told so."""
    fetched: bool = False
    """Whether the bytes are a file that the writer's node has sent."""
    views: list[str] = field(default_factory=list[str])
    """If `asset` is a view: its name, and those of the views behind it. The answer then has `changed_sources`."""


@dataclass(frozen=True, slots=True)
class ReadAnswer:
    """Whether the bytes may be used, or the causes why not. `actuation` is the record that vouches for them.

    `rows` is the number of rows in that record. Compare it before you build the table. `sidecar` belongs to an own
    asset whose bytes came without one; store it beside them.

    `put_back` is the digest of the version that is wanted, if the bytes are those of another own version, such as
    one that was rolled back. If the store still has the wanted version, it puts it back and reads it.
    """

    admitted: bool
    actuation: str = ""
    causes: list[TermForm] = field(default_factory=list[TermForm])
    rows: int | None = None
    sidecar: str = ""
    put_back: str = ""
    bound: bool = True
    """False if the record names no content, so that nobody can tell whether the data are those that were made."""
    unrecorded_in: list[str] = field(default_factory=list[str])
    """The names of coalitions whose policy covers the asset, and that have no record of this version."""
    media_type: str = ""
    """If the digest is not that of the wanted version: the media type of that version. It says how to hash the data."""
    pseudonym_keys: list[str] = field(default_factory=list[str])
    """In the same case: the ids of the keys of that version's pseudonyms."""
    changed_sources: list[str] = field(default_factory=list[str])
    """The assets behind a view whose newest version is not the one in the view's lineage."""


@dataclass(frozen=True, slots=True)
class WithheldForm:
    """Data that an obligation withheld. `values` stay in this node's own store and enter no record."""

    obligation: str
    column: str
    rows: int
    values: list[str] = field(default_factory=list[str])


@dataclass(frozen=True, slots=True)
class ActuationForm:
    """The result of the work under a start."""

    intent: str
    start: str
    asset: str
    digest: str
    size: int
    media_type: str
    partition: str = ""
    rows: int = 0
    columns: list[str] = field(default_factory=list[str])
    duration_ms: int = 0
    withheld: list[WithheldForm] = field(default_factory=list[WithheldForm])
    bound_by: Literal["", "nothing", "table", "value"] = ""
    """The part that `digest` covers: the bytes if empty, otherwise as `Content.bound_by` in docs/spec/execution.md."""
    also: list[ActuationForm] = field(default_factory=list["ActuationForm"])
    """Further versions of the asset that are recorded with it, at most `STARTED_TOGETHER_MAX`."""
    dataset: DatasetForm | None = None
    """The place of the version, for OpenLineage. It stays on this node and enters no record."""
    subjects: str = ""
    """The digest of the version's index of subjects, which the node has got before; empty if there is no index."""
    pseudonym_keys: list[str] = field(default_factory=list[str])
    """The ids of the keys of the version's pseudonyms, in hex."""
    signature: bytes = b""
    """The signature of the context's key over the content. From tier 2 on the node records nothing without it."""
    older_columns: list[str] = field(default_factory=list[str])
    """The columns in which the store was seen to keep values of earlier runs. They must not lose a class."""
    seal: bytes = b""
    """The seal in the heading that came with the start, if the version was written sealed."""
    salted: bool = False
    """Whether `digest` is salted. No record has the salt."""
    columns_withheld: list[str] | None = None
    """The columns that Comity took out of the step's table; None if not known. An empty name is only counted."""
    shared_digest: str = ""
    """The digest of the Parquet file that the node has got for partners, if the store keeps another form."""
    shared_size: int = 0
    partitioning: Partitioning | None = None
    """How a shared asset is partitioned. The node passes it on to the share's recipients; it enters no record."""


@dataclass(frozen=True, slots=True)
class ActuationAnswer:
    """The record of the result, and the sidecar to store beside the bytes, in base64."""

    actuation: str
    sidecar: str
    also: list[ActuationAnswer] = field(default_factory=list["ActuationAnswer"])
    """The same for the further versions, in their order, up to the first that was not recorded."""
    not_shared: list[TermForm] = field(default_factory=list[TermForm])
    """If the asset is shared: why some or all recipients cannot fetch these versions."""
    warnings: list[str] = field(default_factory=list[str])
    """Warnings about the recorded asset, for the step's log."""


@dataclass(frozen=True, slots=True)
class DiscardForm:
    """A staged result that is not promoted, and why: it has more than its permit allows."""

    intent: str
    start: str
    asset: str
    digest: str
    size: int
    media_type: str
    causes: list[TermForm]
    partition: str = ""
    rows: int = 0
    columns: list[str] = field(default_factory=list[str])
    passed: bool = False
    """Whether the result is within its permit, and is discarded because a dry run promotes nothing."""


@dataclass(frozen=True, slots=True)
class DiscardAnswer:
    """The record of the staged result, and the record that says why it was discarded."""

    actuation: str
    verification: str


@dataclass(frozen=True, slots=True)
class InputRead:
    """A version that a step read before it failed."""

    actuation: str
    columns: list[str] = field(default_factory=list[str])
    """The columns that were withheld from it, as the orchestrator's log says."""


@dataclass(frozen=True, slots=True)
class RefusalForm:
    """A step that the bridge has refused by itself, with the sentence that Dagster shows.

    If `inputs` are given, the step's own function has failed. The node keeps this only if something was withheld from
    these inputs.
    """

    run: str
    step: str
    assets: list[str]
    """The assets that the step makes."""
    message: str
    codes: list[str] = field(default_factory=list[str])
    inputs: list[InputRead] = field(default_factory=list[InputRead])


@dataclass(frozen=True, slots=True)
class RefusalAnswer:
    """The node's time, in seconds since 1970, and a sentence for each input from which something was withheld."""

    at: int
    withheld: list[str] = field(default_factory=list[str])


@dataclass(frozen=True, slots=True)
class CheckForm:
    """The result of an orchestrator's check on one version of an asset.

    `actuation` is the id of the version. With the severity `warn` a failed check does not stop anybody from using
    it.
    """

    asset: str
    actuation: str
    check: str
    passed: bool
    partition: str = ""
    severity: Literal["error", "warn"] = "error"
    realm: str = ""
    """The preview that ran the check, if any. Its result for a production version is not recorded, and the response
    has an empty `observation`."""


@dataclass(frozen=True, slots=True)
class CheckAnswer:
    """The observation that records the result, and whether voters listen to this organization about the version."""

    observation: str
    counts: bool


@dataclass(frozen=True, slots=True)
class VerificationForm:
    """A report about a version. `name` is an asset with its partition, or the id of an actuation."""

    name: str
    outcome: Literal["passed", "failed"]
    partition: str | None = None
    checks: list[TermForm] = field(default_factory=list[TermForm])


@dataclass(frozen=True, slots=True)
class VerificationAnswer:
    """The record, and its subject. `counts`: it failed, and voters listen to this organization about the version."""

    verification: str
    actuation: str
    asset: str
    partition: str
    outcome: str
    counts: bool


@dataclass(frozen=True, slots=True)
class WithdrawalForm:
    """The id of a verification, an observation or an intent of this node that is to be withdrawn."""

    record: str


@dataclass(frozen=True, slots=True)
class WithdrawalAnswer:
    """The revocation, and the record that it withdraws."""

    revocation: str
    record: str


@dataclass(frozen=True, slots=True)
class WeightTerm:
    """A part of an intent's weight, in parts per million. docs/spec/weighting.md lists the codes."""

    code: str
    source: str
    ppm: int


@dataclass(frozen=True, slots=True)
class Weighed:
    """The weight of the work on one asset. `checks` are the checks that its inputs passed, as rules name them."""

    asset: str
    ppm: int
    terms: list[WeightTerm] = field(default_factory=list[WeightTerm])
    checks: list[str] = field(default_factory=list[str])


@dataclass(frozen=True, slots=True)
class ExplainAnswer:
    """The decision that a step would get. Each of `lifts`, the smallest sets of needs, would lift a deferral."""

    outcome: StepOutcome
    outputs: list[PermittedOutput] = field(default_factory=list[PermittedOutput])
    causes: list[TermForm] = field(default_factory=list[TermForm])
    needs: list[TermForm] = field(default_factory=list[TermForm])
    lifts: list[list[TermForm]] = field(default_factory=list[list[TermForm]])
    tier: int = 0
    """The supposed trust tier of the process; 0 if the node judged the form's own evidence."""
    way: Way = "staged"
    """The way that the node would choose."""
    ways: list[WayTried] = field(default_factory=list[WayTried])
    """The ways that the node considered, the least harmful first; empty if there is no choice."""
    weights: list[Weighed] = field(default_factory=list[Weighed])
    """One entry for each asset that would be made."""
    way_reason: str = ""
    """Why the node would choose this way, as in `StepAnswer`."""
    inputs_supposed: list[str] = field(default_factory=list[str])
    """The inputs that were not made yet and that the node supposed, by their whole asset ids."""
    warnings: list[str] = field(default_factory=list[str])
    """Obligations that probably count something else than was meant, as sentences for people."""
    lifted: list[list[PermittedOutput]] = field(default_factory=list[list[PermittedOutput]])
    """For each of `lifts`: the outputs that would then be permitted, with their columns and obligations."""


@dataclass(frozen=True, slots=True)
class PublishedForm:
    """A version of which partners get a copy."""

    actuation: str
    copy: str
    """The file in the folder that is shared with partners, or the folder of its partitions."""
    exchange: str
    """The folder that is shared with partners."""
    wildcard: str = ""
    """The pattern that matches the asset; empty if somebody named it."""


@dataclass(frozen=True, slots=True)
class PartnerAsset:
    """The newest promoted version of one partition of a partner's asset, as this node has verified it."""

    asset: str
    """The whole asset id."""
    actuation: str
    digest: str
    media_type: str
    generation: int
    made_at: int
    governance: GovernanceForm
    partition: str = ""
    rows: int = 0
    columns: list[str] = field(default_factory=list[str])
    out_of_date: bool = False
    """Whether a withdrawal has reached the version. It is listed only on request, and no step can read it."""
    shared: bool = False
    """Whether the writer shares the asset with this organization through its node, or has done so."""
    is_share_stopped: bool = False
    """Whether the writer has stopped that share."""
    problem: str = ""
    """Why no step can read the version, such as a failed check. These versions are listed only with `complete`."""
    partitioning: Partitioning | None = None
    """The writer's partitioning, if it is known. Only the first row of each asset has it."""
    is_truncated: bool = False
    """Whether the asset has partitions that this listing omits."""
