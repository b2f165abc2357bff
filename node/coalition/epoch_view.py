"""Builds the data that `comity coalition show` and `comity coalition sign` display about a coalition file.

The data covers the members, missing signatures, rules, and the changes in a draft epoch.

Rules and classes are shown for a single epoch, which references its policies by digest. The file also retains the
policies of earlier epochs, so that earlier votes can be verified, but those policies are not shown.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from comity.attestation.authority.epochs import (
    compute_fault_tolerance,
    compute_quorum_size,
    list_missing_mandatory_signers,
)
from comity.attestation.bundles.engine_ids import ENGINES
from comity.attestation.bundles.roots import Roots, compute_roots_fingerprint
from comity.attestation.policy.rules import ParsedRule, parse_rules
from comity.node.coalition.coalition_file import CoalitionFile, NodeEntry
from comity.node.coalition.epoch_signing import decode_epoch, list_signing_members, requires_ballot
from comity.node.coalition.fault_tolerance import describe_fault_tolerance
from comity.node.coalition.file_verification import CoalitionFileStatus, verify_coalition_file
from comity.node.coalition.table_terms import describe_table_terms
from comity.node.derived_state.list_settings import read_entry_list_settings, strip_list_settings
from comity.node.messages.reason_text import format_need, format_obligation
from comity.protocol.bodies.governance import (
    AssetRule,
    ColumnClass,
    Epoch,
    Export,
    Policy,
    Recognition,
    Taxonomy,
)
from comity.protocol.bodies.outcome import Need, Obligation
from comity.protocol.errors import ConfigError, DecodeError
from comity.protocol.pooling.terms import TableTerms
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.envelope import SignedRecord

JsonObject = dict[str, Any]


# Members and signatures


def summarize_coalition_status(file: CoalitionFile) -> JsonObject:
    """Verify every record in a coalition file, and summarize its members and missing signatures as JSON.

    Raises:
        `ConfigError`: if a record fails verification.
    """
    _, status = verify_coalition_file(file)
    newest = file.latest_epoch_or_draft
    body = decode_epoch(newest) if newest is not None else None
    count = len(body.members) if body is not None else 0
    return {
        "name": file.name,
        "coalition": file.coalition.hex() if file.coalition is not None else "",
        "state": "draft" if file.draft is not None else "founded" if file.epochs else "gathering",
        "complete": status.is_complete and file.draft is None,
        "epoch": status.epoch.number if status.epoch is not None else None,
        "draft": file.draft.header.number if file.draft is not None else None,
        "members": _summarize_members(file, status, newest) if newest is not None else [],
        "unsigned": list(status.unsigned),
        "ballot": file.draft is not None and requires_ballot(file.draft),
        "needed": _count_required_signatures(file),
        "own_missing": _list_missing_required_signers(file),
        "uncertified": list(status.uncertified),
        "missing": list(status.missing),
        "quorum": max(body.quorum, compute_quorum_size(count)) if body is not None else 0,
        "faults_tolerated": compute_fault_tolerance(count) if count else 0,
        "tolerance": describe_fault_tolerance(count, body.quorum) if body is not None else "",
        "started": body.started if body is not None else 0,
        "policies": [record.header.name for record in _list_policy_records(file, body)]
        if body is not None
        else [],
        "publishers": list(body.publishers) if body is not None else [],
        "fingerprint": compute_roots_fingerprint(file.build_roots()).hex() if file.epochs else "",
    }


def _count_required_signatures(file: CoalitionFile) -> int:
    """Return how many current members must sign a coalition file's draft epoch.

    All of them must sign, unless the latest epoch enables ballots, in which case a quorum is enough. The result is 0 if
    there is no draft, or if the draft is the coalition's first epoch.
    """
    if file.draft is None or not file.epochs:
        return 0
    before = decode_epoch(file.epochs[-1])
    return (
        max(before.quorum, compute_quorum_size(len(before.members)))
        if before.ballot_keys
        else len(before.members)
    )


def _list_missing_required_signers(file: CoalitionFile) -> list[str]:
    """List the members whose signature on the draft epoch is mandatory and still missing.

    By default, every member must sign. If the coalition uses ballots, which let a quorum change the epoch, a signature
    is mandatory only for the members that the draft adds or changes.
    """
    if file.draft is None or not file.epochs:
        return []
    return [
        *list_missing_mandatory_signers(decode_epoch(file.epochs[-1]), decode_epoch(file.draft), file.draft)
    ]


def _summarize_members(
    file: CoalitionFile, status: CoalitionFileStatus, newest: SignedRecord
) -> list[JsonObject]:
    nodes: Mapping[str, Sequence[NodeEntry]] = {entry.id: entry.nodes for entry in file.members}
    body = decode_epoch(newest)
    signed = list_signing_members(newest, body, *map(decode_epoch, file.epochs[-2:]))
    return [
        {
            "member": member.id,
            "signed": member.id in signed,
            "nodes": [
                {
                    "node": node.node,
                    "addresses": list(node.addresses),
                    "certified": node.node not in status.uncertified,
                }
                for node in nodes.get(member.id, ())
            ],
        }
        for member in body.members
    ]


# Rules


def summarize_epoch(file: CoalitionFile, epoch: SignedRecord) -> JsonObject:
    """Summarize one epoch as JSON: members, quorum, engines, taxonomy, and each policy's rules and classes."""
    body = decode_epoch(epoch)
    count = len(body.members)
    return {
        "epoch": epoch.header.number,
        "members": [
            {"member": m.id, "namespaces": list(m.namespaces), "keys": [key.value.hex() for key in m.keys]}
            for m in body.members
        ],
        "n": count,
        "f": compute_fault_tolerance(count),
        "quorum": max(body.quorum, compute_quorum_size(count)),
        "ballots": bool(body.ballot_keys),
        "publishers": list(body.publishers),
        "engines": [engine.hex() for engine in body.engines],
        "engine_accepted": any(engine in ENGINES for engine in body.engines),
        "classes": summarize_authority_classes(get_epoch_taxonomy(file, epoch)),
        "policies": [_summarize_policy(record) for record in _list_policy_records(file, body)],
        "missing": list_missing_policy_records(file, epoch),
    }


def list_missing_policy_records(file: CoalitionFile, epoch: SignedRecord) -> list[str]:
    """Describe each taxonomy or policy record that an epoch references but the coalition file does not contain."""
    return [
        f"{kind} {digest.hex()[:16]} for epoch {epoch.header.number}"
        for kind, digest in decode_epoch(epoch).list_taxonomy_and_policies()
        if _find_record_by_body_digest(file, kind, digest) is None
    ]


def _find_record_by_body_digest(file: CoalitionFile, kind: str, digest: bytes) -> SignedRecord | None:
    """Return the record of the given kind whose body has `digest`, or `None`.

    The records are sorted by ID, so if several match, the one with the smallest ID is returned.
    """
    return next((r for r in file.get_records_by_kind(kind) if r.header.body.digest == digest), None)


def _list_policy_records(file: CoalitionFile, body: Epoch) -> list[SignedRecord]:
    """List the policy records that an epoch references, in the epoch's order, skipping any that the file lacks."""
    records = (_find_record_by_body_digest(file, "policy", digest) for digest in body.policies)
    return [record for record in records if record is not None]


def get_epoch_policies(file: CoalitionFile, epoch: SignedRecord) -> dict[str, Policy]:
    """Return the policies of an epoch that the coalition file contains, keyed by name."""
    return {
        record.header.name: _decode_record_body(record, Policy)
        for record in _list_policy_records(file, decode_epoch(epoch))
    }


def get_epoch_taxonomy(file: CoalitionFile, epoch: SignedRecord) -> Taxonomy | None:
    """Return an epoch's taxonomy, or `None` if the coalition file does not contain it."""
    record = _find_record_by_body_digest(file, "taxonomy", decode_epoch(epoch).taxonomy)
    return _decode_record_body(record, Taxonomy) if record is not None else None


def _decode_record_body[B: CanonicalStruct](record: SignedRecord, body_type: type[B]) -> B:
    try:
        return decode_body(record, body_type)
    except DecodeError as exc:
        kind = record.header.kind
        member = record.header.member
        raise ConfigError(f"Can't read {kind} record {record.id.hex()[:16]} from {member}: {exc}") from exc


def summarize_authority_classes(taxonomy: Taxonomy | None) -> list[JsonObject]:
    return [
        {"name": c.name, "weight": c.weight, "issuers": list(c.issuers), "within": c.within or ""}
        for c in (taxonomy.classes if taxonomy is not None else ())
    ]


def _summarize_policy(record: SignedRecord) -> JsonObject:
    policy = _decode_record_body(record, Policy)
    analysis = parse_rules(policy.rules)
    return {
        "name": record.header.name,
        "weight_min": policy.weight_min,
        "observation_weight": policy.observation_weight,
        "observers": list(policy.observers),
        "rules": [_summarize_rule(parsed_rule, policy.sentences) for parsed_rule in analysis.rules],
        "problems": [str(problem) for problem in analysis.problems],
        "assets": [
            _summarize_asset_entry(rule) | read_entry_list_settings(policy.rules, rule.pattern)
            for rule in policy.assets
        ],
        "purposes": [
            {"name": p.name, "columns": list(p.columns), "ways": list(p.ways)} for p in policy.purposes
        ],
        "releases": [
            {"data_class": r.data_class, "recipients": list(r.recipients), "approvals": list(r.approvals)}
            | ({"each_version": True} if r.each_version else {})
            | ({"approvers": list(r.approvers)} if r.approvers else {})
            for r in policy.releases
        ],
        "sealed": list(policy.sealed),
        "closed": list(policy.closed),
        "column_classes": _summarize_column_classes(policy.column_classes),
        "recognises": [_summarize_recognition(entry) for entry in policy.recognises],
        "tables": [_summarize_table_definition(terms) for terms in policy.tables],
        "text": policy.rules,
    }


def _summarize_table_definition(terms: TableTerms) -> JsonObject:
    fields = msgspec.structs.asdict
    table: JsonObject = msgspec.json.decode(
        msgspec.json.encode(fields(terms) | {"columns": [*map(fields, terms.columns)]})
    )
    return table | {"words": describe_table_terms(terms)}


def _summarize_recognition(entry: Recognition) -> JsonObject:
    roots = Roots(**{name: getattr(entry, name) for name in Roots.__struct_fields__})
    return {
        "coalition": entry.coalition.hex(),
        "name": entry.name,
        "epoch": entry.epoch_number,
        "fingerprint": compute_roots_fingerprint(roots).hex(),
        "tier": entry.tier,
        "classes": entry.classes,
        "until": entry.not_after,
    }


def _summarize_rule(parsed_rule: ParsedRule, sentences: Mapping[str, str]) -> JsonObject:
    rule = parsed_rule.rule
    effects = parsed_rule.rule.effects
    return {
        "id": rule.id,
        "mode": "permit" if rule.effect == "permit" else effects.mode.value,
        "reason": effects.reason,
        "sentence": sentences.get(rule.id, ""),
        "actions": list(rule.actions),
        "always": rule.unconditional,
        "needs": [_describe_need_or_obligation(need) for need in effects.needs],
        "obliges": [_describe_need_or_obligation(requirement) for requirement in effects.obliges],
        "text": parsed_rule.statement.text.strip(),
    }


def _describe_need_or_obligation(requirement: Need | Obligation) -> str:
    """Describe in plain text a rule's obligation, or its need (a requirement such as an approval).

    If there is no message for that kind of obligation or need, its code and parameters are shown instead.
    """
    parameters = requirement.parameters
    message = (format_need if isinstance(requirement, Need) else format_obligation)(
        requirement.code, parameters
    )
    parameters_text = ", ".join(f"{name}={value}" for name, value in sorted(parameters.items()))
    return message or (f"{requirement.code}({parameters_text})" if parameters_text else requirement.code)


def _summarize_asset_entry(rule: AssetRule) -> JsonObject:
    return {
        "pattern": rule.pattern,
        "data_class": rule.data_class,
        "rows_by": rule.rows_by,
        "unbound": rule.get_unhashed_read_access(),
        "columns": _summarize_column_classes(rule.columns),
        "column_classes": _summarize_column_classes(rule.column_classes),
        **({"subject": rule.subject} if rule.subject else {}),
        **({"declared_recipient": rule.declared_recipient} if rule.declared_recipient else {}),
    } | ({"export": _summarize_export(rule.export)} if rule.export is not None else {})


def _summarize_column_classes(columns: Iterable[ColumnClass]) -> list[JsonObject]:
    return [{"name": column.name, "class": column.column_class} for column in columns]


def _summarize_export(export: Export) -> JsonObject:
    """Return an export's settings as JSON, using the key names from `policy.toml`."""
    return {
        "keep": ["*"] if export.any_column else list(export.columns),
        "keep_personal": list(export.personal),
        "plain": list(export.plain),
        "replaced": [*export.replaced, *(f"class:{name}" for name in export.replaced_classes)],
        "lifts": list(export.lifts),
        "withhold": list(export.withheld),
    }


# Changes in a draft


def list_draft_changes(file: CoalitionFile) -> list[JsonObject]:
    """List the changes from a coalition file's latest epoch to its draft, or nothing if either one is missing."""
    if file.draft is None or not file.epochs:
        return []
    return diff_epochs(summarize_epoch(file, file.epochs[-1]), summarize_epoch(file, file.draft))


def diff_epochs(before: JsonObject, after: JsonObject) -> list[JsonObject]:
    """List the differences between two epoch summaries returned by `summarize_epoch`.

    Each difference has the keys `what`, `name`, `change` (added, removed, or changed), `before`, and `after`. Rules are
    matched by ID. Digests can't be compared, because every record body gets a new salt.
    """
    rows = _diff_entries("member", "member", before["members"], after["members"])
    for what in ("ballots", "quorum", "publishers", "engines"):
        if before[what] != after[what]:
            rows.append(_build_change(what, "", "changed", before[what], after[what]))
    rows += _diff_entries("class", "name", before["classes"], after["classes"])
    old = {policy["name"]: policy for policy in before["policies"]}
    new = {policy["name"]: policy for policy in after["policies"]}
    for name in old:
        if name not in new:
            rows.append(_build_change("policy", name, "removed", old[name]["text"], ""))
    for name, policy in new.items():
        if name in old:
            rows += _diff_policies(old[name], policy)
        else:
            rows.append(_build_change("policy", name, "added", "", policy["text"]))
    # Recognitions and tables apply across all policies, so adding or removing a policy must not hide changes to them.
    recognitions = ([row for policy in side.values() for row in policy["recognises"]] for side in (old, new))
    rows += _diff_entries("recognition", "coalition", *(reversed(entries) for entries in recognitions))
    tables = ([table for policy in side.values() for table in policy["tables"]] for side in (old, new))
    rows += _diff_entries("table", "name", *map(reversed, tables))
    return rows


def _diff_policies(old: JsonObject, new: JsonObject) -> list[JsonObject]:
    name = new["name"]
    rows = _diff_entries("rule", "id", old["rules"], new["rules"], prefix=f"{name}/", text="text")
    if not rows and strip_list_settings(old["text"]) != strip_list_settings(new["text"]):
        rows.append(
            _build_change("rules", name, "changed", old["text"], new["text"])
            | {"note": "only comments, whitespace, or rule order changed"}
        )
    with_sentence = [[rule for rule in policy["rules"] if rule["sentence"]] for policy in (old, new)]
    rows += _diff_entries("sentence", "id", *with_sentence, prefix=f"{name}/", text="sentence")
    rows += _diff_entries("asset", "pattern", old["assets"], new["assets"], prefix=f"{name}/")
    order = [[rule["pattern"] for rule in policy["assets"]] for policy in (old, new)]
    if sorted(order[0]) == sorted(order[1]) and order[0] != order[1]:
        # Order matters, because an asset uses the first entry whose pattern matches it.
        rows.append(_build_change("order of assets", name, "changed", order[0], order[1]))
    rows += _diff_entries("purpose", "name", old["purposes"], new["purposes"], prefix=f"{name}/")
    for what in (
        "weight_min",
        "observation_weight",
        "observers",
        "releases",
        "sealed",
        "closed",
        "column_classes",
    ):
        if old[what] != new[what]:
            rows.append(_build_change(what, name, "changed", old[what], new[what]))
    return rows


def _diff_entries(
    what: str,
    key_field: str,
    old: Iterable[JsonObject],
    new: Iterable[JsonObject],
    *,
    prefix: str = "",
    text: str = "",
) -> list[JsonObject]:
    """List the entries that were added, removed, or changed between `old` and `new`, matching them by `key_field`.

    If `text` is set, it is the name of the only field that is compared in each entry.
    """
    old_by_key = {entry[key_field]: entry for entry in old}
    new_by_key = {entry[key_field]: entry for entry in new}

    def get_compared_value(entry: JsonObject) -> Any:
        return entry[text] if text else {name: value for name, value in entry.items() if name != key_field}

    rows = [
        _build_change(what, prefix + key, "removed", get_compared_value(old_by_key[key]), "")
        for key in old_by_key
        if key not in new_by_key
    ]
    for key, entry in new_by_key.items():
        if key not in old_by_key:
            rows.append(_build_change(what, prefix + key, "added", "", get_compared_value(entry)))
        elif get_compared_value(old_by_key[key]) != get_compared_value(entry):
            rows.append(
                _build_change(
                    what,
                    prefix + key,
                    "changed",
                    get_compared_value(old_by_key[key]),
                    get_compared_value(entry),
                )
            )
    return rows


def _build_change(what: str, name: str, change: str, before: Any, after: Any) -> JsonObject:
    return {"what": what, "name": name, "change": change, "before": before, "after": after}
