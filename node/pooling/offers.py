"""Validates, signs, and withdraws a site's offers of tables for pooled queries (`comity offer`).

The module also locates each offer's data, and its history of the responses that the site has sent. These functions run
on the worker thread.
"""

from __future__ import annotations

import secrets
from dataclasses import replace
from pathlib import Path

import msgspec

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.state_machines.pooling import (
    OfferRecord,
    get_current_pool_tables,
    get_latest_offers,
    is_withdrawn,
)
from comity.node.agents.tables import QueryTable, find_latest_table, require_extractable_table
from comity.node.client.pool_schemas import OfferRequest
from comity.node.client.problems import RequestRefusedError, format_truncated_list
from comity.node.client.runner_pipe import OfferedData
from comity.node.client.step_schemas import StepRequest
from comity.node.clock import DAY_S
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import is_asset_governed, require_governance, resolve_asset_id
from comity.node.derived_state.automation_credentials import get_default_credential_id
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults, resolve_step_credential
from comity.node.intents.drafting.purposes import resolve_purpose
from comity.node.messages.validation_errors import describe_validation_error
from comity.node.node_dir import data_keys, pool_files
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.bodies.governance import Revocation
from comity.protocol.pooling.records import Offer, compute_terms_digest
from comity.protocol.pooling.terms import TableTerms
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import DIGEST_BYTES, PRODUCTION, get_member_id, sha256


def build_offer_refusal(message: str, hint: str = "") -> RequestRefusedError:
    return RequestRefusedError("offer_refused", message, 409, hint)


def find_own_offer(core: CoalitionCore, table: str) -> OfferRecord | None:
    return get_latest_offers(core.record_set, table).get(core.identity.member)


def normalize_offer_columns(request: OfferRequest, terms: TableTerms) -> OfferRequest:
    """Return an offer request whose column names are spelled as in the coalition's table definition.

    Raises:
        `RequestRefusedError`: if the request refers to a column that the definition doesn't have.
    """
    names = {name.casefold(): name for name in terms.names}
    for name in (*request.columns, *request.values, *request.lacks):
        if name.casefold() not in names:
            raise build_offer_refusal(
                f"The table definition of {terms.name} has no column {name}. Its columns are:"
                f" {format_truncated_list(terms.names)}"
            )
    omitted = sorted({names[name.casefold()] for name in request.lacks})
    if terms.person in omitted:
        raise build_offer_refusal(
            f"The column {terms.person} cannot be omitted, because Comity uses it to count individuals."
        )
    return replace(
        request,
        columns={names[name.casefold()]: local_name for name, local_name in request.columns.items()},
        values={names[name.casefold()]: values for name, values in request.values.items()},
        lacks=omitted,
    )


def draft_offer(core: CoalitionCore, home: NodeDirectory, request: OfferRequest) -> tuple[Offer, bool]:
    """Validate a request to offer a table for pooled queries, and build the offer without signing it.

    Returns:
        The offer, and whether a new response history must be created for it. A response history tracks the responses
            that the site has sent, in order to protect small groups.

    Raises:
        `RequestRefusedError`: if the request sets a lower minimum group size or a higher daily query limit than the
            coalition's definition of the table. Also raised if the request names a member or an authority class that
            the coalition doesn't have.
    """
    terms = get_current_pool_tables(core.record_set)[request.table]
    classes = [entry.name for entry in require_governance(core).taxonomy.classes]
    if 0 < request.least_group < terms.least_group:
        raise build_offer_refusal(
            f"The table definition requires a minimum group size of {terms.least_group}. A site can raise"
            " this minimum but not lower it."
        )
    if request.questions_per_day > terms.questions_per_day:
        raise build_offer_refusal(
            f"The table definition allows {terms.questions_per_day} queries per day. A site can lower this"
            " limit but not raise it."
        )
    if request.approval not in ("", *classes):
        raise build_offer_refusal(
            f"{core.name} has no authority class {request.approval}. Its authority classes are:"
            f" {format_truncated_list(classes)}"
        )
    if others := set(request.askers) - core.record_set.epoch.members.keys():
        raise build_offer_refusal(f"{min(others)} is not a member of {core.name}.")
    if request.days < 1:
        raise build_offer_refusal("An offer must be valid for at least one day.")
    # Check the automation credential now, because each response is computed by a step that runs under it.
    resolve_step_credential(
        core, StepRequest("", "", "", "", "", []), StepDefaults("", get_default_credential_id(core))
    )
    history_id = _find_existing_history_id(core, home, request)
    offer = Offer(
        NO_SALT,
        terms.name,
        compute_terms_digest(terms),
        core.clock.now() + request.days * DAY_S,
        request.least_group or terms.least_group,
        request.questions_per_day or terms.questions_per_day,
        history_id or secrets.token_bytes(DIGEST_BYTES),
        tuple(sorted(set(request.askers))),
        request.approval or None,
        tuple(request.lacks),
        cut=core.clock.now() if request.cut else 0,
    )
    try:
        return msgspec.convert(msgspec.structs.asdict(offer), Offer), history_id is None
    except msgspec.ValidationError as exc:
        raise RequestRefusedError("form_invalid", describe_validation_error(exc), 422) from exc


def _find_existing_history_id(
    core: CoalitionCore, home: NodeDirectory, request: OfferRequest
) -> bytes | None:
    """Return the ID of the response history that a new offer must continue, or `None` if there is none.

    A response history tracks the responses to pooled queries that a site has sent, in order to protect small groups. A
    new offer inherits the history of an earlier offer, even a withdrawn one, in either of these cases:

    - Both offers use the same table name in the same coalition.
    - Both offers use the same file or asset, in any coalition.
    """
    history_ids: set[bytes] = set()
    for offer in (
        offer for coalition in core.coalitions for offer in coalition.record_set.list_by_type(Offer)
    ):
        if offer.member != core.identity.member:
            continue
        earlier = pool_files.load_offer_details(home, offer.id)
        has_same_data = earlier is not None and get_source_name(core, earlier) == get_source_name(
            core, request
        )
        if has_same_data or (offer.header.coalition, offer.body.table) == (core.coalition, request.table):
            history_ids.add(offer.body.memory)
    if len(history_ids) > 1:
        raise build_offer_refusal(
            "This data was previously offered under a different name, and different data was offered as"
            f" {request.table}. Each of those offers has its own history of responses, which protects small"
            " groups. Comity cannot check new responses against both response histories.",
            "Ask the members to define a table with a new name.",
        )
    return next(iter(history_ids), None)


def get_source_name(core: CoalitionCore, request: OfferRequest) -> str:
    return resolve_asset_id(core, request.asset) if request.asset else request.file


def publish_offer(
    core: CoalitionCore, home: NodeDirectory, request: OfferRequest, body: Offer
) -> OfferRecord:
    """Sign and publish an offer, revoking this organization's earlier offers of the same table."""
    # Without a fresh salt, an identical offer signed in the same second would be the very record that is revoked here.
    body = msgspec.structs.replace(body, salt=secrets.token_bytes(len(NO_SALT)))
    offer = core.identity.signing_identity.create_verified_record(
        core.record_set.directory, body, core.clock.now()
    )
    pool_files.save_offer_details(home, offer.id, request)
    reason = "memory_loss_accepted" if body.forgets else "replaced"
    core.publish([*_sign_offer_revocations(core, request.table, reason), offer.record], durable=True)
    return offer


def withdraw_offer(core: CoalitionCore, table: str) -> None:
    core.publish(_sign_offer_revocations(core, table, "withdrawn"), durable=True)


def _sign_offer_revocations(core: CoalitionCore, table: str, reason: str) -> list[SignedRecord]:
    own_offers = (
        offer for offer in core.record_set.list_by_type(Offer) if offer.member == core.identity.member
    )
    active = (offer for offer in own_offers if not is_withdrawn(core.record_set, offer))
    return [
        core.identity.signing_identity.create_record(
            "revocation", Revocation(NO_SALT, reason), core.clock.now(), subject=(offer.id,)
        )
        for offer in active
        if offer.body.table == table
    ]


def get_history_path(core: CoalitionCore, home: NodeDirectory, offer: Offer) -> Path:
    restored_at = max((restore.at for restore in core.restore_state.read_restores()), default=0)
    return pool_files.prepare_response_history_path(home, offer.memory, restored_at)


def resolve_data_for_offer(core: CoalitionCore, home: NodeDirectory, offer: OfferRecord) -> OfferedData:
    """Describe the current state of the file or asset that this site offers for pooled queries.

    The data's location comes from the original offer request, which the node saved.
    """
    request = pool_files.load_offer_details(home, offer.id)
    if request is None:
        raise build_offer_refusal(
            "This node has no record of which data the offer refers to.", "Offer the table again."
        )
    return resolve_offered_data(core, home, request, offer.body)


def resolve_offered_data(
    core: CoalitionCore, home: NodeDirectory, request: OfferRequest, offer: Offer
) -> OfferedData:
    """Describe the current state of the file or asset in a request to offer a table for pooled queries.

    A plain file has no asset name, so policy rules treat it as an asset named after the offered table.

    Raises:
        `RequestRefusedError`: if the file is missing, or the asset can't be queried.
    """
    asset = resolve_asset_id(core, request.asset or request.table)
    core.coalitions.require_coalitions_available([asset])
    if core.read_audit_mode().covers(asset):
        raise build_offer_refusal(
            f"{asset} is in audit mode, so its rules would not be enforced.",
            "End audit mode for this asset first.",
        )
    table = _require_own_usable_table(core, asset) if request.asset else None
    state = table.list_version_ids() if table is not None else _read_file_fingerprint(Path(request.file))
    # The same bytes read with different options are a different table. Offers without these options keep the same
    # stamp.
    cut = f"{core.coalition.hex()} {request.table} {offer.cut}" if offer.cut else ""
    stamp = sha256(encode([asset, state, *filter(None, (request.encoding, request.time_zone, cut))]))
    data_keys.ensure_data_secret(home)
    return OfferedData(
        form=request,
        terms=get_current_pool_tables(core.record_set)[request.table],
        asset=asset,
        table=table.to_runner_table() if table is not None else None,
        is_governed=any(is_asset_governed(coalition, asset) for coalition in core.coalitions),
        stamp=stamp.hex(),
        purpose=resolve_purpose(core, ""),
        memory=str(get_history_path(core, home, offer)),
        key=data_keys.derive_data_key(home, "rows behind answers"),
        cut=cut,
    )


def _require_own_usable_table(core: CoalitionCore, asset: str) -> QueryTable:
    if get_member_id(asset) != core.identity.member:
        raise build_offer_refusal(f"{asset} belongs to a partner. A site can offer only its own assets.")
    table = find_latest_table(core, asset, PRODUCTION)
    if table is None:
        raise build_offer_refusal(
            f"There is no file with this name and no version of the asset {asset}.",
            "Check the name, or materialize the asset.",
        )
    require_extractable_table(core, table)
    return table


def _read_file_fingerprint(path: Path) -> list[str]:
    if not path.is_absolute():
        raise build_offer_refusal("An offer requires an asset or an absolute file path.")
    try:
        state = path.stat()
    except (OSError, ValueError) as exc:
        hint = (
            "A node that runs as a service has a private /tmp and may not have access to /home. Move the"
            " file to a directory such as /srv."
        )
        raise build_offer_refusal(
            f"The node cannot read {path}: {getattr(exc, 'strerror', exc)}.", hint
        ) from exc
    return [str(value) for value in (path, state.st_ino, state.st_size, state.st_ctime_ns)]


def list_active_offers(core: CoalitionCore) -> list[OfferRecord]:
    """Return the offers that this organization has not withdrawn."""
    tables = sorted({offer.body.table for offer in core.record_set.list_by_type(Offer)})
    return list(filter(None, (find_own_offer(core, table) for table in tables)))
