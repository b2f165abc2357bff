"""Two uses of `comity coalition sign`: renew the node's certificates, and take back a signature that never left."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer

from comity.node.cli.output.terminal import NEGATIVE, Signer, show, when
from comity.protocol.errors import ComityError, ConfigError

if TYPE_CHECKING:
    from rich.console import Console

    from comity.attestation.authority.authoring import Author
    from comity.node.signing.hand import Hand


def renew_certificates(at: Signer, days: int) -> None:
    """Certify the node again in each coalition in which its certificate ends within 30 days."""
    from dataclasses import replace

    from comity.node.client.coalition_choice import present
    from comity.node.coalition.memberships import belongings

    hand = at.hand()
    if at.coalition or not hand.home.has_several:
        hand.coalition()
    found = belongings(hand.home)
    meant = [found[hand.home]] if at.coalition else present(list(found.values()))
    author = hand.organization(at.organization_key, None)
    rows: list[dict[str, Any]] = []
    for home, each in found.items():
        if each in meant:
            row = {
                "name": each.name,
                "coalition": each.coalition,
                "renewed": False,
                "until": 0,
                "problem": "",
            }
            try:
                rows.append(row | _renew(replace(hand, home=home, asks=each.coalition), author, days))
            except ComityError as exc:
                rows.append(row | {"problem": str(exc)})

    def say(out: Console) -> None:
        for row in rows:
            done = "has a new certificate" if row["renewed"] else "keeps its certificate"
            said = f"nothing was renewed: {row['problem']}" if row["problem"] else ""
            out.print(
                f"{row['name']}: {said or f'the node {done}, which holds until ' + when(row['until'])}."
            )
        if any(row["renewed"] for row in rows):
            out.print("Restart the node. Until then it uses the old certificates.")

    show({"certificates": rows}, at.as_json, say)
    if any(row["problem"] for row in rows):
        raise typer.Exit(NEGATIVE)


def _renew(hand: Hand, author: Author, days: int) -> dict[str, Any]:
    from comity.node.coalition.cards import read_card
    from comity.node.coalition.coalition_file import write_coalition
    from comity.node.coalition.founding import certificate_for, sign_draft, verified
    from comity.node.maintenance.joining import join_coalition
    from comity.node.signing.hand import now
    from comity.protocol.records import decode_body

    held, card = hand.coalition(), read_card(hand.home.card)
    verified(held)
    if held.draft is not None:
        raise ConfigError(f"{hand.home.coalition} has a draft. Name the file, to see what you would sign")
    signed = sign_draft(held, author, card, now(), days=days)
    if signed.records != held.records:
        verified(signed)
        write_coalition(hand.home.coalition, signed)
        join_coalition(hand, hand.home.coalition, None)
    certificate = certificate_for(signed.records, card.node, card.node_key)
    body: Any = decode_body(certificate) if certificate is not None else None
    return {"renewed": signed.records != held.records, "until": body.not_after if body else 0}


def undo_signature(at: Signer, named: Path, *, yes: bool) -> None:
    """Delete a signed file that was never sent, and forget its signature. `named` is the file, or the draft's id."""
    from comity.node.coalition.signed_successors import take_back, unsent
    from comity.node.signing.hand import is_prefix

    hand = at.hand()
    member = hand.config().member
    is_id = is_prefix(str(named)[:63]) and not named.exists()
    draft, files = unsent(hand.home, member, str(named) if is_id else named)
    claim = (
        "no copy with your signature has left this machine, and no other copy exists. If one does, and all members sign"
        " both drafts, the coalition splits in two"
    )
    if not yes and (at.as_json or not sys.stdin.isatty()):
        raise ConfigError(f"nothing was changed. Repeat the command with --yes only if {claim}")
    if not yes and not typer.confirm(f"Go on only if {claim}. Take the signature back?"):
        raise typer.Exit(NEGATIVE)
    take_back(hand.home, draft, files)
    deleted = f", and deleted {', '.join(map(str, files))}" if files else ""
    said = f"Took back the signature under the draft {draft[:16]}{deleted}. You can sign another draft now."
    show({"draft": draft, "deleted": list(map(str, files))}, at.as_json, lambda out: out.print(said))
