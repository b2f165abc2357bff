"""Compares a dbt model's live tables with its record, and checks them against a permit, through dbt's adapter."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from comity.node.client import PermittedOutput
from comity.node.client.adoption_schemas import HookWrite, LatestRecord
from comity.node.client.relation_schemas import InputRelation, RelationsRequest, RelationsResponse
from comity.node.client.stored_data_client import StoredDataClient, fetch_relations
from comity.node.client.stored_data_schemas import PartitionName, Relation
from comity.protocol.bodies.engine_media_types import VIEW_SUFFIX
from comity.protocol.errors import ConfigError
from comity.steps.dbt.inspection_messages import Backup
from comity.steps.dbt.live_tables import LiveTable, LiveTables, ModelAsset
from comity.steps.dbt.relation_rules import RelationRules, describe_other_relation
from comity.steps.enforcement.column_names import find_allowed_columns, fold_case
from comity.steps.enforcement.existing_data import require_no_pseudonyms
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.storage.interfaces import UNBOUND, FileMissingError, MeasuredVersion
from comity.steps.stored_data.partitions import NOT_YET_HASHED, StoredPartition


@dataclass(kw_only=True)
class DbtPartition(StoredPartition):
    """A partition of a dbt model. Every check covers the whole table, which contains all partitions.

    Attributes:
        table: The table that is compared with the record.
        other: The table of the project's current dbt target, if the record describes another one. It may be `table`.
        deferred_digest: The record's digest, until `table` has been hashed for comparison with it.
        hook_writes: What the node knows about tables that only hooks have changed since their records.
        accepted_tables: The tables whose content is explained by `hook_writes`.
    """

    asset: ModelAsset
    table: LiveTable
    rules: RelationRules
    recorded: InputRelation | None = None
    other: LiveTable | None = None
    deferred_digest: str = ""
    unchecked: list[str] = field(default_factory=list[str])
    hook_writes: Sequence[HookWrite] = ()
    accepted_tables: list[LiveTable] = field(default_factory=list[LiveTable])

    @property
    def columns(self) -> Sequence[str]:
        return self.table.description.columns

    @property
    def has_other_table(self) -> bool:
        return self.other is not None

    @property
    def backups(self) -> Sequence[Backup]:
        backups = self.table.description.backups
        others = self.other.description.backups if self.other else ()
        return [*backups, *(backup for backup in others if backup not in backups)]

    @property
    def dbt_relation(self) -> Relation:
        return self.table.relation

    @property
    def relation_keys(self) -> Sequence[str]:
        return [table.relation.key for table in (self.table, self.other) if table]

    def accept_hook_writes(self, record: LatestRecord) -> bool:
        digests = {self.table: record.digest}
        if (
            self.other
            and self.recorded
            and (earlier := self.recorded.find_earlier_build(self.other.relation))
        ):
            digests[self.other] = earlier.digest
        for table, recorded in digests.items():
            for write in self.hook_writes:
                is_for_record = (write.relation.key, write.before) == (table.relation.key, recorded)
                if is_for_record and table.content.digest == write.after != recorded:
                    self.accepted_tables.append(table)
        return self.table in self.accepted_tables or (bool(self.accepted_tables) and self.matches(record))

    def explain_other_table(self) -> str:
        if self.other is None or self.recorded is None:
            return ""
        earlier = self.recorded.find_earlier_build(self.other.relation)
        difference = describe_other_relation(self.recorded, self.other.relation)
        if earlier is None or not earlier.is_equivalent:
            return f"{difference} The second table has no equivalent record."
        if self.other in self.accepted_tables:
            return ""
        is_changed = (
            earlier.digest and self.other.description.is_table and self.other.content.digest != earlier.digest
        )
        return f"{difference} The second table differs from its own, earlier record." if is_changed else ""

    def list_column_changes(self, record: LatestRecord) -> tuple[list[str], list[str]]:
        added, removed = super().list_column_changes(record)
        return [name for name in added if name not in self.table.description.bookkeeping_columns], removed

    def list_non_empty_columns(self, names: Sequence[str]) -> list[str]:
        return self.table.list_non_empty_columns(names)

    def hash_if_deferred(self) -> None:
        # A view's rows are expected to change with its sources.
        if self.deferred_digest and (
            self.table.description.is_table or self.table.content.digest == self.deferred_digest
        ):
            self.content = self.table.content

    def has_changed_since_opened(self, record: LatestRecord) -> bool:
        return self.table.rehash().digest != record.digest

    def check(self, permitted: PermittedOutput) -> MeasuredVersion:
        for table in filter(None, (self.other, self.table)):
            self.unchecked = table.check(permitted).unchecked
        return self.content

    def list_withheld_columns(self, permitted: PermittedOutput) -> list[str]:
        table = self.other or self.table
        names = [
            name for name in table.description.columns if name not in table.description.bookkeeping_columns
        ]
        allowed = find_allowed_columns(names, permitted, fold_case)
        return table.list_non_empty_columns([name for name in names if name not in allowed])

    def list_unchecked(self, permitted: PermittedOutput) -> list[str]:
        del permitted
        return self.unchecked

    def measure_for_adoption(
        self, lifecycle: StepLifecycle, permitted: PermittedOutput, subject: str
    ) -> MeasuredVersion:
        del lifecycle
        _require_adoptable(self.rules, self.asset, self.table.relation, permitted)
        require_no_pseudonyms(self.columns, permitted)
        response = self.table.check(permitted, should_measure=True)
        self.unchecked = response.unchecked
        content = response.content.get_content(permitted.partition) if response.content else UNBOUND
        return replace(content, subjects=self.collect_subjects(subject)) if subject else content


@dataclass(kw_only=True)
class UnreadableDbtPartition(StoredPartition):
    """A dbt model on a machine without warehouse credentials. If unrestricted, it can be adopted without a hash."""

    asset: ModelAsset
    relation: Relation
    rules: RelationRules

    @property
    def is_readable(self) -> bool:
        return False

    def measure_for_adoption(
        self, lifecycle: StepLifecycle, permitted: PermittedOutput, subject: str
    ) -> MeasuredVersion:
        if not self.relation.target and self.rules.find_target_problem(""):
            raise ConfigError(
                f"Cannot check its dbt target against production_targets. {self.unreadable_reason} Fix that"
                " error and adopt it again, or build the model."
            )
        _require_adoptable(self.rules, self.asset, self.relation, permitted)
        return super().measure_for_adoption(lifecycle, permitted, subject)


def _require_adoptable(
    rules: RelationRules, asset: ModelAsset, relation: Relation, permitted: PermittedOutput
) -> None:
    if cause := rules.find_target_problem(relation.target) or rules.find_lost_protection(
        asset.name, asset.id, relation, permitted
    ):
        raise ConfigError(cause.message)


def _explain_dropped_table(tables: Sequence[LiveTable], recorded: InputRelation) -> str:
    """Return the error for the first of a model's tables that has a record but no longer exists, or `""`."""
    for table in tables:
        has_record = not recorded.is_elsewhere(table.relation) or recorded.find_earlier_build(table.relation)
        if has_record and table.description.is_missing:
            return table.description.error
    return ""


class StoredDbtModels:
    """Opens the partitions of a project's dbt models."""

    def __init__(self, tables: LiveTables) -> None:
        self.tables = tables
        self.hook_writes: Sequence[HookWrite] = ()
        self.assets = tables.models
        self._rules = RelationRules(RelationsResponse())
        self._recorded: dict[PartitionName, InputRelation] = {}

    def load_relations(self, client: StoredDataClient, names: Sequence[PartitionName]) -> None:
        """Look up where these partitions of dbt models were built, before they are opened."""
        if names:
            request = RelationsRequest(
                sorted({name.asset for name in names}), list(names), realm=client.realm
            )
            known = fetch_relations(client, request)
            self._rules = RelationRules(known, self.assets)
            self._recorded = {PartitionName(each.asset, each.partition): each for each in known.inputs}

    def open_export(self, table: LiveTable, record: LatestRecord) -> StoredPartition:
        """Open an export's table for comparison with the record of its last build, whatever became of its model."""
        stored = DbtPartition(
            asset=table.asset, table=table, rules=self._rules, deferred_digest=record.digest
        )
        stored.hash_if_deferred()
        # Without a model, only the record shows that a view has replaced a table.
        if record.digest and VIEW_SUFFIX not in record.media_type:
            stored.content = table.content
        return stored

    def open_partition(
        self, name: str, partition: str, record: LatestRecord, *, is_inspection: bool
    ) -> StoredPartition:
        """Open the table of the current dbt target. An inspection also opens the recorded table, if that differs."""
        asset = self.assets[name]
        recorded = self._recorded.get(PartitionName(asset.name, partition))
        built = recorded.relation if recorded else None
        target = self.tables.find_target(asset, built)
        tables = [
            self.tables.open_table(asset, each, target) for each in (None, built if is_inspection else None)
        ]
        own = tables[0]
        readable = [table for table in tables if not table.description.error]
        if own.description.error and not own.description.is_missing:
            if is_inspection:
                raise ConfigError(own.description.error)
            return UnreadableDbtPartition(
                asset=asset, relation=own.relation, rules=self._rules, unreadable_reason=own.description.error
            )
        latest = tables[1]
        is_out_of_reach = bool(latest.description.error) and not latest.description.is_missing
        if not readable and is_out_of_reach and built is not None:
            # As for an export's other tables, try the target that built it, unless the command specifies a target.
            latest = tables[1] = self.tables.find_table(asset.name, asset.id, built) or latest
            is_out_of_reach = bool(latest.description.error) and not latest.description.is_missing
            readable = [] if latest.description.error else [latest]
        if not readable and is_out_of_reach:
            reason = f"The latest version is in {latest.relation.describe()}. {latest.description.error}"
            return StoredPartition(unreadable_reason=reason, is_record_out_of_reach=True)
        if not readable and is_inspection and record.actuation and not (record.digest or record.columns):
            return StoredPartition(skip_reason="its materialization created no table or view")
        if not readable:
            raise FileMissingError(own.description.error)
        stored = DbtPartition(asset=asset, table=readable[-1], rules=self._rules, recorded=recorded)
        stored.is_record_out_of_reach = is_out_of_reach
        if recorded is not None and own in readable and recorded.is_elsewhere(own.relation):
            stored.other = own
        if is_inspection:
            stored.hook_writes = self.hook_writes
            # When a table is renamed, its older partitions keep the records that name the old table.
            expected = [own] if partition else tables
            stored.unreadable_reason = _explain_dropped_table(expected, recorded) if recorded else ""
            stored.deferred_digest = "" if stored.table is stored.other else record.digest
            if not stored.table.description.is_metered:
                stored.hash_if_deferred()
        elif record.digest:
            stored.content = own.content
        elif not (partition or own.description.is_metered):
            stored.content = NOT_YET_HASHED
        return stored
