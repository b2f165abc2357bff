"""`comity coalition sign` without a file: renews the node's certificate in each coalition."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import typer

from comity.attestation.authority.authoring import SigningIdentity
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.formatting import when
from comity.node.cli.terminal.options import SigningOptions
from comity.node.cli.terminal.output import Console, show
from comity.node.client.coalition_choice import present
from comity.node.coalition.cards import read_card
from comity.node.coalition.coalition_file import CoalitionFile, write_coalition
from comity.node.coalition.epoch_signing import certificate_for, sign_draft
from comity.node.coalition.file_verification import verified
from comity.node.coalition.memberships import home_coalitions
from comity.node.maintenance.joining import join_coalition
from comity.node.signing.context import SigningContext, now
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.errors import ComityError, ConfigError, DeviceError
from comity.protocol.serialization.body_decoding import decode_body


def renew_certificates(at: SigningOptions, days: int) -> None:
    """Certify the node again in each coalition in which its certificate ends within 30 days."""
    hand = at.hand()
    if at.coalition or not hand.home.has_several:
        hand.coalition()
    by_home = home_coalitions(hand.home)
    meant = [by_home[hand.home]] if at.coalition else present(list(by_home.values()))
    author = hand.organization(at.organization_key, None)
    rows: list[dict[str, Any]] = []
    signed: list[tuple[SigningContext, CoalitionFile, dict[str, Any]]] = []
    for home, belonging in by_home.items():
        if belonging in meant:
            row: dict[str, Any] = {"name": belonging.name, "coalition": belonging.coalition}
            row |= {"renewed": False, "until": 0, "problem": ""}
            rows.append(row)
            there = replace(hand, home=home, asks=belonging.coalition)
            with _noting_problem(row):
                signed.append((there, _with_renewed_certificate(there, author, days), row))
    # Nothing is written before the last signature: the key may be in a device that fails.
    for there, file, row in signed:
        with _noting_problem(row):
            row.update(_install_certificate(there, file))

    def say(out: Console) -> None:
        for row in rows:
            done = (
                "Renewed the node's certificate" if row["renewed"] else "Kept the node's current certificate"
            )
            if row["problem"]:
                out.print(f"{row['name']}: Could not renew the certificate: {row['problem']}")
            else:
                out.print(f"{row['name']}: {done}, valid until {when(row['until'])}.")

    show({"certificates": rows}, at.as_json, say)
    if any(row["problem"] for row in rows):
        raise typer.Exit(NEGATIVE)


@contextmanager
def _noting_problem(row: dict[str, Any]) -> Generator[None]:
    """Note an error as the problem of one coalition. A failure of the device ends the command."""
    try:
        yield
    except DeviceError:
        raise
    except ComityError as exc:
        row["problem"] = str(exc)


def _with_renewed_certificate(hand: SigningContext, author: SigningIdentity, days: int) -> CoalitionFile:
    held = hand.coalition()
    verified(held)
    if held.draft is not None:
        raise ConfigError(
            f"{hand.home.coalition} contains a draft. Pass the file as an argument so that you can review"
            " the draft before signing it."
        )
    return sign_draft(held, author, read_card(hand.home.card), now(), days=days)


def _install_certificate(hand: SigningContext, signed: CoalitionFile) -> dict[str, Any]:
    held, card = hand.coalition(), read_card(hand.home.card)
    if signed.records != held.records:
        verified(signed)
        write_coalition(hand.home.coalition, signed)
        join_coalition(hand, hand.home.coalition, None)
    certificate = certificate_for(signed.records, card.node, card.node_key)
    until = decode_body(certificate, NodeCertificate).not_after if certificate is not None else 0
    return {"renewed": signed.records != held.records, "until": until}
