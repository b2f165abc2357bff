"""Validates, signs and withdraws offers (`comity offer`), and finds their data and memory. Functions of the core."""

from __future__ import annotations

import secrets
from dataclasses import replace
from pathlib import Path

import msgspec

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.state_machines.pooling import OfferRecord, is_withdrawn, offers_of, tables_in_force
from comity.node.agents.tables import QueryTable, newest_table, require_usable
from comity.node.client.pool_schemas import OfferRequest
from comity.node.client.problems import RequestRefusedError, first_of
from comity.node.client.runner_pipe import OfferedData
from comity.node.client.step_schemas import StepRequest
from comity.node.clock import DAY_S
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import asset_id, governance_in, governs
from comity.node.derived_state.automation_credentials import automation_of
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults, credential_of
from comity.node.intents.drafting.purposes import purpose_of
from comity.node.messages.validation_errors import misfit
from comity.node.node_dir import data_keys, pool_files
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.bodies.governance import Revocation
from comity.protocol.pooling.records import Offer, terms_digest
from comity.protocol.pooling.terms import TableTerms
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import DIGEST_BYTES, PRODUCTION, member_of, sha256


def refused(message: str, hint: str = "") -> RequestRefusedError:
    return RequestRefusedError("offer_refused", message, 409, hint)


def own_offer(core: CoalitionCore, table: str) -> OfferRecord | None:
    return offers_of(core.holdings, table).get(core.identity.member)


def spelled(form: OfferRequest, terms: TableTerms) -> OfferRequest:
    """A form that names columns as the terms do. Raises: Refused: it names another column."""
    names = {name.casefold(): name for name in terms.names}
    for name in (*form.columns, *form.values, *form.lacks):
        if name.casefold() not in names:
            raise refused(
                f"The table definition of {terms.name} has no column {name}. Its columns are:"
                f" {first_of(terms.names)}"
            )
    lacks = sorted({names[name.casefold()] for name in form.lacks})
    if terms.person in lacks:
        raise refused(
            f"The column {terms.person} cannot be omitted, because Comity uses it to count individuals."
        )
    return replace(
        form,
        columns={names[name.casefold()]: own for name, own in form.columns.items()},
        values={names[name.casefold()]: values for name, values in form.values.items()},
        lacks=lacks,
    )


def drafted(core: CoalitionCore, home: NodeDirectory, form: OfferRequest) -> tuple[Offer, bool]:
    """The body of an offer, and whether its memory is new.

    Raises:
        Refused: the form is laxer than the terms, or names what the coalition lacks.
    """
    terms = tables_in_force(core.holdings)[form.table]
    classes = [entry.name for entry in governance_in(core).taxonomy.classes]
    if 0 < form.least_group < terms.least_group:
        raise refused(
            f"The table definition requires a minimum group size of {terms.least_group}. A site can raise"
            " this minimum but not lower it."
        )
    if form.questions_per_day > terms.questions_per_day:
        raise refused(
            f"The table definition allows {terms.questions_per_day} queries per day. A site can lower this"
            " limit but not raise it."
        )
    if form.approval not in ("", *classes):
        raise refused(
            f"{core.name} has no authority class {form.approval}. Its authority classes are:"
            f" {first_of(classes)}"
        )
    if others := set(form.askers) - core.holdings.epoch.members.keys():
        raise refused(f"{min(others)} is not a member of {core.name}.")
    if form.days < 1:
        raise refused("An offer must be valid for at least one day.")
    # Each answer is a step under this credential.
    credential_of(core, StepRequest("", "", "", "", "", []), StepDefaults("", automation_of(core)))
    memory = _earlier_memory(core, home, form)
    offer = Offer(
        NO_SALT,
        terms.name,
        terms_digest(terms),
        core.clock.now() + form.days * DAY_S,
        form.least_group or terms.least_group,
        form.questions_per_day or terms.questions_per_day,
        memory or secrets.token_bytes(DIGEST_BYTES),
        tuple(sorted(set(form.askers))),
        form.approval or None,
        tuple(form.lacks),
        cut=core.clock.now() if form.cut else 0,
    )
    try:
        return msgspec.convert(msgspec.structs.asdict(offer), Offer), memory is None
    except msgspec.ValidationError as exc:
        raise RequestRefusedError("form_invalid", misfit(exc), 422) from exc


def _earlier_memory(core: CoalitionCore, home: NodeDirectory, form: OfferRequest) -> bytes | None:
    """The memory of earlier offers of the same table, or of the same data in any coalition. Withdrawals keep it."""
    memories: set[bytes] = set()
    for offer in (offer for holder in core.coalitions for offer in holder.holdings.every(Offer)):
        if offer.member != core.identity.member:
            continue
        earlier = pool_files.form_of(home, offer.id)
        has_same_data = earlier is not None and source_name(core, earlier) == source_name(core, form)
        if has_same_data or (offer.header.coalition, offer.body.table) == (core.coalition, form.table):
            memories.add(offer.body.memory)
    if len(memories) > 1:
        raise refused(
            "This data was previously offered under a different name, and different data was offered as"
            f" {form.table}. Each of those offers has its own history of responses, which protects small"
            " groups. Comity cannot check new responses against both response histories.",
            "Ask the members to define a table with a new name.",
        )
    return next(iter(memories), None)


def source_name(core: CoalitionCore, form: OfferRequest) -> str:
    return asset_id(core, form.asset) if form.asset else form.file


def publish(core: CoalitionCore, home: NodeDirectory, form: OfferRequest, body: Offer) -> OfferRecord:
    """Sign an offer in the place of the earlier ones."""
    # An equal offer of the same second would be the record that is withdrawn here.
    body = msgspec.structs.replace(body, salt=secrets.token_bytes(len(NO_SALT)))
    offer = core.identity.author.write_verified(core.holdings.directory, body, core.clock.now())
    pool_files.keep_form(home, offer.id, form)
    reason = "memory_loss_accepted" if body.forgets else "replaced"
    core.publish([*_withdrawals(core, form.table, reason), offer.record], durable=True)
    return offer


def withdraw(core: CoalitionCore, table: str) -> None:
    core.publish(_withdrawals(core, table, "withdrawn"), durable=True)


def _withdrawals(core: CoalitionCore, table: str, reason: str) -> list[SignedRecord]:
    own = (offer for offer in core.holdings.every(Offer) if offer.member == core.identity.member)
    standing = (offer for offer in own if not is_withdrawn(core.holdings, offer))
    return [
        core.identity.author.write(
            "revocation", Revocation(NO_SALT, reason), core.clock.now(), subject=(offer.id,)
        )
        for offer in standing
        if offer.body.table == table
    ]


def memory_of(core: CoalitionCore, home: NodeDirectory, offer: Offer) -> Path:
    restored_at = max((restore.at for restore in core.restored.read()), default=0)
    return pool_files.memory_path(home, offer.memory, restored_at)


def data_behind(core: CoalitionCore, home: NodeDirectory, offer: OfferRecord) -> OfferedData:
    """As `data_of`, for an offer in force."""
    form = pool_files.form_of(home, offer.id)
    if form is None:
        raise refused("This node has no record of which data the offer refers to.", "Offer the table again.")
    return data_of(core, home, form, offer.body)


def data_of(core: CoalitionCore, home: NodeDirectory, form: OfferRequest, offer: Offer) -> OfferedData:
    """The offered data as they are now. Rules see a file as the asset with the table's name.

    Raises:
        Refused: the file is missing, or the asset cannot be queried.
    """
    asset = asset_id(core, form.asset or form.table)
    core.coalitions.require_open([asset])
    if core.read_audit_mode().covers(asset):
        raise refused(
            f"{asset} is in audit mode, so its rules would not be enforced.",
            "End audit mode for this asset first.",
        )
    table = _own_usable_table(core, asset) if form.asset else None
    state = table.ids() if table is not None else _file_state(Path(form.file))
    # Another reading of the same bytes is another table. Offers without these options keep their stamps.
    cut = f"{core.coalition.hex()} {form.table} {offer.cut}" if offer.cut else ""
    stamp = sha256(encode([asset, state, *filter(None, (form.encoding, form.time_zone, cut))]))
    data_keys.make_secret(home)
    return OfferedData(
        form=form,
        terms=tables_in_force(core.holdings)[form.table],
        asset=asset,
        table=table.opened() if table is not None else None,
        is_governed=any(governs(holder, asset) for holder in core.coalitions),
        stamp=stamp.hex(),
        purpose=purpose_of(core, ""),
        memory=str(memory_of(core, home, offer)),
        key=data_keys.derived_key(home, "rows behind answers"),
        cut=cut,
    )


def _own_usable_table(core: CoalitionCore, asset: str) -> QueryTable:
    if member_of(asset) != core.identity.member:
        raise refused(f"{asset} belongs to a partner. A site can offer only its own assets.")
    table = newest_table(core, asset, PRODUCTION)
    if table is None:
        raise refused(
            f"There is no file with this name and no version of the asset {asset}.",
            "Check the name, or materialize the asset.",
        )
    require_usable(core, table)
    return table


def _file_state(path: Path) -> list[str]:
    if not path.is_absolute():
        raise refused("An offer requires an asset or an absolute file path.")
    try:
        state = path.stat()
    except (OSError, ValueError) as exc:
        hint = (
            "A node that runs as a service has a private /tmp and may not have access to /home. Move the"
            " file to a directory such as /srv."
        )
        raise refused(f"The node cannot read {path}: {getattr(exc, 'strerror', exc)}.", hint) from exc
    return [str(value) for value in (path, state.st_ino, state.st_size, state.st_ctime_ns)]


def standing_offers(core: CoalitionCore) -> list[OfferRecord]:
    """The offers that this organization has not withdrawn."""
    tables = sorted({offer.body.table for offer in core.holdings.every(Offer)})
    return list(filter(None, (own_offer(core, table) for table in tables)))
