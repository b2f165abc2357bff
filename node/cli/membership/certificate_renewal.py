"""Renews the node's certificate in each coalition, for `comity coalition sign` without a file argument."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import typer

from comity.attestation.authority.authoring import SigningIdentity
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.formatting import format_time
from comity.node.cli.terminal.options import SigningOptions
from comity.node.cli.terminal.output import Console, print_output
from comity.node.client.coalition_choice import filter_active_coalitions
from comity.node.coalition.cards import read_card
from comity.node.coalition.coalition_file import CoalitionFile, write_coalition_file
from comity.node.coalition.epoch_signing import find_node_certificate, sign_draft
from comity.node.coalition.file_verification import verify_coalition_file
from comity.node.coalition.memberships import list_all_coalitions
from comity.node.maintenance.joining import join_coalition
from comity.node.signing.context import SigningContext, now
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.errors import ComityError, ConfigError, DeviceError
from comity.protocol.serialization.body_decoding import decode_body


def renew_certificates(at: SigningOptions, days: int) -> None:
    """Renew the node's certificate in each coalition where the certificate expires within 30 days."""
    signing = at.load_signing_context()
    if at.coalition or not signing.home.has_multiple_coalitions:
        signing.read_coalition_file()
    by_home = list_all_coalitions(signing.home)
    selected = [by_home[signing.home]] if at.coalition else filter_active_coalitions(list(by_home.values()))
    identity = signing.load_organization_identity(at.organization_key, None)
    rows: list[dict[str, Any]] = []
    signed: list[tuple[SigningContext, CoalitionFile, dict[str, Any]]] = []
    for home, membership in by_home.items():
        if membership in selected:
            row: dict[str, Any] = {"name": membership.name, "coalition": membership.coalition}
            row |= {"renewed": False, "until": 0, "problem": ""}
            rows.append(row)
            coalition_signing = replace(signing, home=home, asks=membership.coalition)
            with _capture_coalition_error(row):
                signed.append(
                    (coalition_signing, _sign_renewed_certificate(coalition_signing, identity, days), row)
                )
    # Write nothing until everything is signed, because the key may be on a hardware device that can fail.
    for coalition_signing, file, row in signed:
        with _capture_coalition_error(row):
            row.update(_install_certificate(coalition_signing, file))

    def print_results(out: Console) -> None:
        for row in rows:
            action = (
                "Renewed the node's certificate" if row["renewed"] else "Kept the node's current certificate"
            )
            if row["problem"]:
                out.print(f"{row['name']}: Could not renew the certificate: {row['problem']}")
            else:
                out.print(f"{row['name']}: {action}, valid until {format_time(row['until'])}.")

    print_output({"certificates": rows}, at.as_json, print_results)
    if any(row["problem"] for row in rows):
        raise typer.Exit(NEGATIVE)


@contextmanager
def _capture_coalition_error(row: dict[str, Any]) -> Generator[None]:
    """Catch a Comity error while renewing one coalition's certificate, so that other coalitions are still processed.

    `row` is the result that will be reported for the coalition, and the error message is stored in `row["problem"]`.
    Errors from the device that stores the signing key are not caught, so they abort the command.
    """
    try:
        yield
    except DeviceError:
        raise
    except ComityError as exc:
        row["problem"] = str(exc)


def _sign_renewed_certificate(signing: SigningContext, identity: SigningIdentity, days: int) -> CoalitionFile:
    current = signing.read_coalition_file()
    verify_coalition_file(current)
    if current.draft is not None:
        raise ConfigError(
            f"{signing.home.coalition} contains a draft. Pass the file as an argument so that you can review"
            " the draft before signing it."
        )
    return sign_draft(current, identity, read_card(signing.home.card), now(), days=days)


def _install_certificate(signing: SigningContext, signed: CoalitionFile) -> dict[str, Any]:
    current = signing.read_coalition_file()
    card = read_card(signing.home.card)
    if signed.records != current.records:
        verify_coalition_file(signed)
        write_coalition_file(signing.home.coalition, signed)
        join_coalition(signing, signing.home.coalition, None)
    certificate = find_node_certificate(signed.records, card.node, card.node_key)
    until = decode_body(certificate, NodeCertificate).not_after if certificate is not None else 0
    return {"renewed": signed.records != current.records, "until": until}
