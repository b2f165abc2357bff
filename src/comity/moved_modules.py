"""The earlier names of modules. An import through one of them gives the module under its present name."""

import importlib
import sys
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

MOVED: Final = {
    "attestation.authority.parking": "attestation.authority.waiting_records",
    "attestation.authority.recognised": "attestation.authority.recognised_coalitions",
    "attestation.evidence.choosing": "attestation.evidence.needed_endorsements",
    "attestation.evidence.reading": "attestation.evidence.byte_readers",
    "attestation.judgement.following": "attestation.judgement.inherited_classes",
    "attestation.machines.aftermath": "attestation.machines.invalidation",
    "attestation.machines.gathering": "attestation.machines.records_for_ask",
    "attestation.machines.pursuit": "attestation.machines.pending_intent",
    "attestation.machines.succession": "attestation.machines.next_epoch",
    "attestation.policy.classification": "attestation.policy.classification_lint",
    "attestation.policy.diagnosis": "attestation.policy.cedar_errors",
    "attestation.policy.places": "attestation.policy.text_positions",
    "attestation.policy.value_doubts": "attestation.policy.masking_lint",
    "dagster_bridge.gate.written": "dagster_bridge.gate.output_metadata",
    "gossip.dialling": "gossip.tcp_connection",
    "node.agents.looks": "node.agents.result_rows",
    "node.agents.telling": "node.agents.tool_answers",
    "node.api.coalition_meant": "node.api.request_coalition",
    "node.api.coalitions_out": "node.api.unavailable_coalitions",
    "node.api.worker_bounds": "node.api.worker_scope",
    "node.asking": "node.signing.asking",
    "node.audit.first_form": "node.audit.rows_v1",
    "node.audit.past": "node.audit.past_governance",
    "node.audit.question": "node.audit.row_filter",
    "node.audit.requests": "node.audit.rows_from_records",
    "node.audit.verdict": "node.audit.log_verdict",
    "node.cli.membership.consequences": "node.cli.membership.epoch_effects",
    "node.cli.operating.old_files": "node.cli.operating.node_prune_out_of_date",
    "node.cli.operating.old_snapshots": "node.cli.operating.node_prune_snapshots",
    "node.client.dagster_webserver": "node.launching.dagster_webserver",
    "node.client.earlier_values": "protocol.deciding.replaced_values",
    "node.client.engine_types": "protocol.bodies.engine_media_types",
    "node.client.memory_folder": "node.host.memory_folder",
    "node.client.observed": "node.client.audit_mode",
    "node.client.outgoing_http": "node.host.outgoing_http",
    "node.client.process_lock": "node.host.process_lock",
    "node.client.sql": "node.sql_tracing",
    "node.client.sql.columns": "node.sql_tracing.columns",
    "node.client.sql.dbt_forecast": "node.sql_tracing.dbt_forecast",
    "node.client.sql.dbt_manifest": "node.sql_tracing.dbt_manifest",
    "node.client.sql.rewrites": "node.sql_tracing.rewrites",
    "node.client.sql.sources": "node.sql_tracing.sources",
    "node.client.sql.tables": "node.sql_tracing.tables",
    "node.client.sql.tracing": "node.sql_tracing.tracing",
    "node.client.subject_client": "node.subjects.subject_client",
    "node.client.subject_index": "node.subjects.subject_index",
    "node.client.ticket_tags": "node.launching.ticket_tags",
    "node.coalition.left_open": "node.coalition.unclassed_columns",
    "node.coalition.meeting": "node.coalition.connectivity",
    "node.coalition.reach_notes": "node.coalition.covered_asset_notes",
    "node.coalition.successors": "node.coalition.next_epoch_drafts",
    "node.coalition.tolerance": "node.coalition.fault_tolerance",
    "node.core.aftermath": "node.core.invalidation",
    "node.core.answering": "node.core.peer_requests",
    "node.core.choosing": "node.core.next_epoch",
    "node.core.crossed": "node.core.crossings",
    "node.core.reach": "node.core.covered_assets",
    "node.core.restored": "node.core.restored_credentials",
    "node.core.statements": "node.core.agent_sql",
    "node.core.unsettled": "node.core.versions_to_recheck",
    "node.facts.bounds": "node.facts.record_limits",
    "node.facts.declined": "node.facts.declined_approvals",
    "node.facts.entitlements": "node.facts.approvers",
    "node.facts.looks": "node.facts.result_viewers",
    "node.facts.observations": "node.facts.audit_mode_outcomes",
    "node.facts.replaced_since": "node.facts.newly_masked_columns",
    "node.facts.standings": "node.facts.intent_status",
    "node.facts.targets": "node.facts.record_lookup",
    "node.facts.unconfirmed": "node.facts.unconfirmed_restore",
    "node.facts.unnamed_runs": "node.facts.automation_credentials",
    "node.intents.deciding.meet": "node.intents.deciding.joint_decision",
    "node.intents.drafting.authorities": "node.intents.drafting.credentials_and_tickets",
    "node.intents.drafting.border": "node.intents.drafting.crossings",
    "node.intents.drafting.deciders": "node.intents.drafting.deciding_coalitions",
    "node.intents.drafting.ways": "node.intents.drafting.execution_modes",
    "node.intents.runs.holding": "node.intents.runs.holding_runs",
    "node.intents.runs.observing": "node.intents.runs.audit_mode",
    "node.intents.work.earlier": "node.intents.work.masked_inputs",
    "node.intents.work.old_versions": "node.intents.work.out_of_date_versions",
    "node.intents.work.periods": "node.intents.work.withdrawal_periods",
    "node.intents.work.replacements": "node.intents.work.masking_lineage",
    "node.intents.work.reports": "node.intents.work.verifications",
    "node.maintenance.renewal": "node.maintenance.key_renewal",
    "node.maintenance.set_back": "node.maintenance.disk_set_back",
    "node.maintenance.twins": "node.maintenance.coalition_store_repair",
    "node.messages.misfits": "node.messages.validation_errors",
    "node.orchestrator_http": "node.launching.dagster_webserver",
    "node.signing_hand": "node.signing.hand",
    "node.views.listings": "node.views.paging",
    "node.views.meeting_now": "node.views.connectivity",
    "node.views.observations": "node.views.audit_mode_report",
    "node.views.vote_workings": "node.views.evaluation_traces",
    "node.views.wrong_versions": "node.views.invalidated_versions",
    "protocol.accountability": "protocol.bodies.accountability",
    "protocol.bundle": "protocol.exchange.bundle",
    "protocol.column_classes": "protocol.deciding.column_classes",
    "protocol.contradictions": "protocol.bodies.contradictions",
    "protocol.control": "protocol.bodies.control_changes",
    "protocol.editions": "protocol.deciding.editions",
    "protocol.encoding": "protocol.writing.encoding",
    "protocol.envelope": "protocol.writing.envelope",
    "protocol.evidence": "protocol.deciding.evidence",
    "protocol.execution": "protocol.bodies.execution",
    "protocol.extracts": "protocol.deciding.extracts",
    "protocol.frames": "protocol.exchange.frames",
    "protocol.governance": "protocol.bodies.governance",
    "protocol.governance_state": "protocol.deciding.governance_state",
    "protocol.identifiers": "protocol.writing.identifiers",
    "protocol.kinds": "protocol.writing.kinds",
    "protocol.measuring": "protocol.writing.encoded_size",
    "protocol.notices": "protocol.exchange.notices",
    "protocol.outcome": "protocol.bodies.outcome",
    "protocol.records": "protocol.writing.body_decoding",
    "protocol.relied": "protocol.deciding.relied_records",
    "protocol.reviews": "protocol.deciding.code_reviews",
    "protocol.sealing": "protocol.exchange.sealing",
    "protocol.sidecar": "protocol.exchange.sidecar",
    "protocol.spelling": "protocol.writing.spelling",
    "protocol.state": "protocol.deciding.state",
    "protocol.tickets": "protocol.deciding.launch_tickets",
    "protocol.toml_document": "protocol.writing.toml_document",
    "protocol.toml_values": "protocol.writing.toml_values",
    "protocol.unread_records": "protocol.deciding.unread_records",
    "protocol.value_obligations": "protocol.deciding.value_obligations",
    "protocol.verified": "protocol.writing.verified",
    "protocol.vouchers": "protocol.deciding.vouchers",
    "protocol.ways": "protocol.deciding.ways",
    "steps.agent_queries.described": "steps.agent_queries.table_schema",
    "steps.agent_queries.looks": "steps.agent_queries.result_rows",
    "steps.agent_queries.walls": "steps.agent_queries.confinement",
    "steps.course.comparing": "steps.course.column_copies",
    "steps.course.left_out": "steps.course.withheld_messages",
    "steps.engines.looking": "steps.engines.step_written_tables",
    "steps.exec.command": "steps.exec.child_processes",
    "steps.lakes.fitting": "steps.lakes.schema_fitting",
    "steps.lakes.in_files": "steps.lakes.hidden_columns",
    "steps.permits.chance": "steps.permits.chance_matches",
    "steps.permits.names": "steps.permits.column_names",
    "steps.permits.replacing": "steps.permits.masking",
    "steps.permits.same_kind": "steps.permits.original_types",
    "steps.pooling.blurring": "steps.pooling.cell_ranges",
    "steps.storage.files.in_place": "steps.storage.files.sealing_in_place",
    "steps.storage.unpromoted": "steps.storage.samples_and_previews",
    "steps.tables.csv_written": "steps.tables.csv_normalizing",
}


class _PresentModule(Loader):
    def exec_module(self, module: ModuleType) -> None:
        old_name = module.__name__.removeprefix("comity.")
        present = importlib.import_module(f"comity.{MOVED[old_name]}")
        if old_name == "node.signing_hand":
            _fill_signing_hand(module, present)
        elif hasattr(present, "__path__"):
            # With the present path, Python would load the package's modules a second time.
            module.__path__ = []
        else:
            sys.modules[module.__name__] = present


def _fill_signing_hand(module: ModuleType, present: ModuleType) -> None:
    """This module had two more names, one of them with its arguments in another order."""

    def whole_pattern(member: str, text: str) -> object:
        return importlib.import_module("comity.protocol.writing.spelling").whole_pattern(text, member=member)

    public = {name: value for name, value in vars(present).items() if not name.startswith("_")}
    vars(module).update(public, DAY_S=86_400, whole_pattern=whole_pattern)


def spec_of(name: str) -> ModuleSpec | None:
    return ModuleSpec(name, _PresentModule()) if name.removeprefix("comity.") in MOVED else None
