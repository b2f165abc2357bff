"""The `comity credential certify` command, which gives a partner's credential a reserved class, or revokes it."""

from __future__ import annotations

from typing import Annotated, Any

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.formatting import format_time
from comity.node.cli.terminal.options import (
    SigningOptions,
    declare_argument,
    declare_flag,
    declare_number_option,
    declare_option,
)
from comity.node.cli.terminal.output import show_lines

app = create_command_group()


@register_command(
    app,
    "certify",
    "comity credential certify CREDENTIAL --class certified",
    "comity credential certify CREDENTIAL --class certified --revoke",
)
def certify(
    at: SigningOptions,
    credential: Annotated[
        str, declare_argument("CREDENTIAL", "The partner's credential, as a file path or ID.")
    ],
    authority_class: Annotated[
        str,
        declare_option(
            "CLASS",
            "An authority class whose `issuers` in the taxonomy include your organization.",
            "--class",
        ),
    ],
    days: Annotated[
        int, declare_number_option(1, 3_650, "Number of days until the certification expires.")
    ] = 90,
    revoke: Annotated[
        bool, declare_flag("--revoke", "Revoke your certifications of this credential for this class.")
    ] = False,
) -> None:
    """Certify that a partner's credential has an authority class that is reserved to your organization.

    A partner chooses the classes of the credentials that it issues, except for classes that the taxonomy
    reserves to other members. If you certify such a class, rules and weights treat the steps that run under
    the credential as having that class. The holder's approvals and code reviews don't get the class.

    Get the credential's ID from the person whom you have vetted. A certification applies only to that
    credential, and not to one that renews it or is delegated from it.
    """
    from comity.node.signing import certifications

    signing = at.load_signing_context().with_record_coalition(credential)
    record = signing.load_credential(credential)
    entry = certifications.fetch_partner_credential(signing, record)
    identity = signing.load_organization_identity(at.organization_key, record.header.coalition)
    value: dict[str, Any] = {
        "credential": record.id.hex(),
        "subject": entry["subject"],
        "class": authority_class,
    }
    if revoke:
        revocations = certifications.sign_certification_revocations(signing, identity, entry, authority_class)
        value["revocations"] = [signing.deliver(revocation, None)["record"] for revocation in revocations]
        lines = [f"Revoked the certification of {entry['subject']} as {authority_class}."]
        lines += [
            f"  Its credential {other['credential'][:16]} is still certified, and must be revoked separately."
            for other in signing.create_reader_client().list_credentials()
            if other["subject"] == entry["subject"]
            and any(c["authority_class"] == authority_class for c in other["certifications"])
        ]
    else:
        coalition = signing.create_reader_client().get_coalition()
        signed, not_after = certifications.sign_certification(
            identity, coalition, entry, authority_class, days
        )
        value |= {"not_after": not_after} | signing.deliver(signed, None)
        lines = [f"Certified {entry['subject']} as {authority_class} until {format_time(not_after)}."]
        if entry["subject_kind"] == "automation":
            lines.append(
                f"  This is not a person's credential. It covers unattended runs at {entry['member']}."
            )
    show_lines(value, at.as_json, *lines)
