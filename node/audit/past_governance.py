"""Looks up the epochs, classes, and causes for an audit report's rows as they were at each decision's time.

The module also formats people's names, which a report includes only with `--names`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from msgspec.structs import replace

from comity.attestation.authority.epochs import (
    EpochState,
    list_epoch_signers,
    verify_epoch_chain,
)
from comity.attestation.authority.signing import compute_key_id
from comity.attestation.evaluation.evaluation_context import CompiledPolicy, Governance
from comity.attestation.policy.releases import is_class_within
from comity.attestation.policy.rules import compile_rules
from comity.node.audit.reason_messages import describe_report_reason
from comity.node.audit.unicode_escapes import escape_new_unicode_characters
from comity.node.audit.wording import NEWEST_FORMAT, Wording, load_wording
from comity.node.client.export_schemas import OUTGOING
from comity.node.store.history import StoredRecord
from comity.protocol.bodies.governance import Credential, Epoch, Policy
from comity.protocol.bodies.outcome import Cause, Need, Obligation
from comity.protocol.decision_inputs.column_classes import (
    PLAIN,
    compute_matching_keys,
    compute_policy_column_key,
    fold_case,
)
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.limits import CHAIN_MAX
from comity.protocol.serialization.identifiers import sha256

RecordFinder = Callable[[bytes], StoredRecord | None]
_SPIFFE = "spiffe://"


class GovernanceHistory:
    """A lookup that tells an audit report which epoch, classes, and people applied to a past record.

    Attributes:
        member: the organization that generates the audit report.
        now: the time of the report.
        names: whether to show people's names. If false, a person is identified by a prefix of their credential's ID.
        format_version: the report's format version.
        epochs: the epochs by ID, oldest first.
        policy_records: the taxonomy and policy records, by record kind and the digest of the record's body.
    """

    def __init__(
        self, find: RecordFinder, member: str, now: int, *, names: bool, format_version: int = NEWEST_FORMAT
    ) -> None:
        self.format_version = format_version
        self.find = find
        self.member = member
        self.now = now
        self.names = names
        self.epochs: dict[bytes, Epoch] = {}
        self.policy_records: dict[tuple[str, bytes], StoredRecord] = {}
        self._numbers: dict[bytes, int] = {}
        self._chain: list[StoredRecord] = []
        self._commits: dict[bytes, StoredRecord] = {}
        self._states: tuple[EpochState, ...] = ()
        self._rules: dict[tuple[bytes, str], tuple[set[str], dict[str, set[str]]]] = {}
        self._patterns: dict[tuple[bytes, str, tuple[str, ...]], set[str]] = {}
        self._signers: dict[int, tuple[str, ...]] = {}
        self._recipients: dict[tuple[bytes, str], str] = {}
        self._sentences: dict[tuple[object, ...], str] = {}

    @property
    def wording(self) -> Wording:
        """The fixed phrases from which text in this audit report format is built."""
        return load_wording(self.format_version)

    def load_governance_records(
        self, epochs: Iterable[StoredRecord], records: Iterable[StoredRecord]
    ) -> None:
        """Replace the known epochs with `epochs`, and index the supporting records found in `records`.

        The supporting records are taxonomies, policies, and commits (members' final votes for a new epoch).
        """
        self._chain = list(epochs)
        self._states = ()
        self.epochs = {epoch.id: epoch.body for epoch in self._chain}
        self._numbers = {epoch: number for number, epoch in enumerate(self.epochs)}
        self._rules.clear()
        self._patterns.clear()
        self._signers.clear()
        self._recipients.clear()
        self._sentences.clear()
        for record in records:
            if record.header.kind in ("policy", "taxonomy"):
                self.policy_records.setdefault((record.header.kind, sha256(record.parts[2])), record)
            elif record.header.kind == "commit":
                self._commits[record.id] = record

    def get_latest_epoch(self) -> EpochState:
        return self._get_epoch_states()[-1]

    def _get_epoch_states(self) -> tuple[EpochState, ...]:
        if not self._states:
            commits = (commit.to_signed_record() for commit in self._commits.values())
            self._states = verify_epoch_chain(
                tuple(epoch.to_signed_record() for epoch in self._chain), commits
            )
        return self._states

    def build_epoch_governance(self, epoch: bytes) -> Governance:
        """Return an epoch's taxonomy and compiled policies, in the structure needed to evaluate code reviews.

        Raises:
            KeyError: if the epoch, its taxonomy, or one of its policies is not available.
        """
        states = self._get_epoch_states()[: self._numbers[epoch] + 1]
        body = states[-1].body
        edition = Edition.FOURTH
        policies = {digest: self.policy_records["policy", digest].body for digest in body.policies}
        bundles = tuple(
            CompiledPolicy(i, policy, compile_rules(policy.rules), edition) for i, policy in policies.items()
        )
        taxonomy = self.policy_records["taxonomy", body.taxonomy].body
        return Governance(states[-1], {state.id: state for state in states}, taxonomy, bundles, b"", edition)

    def recognizes_other_coalitions(self, epoch: bytes) -> bool:
        """Check whether all of an epoch's policy records are available and any policy recognizes another coalition."""
        is_available = epoch in self.epochs and all(
            key in self.policy_records for key in self.epochs[epoch].list_taxonomy_and_policies()
        )
        return is_available and any(policy.recognises for policy in self._list_policies(epoch))

    def get_latest_policy_records(self) -> list[StoredRecord]:
        """Return the newest epoch's taxonomy record followed by its policy records, or `[]` if any is missing."""
        return self.get_policy_records(self._chain[-1].id)

    def get_policy_records(self, epoch: bytes) -> list[StoredRecord]:
        required_keys = self.epochs[epoch].list_taxonomy_and_policies()
        records = [self.policy_records[key] for key in required_keys if key in self.policy_records]
        return records if len(records) == len(required_keys) else []

    def get_epoch_number(self, epoch: bytes) -> int | None:
        return self._numbers.get(epoch)

    def list_epoch_signers(self, number: int) -> tuple[str, ...]:
        """Return the organizations that signed an epoch, including any that it removes from the coalition."""
        if number not in self._signers:
            epochs = (epoch.body for epoch in self._chain[max(number - 1, 0) : number + 1])
            self._signers[number] = list_epoch_signers(self._chain[number].to_signed_record(), epochs)
        return self._signers[number]

    def find_declared_recipient(self, epoch: bytes, asset: str) -> str:
        """Return the recipient that an epoch's policies declare for an asset, or all of them if they differ."""
        if (epoch, asset) not in self._recipients:
            entries = filter(None, (policy.find_entry(asset) for policy in self._list_policies(epoch)))
            names = {entry.declared_recipient for entry in entries} - {""}
            self._recipients[epoch, asset] = "; ".join(sorted(names))
        return self._recipients[epoch, asset]

    def _list_policies(self, epoch: bytes) -> list[Policy]:
        digests = self.epochs[epoch].policies if epoch in self.epochs else ()
        return [record.body for digest in digests if (record := self.policy_records.get(("policy", digest)))]

    def find_asset_classes(self, epoch: bytes, asset: str, columns: Sequence[str]) -> set[str]:
        """Return the classes that an epoch's policies assign to an asset and to `columns` (all columns if empty)."""
        if (epoch, asset) not in self._rules:
            data_classes, column_classes = self._rules[epoch, asset] = set[str](), dict[str, set[str]]()
            name = get_extract_source(asset) or asset
            for policy in self._list_policies(epoch):
                if (rule := policy.find_entry(name)) is None:
                    continue
                data_classes.add(rule.data_class)
                for column in rule.columns:
                    column_classes.setdefault(column.name, set()).add(column.column_class)
        data_classes, column_classes = self._rules[epoch, asset]
        return data_classes.union(*(column_classes.get(name, ()) for name in columns or column_classes))

    def find_pattern_classes(self, epoch: bytes, asset: str, columns: Sequence[str]) -> set[str]:
        """Return the classes that the `column_classes` settings of an epoch's policies assign to `columns`."""
        key = (epoch, asset, tuple(columns))
        if key not in self._patterns:
            classes = self._patterns[key] = set[str]()
            for policy in self._list_policies(epoch):
                if (rule := policy.find_entry(asset)) is None:
                    continue
                plain = {fold_case(c.name) for c in rule.list_column_classes() if c.column_class == PLAIN}
                keys = {
                    k for name in columns if fold_case(name) not in plain for k in compute_matching_keys(name)
                }
                patterns = (*policy.column_classes, *rule.column_classes)
                classes.update(c.column_class for c in patterns if compute_policy_column_key(c.name) in keys)
        return self._patterns[key] - {PLAIN}

    def find_version_epoch(self, version: StoredRecord) -> bytes:
        """Return the ID of the epoch in which a version was permitted, or empty bytes if its permit is unavailable."""
        return getattr(getattr(self.find(version.body.permit), "body", None), "epoch", b"")

    def is_export(self, epoch: bytes, asset: str) -> bool:
        """Check whether any of an epoch's policies marks an asset as exported from its organization."""
        entries = filter(None, (policy.find_entry(asset) for policy in self._list_policies(epoch)))
        return any(entry.export or is_class_within(entry.data_class, OUTGOING) for entry in entries)

    def describe_credential_holder(self, credential: bytes) -> tuple[str, str, tuple[str, ...]]:
        """Return the name and kind of a credential's holder, and the names of those who delegated to the holder."""
        links: list[StoredRecord] = []
        link = self.find(credential)
        while link is not None and isinstance(link.body, Credential) and len(links) <= CHAIN_MAX:
            links.append(link)
            link = self.find(link.authority) if link.authority is not None else None
        if not links:
            return self.wording("name.holder", id=credential.hex()[:8]), "", ()
        return (
            self._format_holder_name(links[0]),
            links[0].body.subject_kind,
            tuple(map(self._format_holder_name, links[1:])),
        )

    def describe_approver(self, record: StoredRecord) -> str:
        """Return the name and authority classes of a record's signer, or `""` if the signer may not approve."""
        link = self.find(record.authority) if record.authority is not None else None
        if link is None or not isinstance(link.body, Credential) or "approve" not in link.body.actions:
            return ""
        return f"{self._format_holder_name(link)} ({', '.join(link.body.classes)})"

    def describe_signer(self, record: StoredRecord) -> str:
        """Return the holder of the credential that a record was signed under, or else the record's organization."""
        link = self.find(record.authority) if record.authority is not None else None
        return (
            self._format_holder_name(link)
            if link is not None and isinstance(link.body, Credential)
            else record.member
        )

    def find_key_removal_epoch(self, record: StoredRecord) -> int | None:
        """Return the number of the epoch that removed the organization key behind a record's signature.

        A record is signed under a credential, which an organization key issued either directly or through delegations.
        Return `None` if no epoch has removed that organization key from the coalition.
        """
        root = record
        for _ in range(CHAIN_MAX + 1):
            root = (self.find(root.authority) if root.authority is not None else None) or root
        if root is record or root.authority is not None:
            return None
        removal_epoch = None
        for number, epoch in reversed(list(enumerate(self.epochs.values()))):
            keys = (key for member in epoch.members if member.id == root.header.member for key in member.keys)
            if root.header.key in map(compute_key_id, keys):
                break
            removal_epoch = number
        return removal_epoch

    def _format_holder_name(self, credential: StoredRecord) -> str:
        if self.names or credential.body.subject_kind != "person":
            return str(credential.body.subject).removeprefix(_SPIFFE)
        return self.wording("name.person", id=credential.id.hex()[:8], member=credential.header.member)

    def describe_reason(self, epoch: bytes, reason: Cause | Need | Obligation) -> str:
        """Describe a cause, an obligation, or a deferred step's unmet requirement in one sentence.

        If the policy defines its own message, that message is used.
        """
        key = (epoch, type(reason), reason.code, getattr(reason, "rule", ""), *reason.parameters.items())
        if key not in self._sentences:
            anonymous = self.wording("name.anonymous")
            parameters = {
                name: anonymous if not self.names and str(value).startswith(_SPIFFE) else value
                for name, value in reason.parameters.items()
            }
            by_rule = {
                rule: text for policy in self._list_policies(epoch) for rule, text in policy.sentences.items()
            }
            sentence = describe_report_reason(self.wording, replace(reason, parameters=parameters), by_rule)
            self._sentences[key] = escape_new_unicode_characters(sentence)
        return self._sentences[key]
