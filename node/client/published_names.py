"""The names that the OpenAPI document and the MCP tool schemas publish, where they differ from the Python names.

Clients are generated from these documents, so a published name never changes. If you rename a route handler or an API
type, add its published name here. `tests/test_contracts.py` fails if you forget.
"""

from __future__ import annotations

from typing import Any, Final, cast

OPERATION_NAMES: Final = {
    "POST /v1/steps": "submit",
    "GET /v1/steps/{intent}": "step",
    "GET /v1/steps/{intent}/columns": "columns",
    "POST /v1/contact-columns": "contact_columns",
    "POST /v1/returned-columns": "returned_columns",
    "POST /v1/reads": "read",
    "POST /v1/table-reads": "table_read",
    "POST /v1/starts": "start",
    "POST /v1/actuations": "actuate",
    "POST /v1/failures": "failure",
    "POST /v1/discards": "discard",
    "POST /v1/refusals": "refusal",
    "POST /v1/publications": "publication",
    "POST /v1/releases": "release",
    "GET /v1/kept-results": "kept_results",
    "GET /v1/out-of-date": "old",
    "POST /v1/deletions": "deletion",
    "POST /v1/explanations": "explain",
    "GET /v1/governed-assets": "governed_assets",
    "GET /v1/partner-assets": "partner_assets",
    "POST /v1/checks": "check",
    "POST /v1/values": "values",
    "POST /v1/launches": "launch",
    "POST /v1/launches/standings": "standings",
    "GET /v1/launches/held": "held",
    "POST /v1/launches/ended": "ended",
    "GET /v1/agent-credentials/{key}": "credentials",
    "POST /v1/agent-calls": "call",
    "GET /v1/agents": "agents",
    "GET /v1/agents/{name}": "agent",
    "GET /v1/members/{member}/votes": "votes",
    "POST /v1/fetches": "fetch",
    "POST /v1/checkpoints": "checkpoint",
    "POST /v1/subject-keys": "key",
    "POST /v1/subject-indexes": "part",
    "POST /v1/challenges": "challenges",
    "POST /v1/evidence": "give",
    "POST /v1/keys": "input_keys",
    "GET /v1/offered-tables": "offered_tables",
    "POST /v1/questions": "ask",
    "POST /v1/site-answers": "collect",
    "POST /v1/pooled": "pooled",
    "POST /v1/shared-files": "file_part",
    "GET /v1/steps/{intent}/files": "partner_files",
    "POST /v1/file-ranges": "fetch",
    "POST /v1/sealed-versions": "sealed_versions",
    "GET /v1/shares": "list_shares",
    "GET /v1/indexed-versions": "versions",
    "GET /v1/status": "status",
    "GET /v1/coalition": "coalition",
    "GET /v1/credentials": "credentials",
    "GET /v1/revocations": "taken_back",
    "GET /v1/intents": "intents",
    "GET /v1/intents/{intent}": "intent",
    "GET /v1/decisions": "decisions",
    "GET /v1/decisions/{decision}": "decision",
    "GET /v1/workings/{named}": "workings_of",
    "GET /v1/waiting": "waiting",
    "GET /v1/records/{record}": "record",
    "GET /v1/proposals": "proposals",
    "GET /v1/departures/{member}": "departures",
    "GET /v1/transitions": "transitions",
    "GET /v1/releases": "copies_agreed",
    "GET /v1/ids/{beginning}": "ids",
    "GET /v1/lineage/{name}": "lineage",
    "GET /v1/bundles/{name}": "bundle",
    "GET /v1/verifications/{name}": "said",
    "GET /v1/why/{name}": "because",
    "GET /v1/uses/{name}": "uses",
    "GET /v1/results/{name}": "result",
    "GET /v1/made-from/{name}": "made_from",
    "GET /v1/observations": "observations",
    "GET /v1/exports": "exports",
    "GET /v1/endings": "endings",
    "GET /v1/owner-policies": "consents",
    "POST /v1/page-links": "page_link",
    "POST /v1/policy-trials/explanations": "explain",
    "POST /v1/policy-trials/decisions": "decisions",
    "GET /v1/code/statements": "code_statements",
    "POST /v1/code": "code",
    "POST /v1/records": "submit",
    "POST /v1/looks": "looks",
    "GET /v1/withheld": "withheld",
    "POST /v1/intents/withdrawals": "withdraw",
    "POST /v1/verifications": "verify",
    "POST /v1/verifications/withdrawals": "withdraw_verification",
    "POST /v1/code/files": "code_files",
    "POST /v1/offers": "offer",
    "POST /v1/offer-changes": "change_offer",
    "GET /v1/offers": "own_offers",
    "GET /v1/questions": "questions",
    "GET /v1/figures/{version}": "figures",
    "POST /v1/shares": "change_share",
    "POST /v1/proposals": "propose",
    "POST /v1/proposals/withdrawals": "withdraw",
    "POST /v1/invitations": "invite",
    "GET /metrics": "metrics",
}
"""The prefix of each route's `operationId`. Other routes use the name of their handler."""

SCHEMA_NAMES: Final[dict[str, str]] = {}
"""The schema name for each class name. Other classes are published under their own name."""


def publish_schemas(schemas: dict[str, Any]) -> dict[str, Any]:
    """Return JSON schemas that are keyed by class name under their published names, with updated references."""
    return {SCHEMA_NAMES.get(name, name): publish_references(schema) for name, schema in schemas.items()}


def publish_references(value: Any) -> Any:
    """Return a copy of part of a JSON schema, with published names in every `$ref` and `title`."""
    if isinstance(value, list):
        return [publish_references(item) for item in cast("list[object]", value)]
    if not isinstance(value, dict):
        return value
    published = {key: publish_references(item) for key, item in cast("dict[str, Any]", value).items()}
    for key in ("$ref", "title"):
        if isinstance(published.get(key), str):
            prefix, slash, name = published[key].rpartition("/")
            published[key] = prefix + slash + SCHEMA_NAMES.get(name, name)
    return published
