"""The `comity reference` commands: `publish`, `endorse`, and `withdraw`.

They manage reference values for trusted code, packages, and machines, as well as hardware vendors' certificate files.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal, TypeAlias

from comity.libraries.phrases import format_count
from comity.node.cli.rules.record import RecordArgument, deliver_and_report
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.formatting import shorten_id
from comity.node.cli.terminal.options import (
    DaysOption,
    OutOption,
    SigningOptions,
    declare_argument,
    declare_flag,
    declare_option,
)
from comity.node.cli.terminal.output import print_warnings
from comity.protocol.errors import ConfigError

Hardware: TypeAlias = Literal["tpm2", "snp", "snp_vtpm", "tdx", "nitro"]
"""A copy of the alias in `protocol/decision_inputs/evidence.py`, so that `comity --help` doesn't need to import that
module.
"""

app = create_command_group(
    "reference", "Publish reference values that identify the code, packages, and machines you trust."
)

RootOption = Annotated[
    list[Path] | None,
    declare_option(
        "FILE",
        "An additional root certificate to trust, such as a TPM manufacturer's. The root certificates of"
        " AMD, Intel, and AWS are already trusted.",
    ),
]
ImageOption = Annotated[
    list[str] | None,
    declare_option(
        "DIGEST",
        "Digest of a container image to require on the machines that --platform identifies. A machine's"
        " attestation hardware must have recorded this digest in one of its registers.",
    ),
]
PlatformOption = Annotated[
    list[str] | None,
    declare_option(
        "HEX",
        "Digest that identifies the software that a trusted machine boots, as printed by `comity"
        " evidence check`.",
    ),
]
FromIntentOption = Annotated[
    str,
    declare_option(
        "INTENT",
        "Publish the software, platform, and firmware measurements that a step reported in this intent.",
    ),
]


@register_command(
    app,
    "publish",
    "comity reference publish --distributions HEX --code HEX --days 30",
    "comity reference publish --from-intent INTENT",
    "comity reference publish --type snp --platform HEX --firmware milan:3.0.8.115",
    "comity reference publish --type tpm2 --root maker-root.pem",
)
def publish_reference(
    at: SigningOptions,
    distributions: Annotated[
        list[str] | None,
        declare_option("HEX", "Digest of a set of installed Python packages. May be repeated."),
    ] = None,
    code: Annotated[
        list[str] | None, declare_option("HEX", "Digest of a code location's files. May be repeated.")
    ] = None,
    lock: Annotated[
        list[str] | None,
        declare_option("HEX", "Digest of a lock file. If omitted, any lock file is accepted."),
    ] = None,
    from_intent: FromIntentOption = "",
    kind: Annotated[
        Hardware | None, declare_flag("--type", "Type of attestation hardware that the machines use.")
    ] = None,
    platform: PlatformOption = None,
    firmware: Annotated[
        list[str] | None, declare_option("NAME:N.N", "Minimum acceptable firmware version.")
    ] = None,
    image: ImageOption = None,
    root: RootOption = None,
    days: DaysOption = 90,
    out: OutOption = None,
) -> None:
    """Publish measurements of the code, packages, and machines that your organization trusts.

    Reference values are the expected hashes that members compare with a step's measurements to determine its
    trust tier. Your values take effect only if the coalition's configuration lists your organization as a
    publisher. Publishing new values does not replace earlier ones, which remain valid until they expire.
    """
    from comity.node.signing.reference_values import (
        MachineOptions,
        fetch_intent_evidence,
        list_publisher_warnings,
        sign_reference_values,
    )

    signing = at.load_signing_context()
    warnings = list[str]()
    installed, files, locks, platforms = (list(ids or ()) for ids in (distributions, code, lock, platform))
    if from_intent:
        measured = fetch_intent_evidence(signing, from_intent)
        installed = [*installed, measured["distributions"]]
        files = [*files, measured["code"]]
        locks += [measured["lock"]] if "lock" in measured else []
        if (machine := measured.get("machine")) is not None and kind in (None, measured["type"]):
            kind = measured["type"]
            platforms = [*platforms, machine["platform"]]
            firmware = firmware or list(filter(None, [machine["firmware"]]))
        elif measured["type"] != "software":
            warnings.append(
                "The platform was not copied from the intent's evidence. To see why, run `comity why"
                f" {from_intent}`."
            )
    if kind is None and (platforms or firmware or image or root):
        raise ConfigError("--platform, --firmware, --image, and --root require --type, such as --type tpm2.")
    machines = (
        MachineOptions(kind, platforms, firmware or (), image or (), root or ()) if kind is not None else None
    )
    identity = signing.load_organization_identity(at.organization_key, signing.read_coalition_id())
    signed = sign_reference_values(identity, installed, files, days=days, locks=locks, machines=machines)
    warnings += list_publisher_warnings(signing, identity.member, kind if platforms else None)
    print_warnings(warnings, strict=False)
    counts = {
        "code measurement": len(files),
        f"{kind} platform": len(platforms),
        "root certificate file": len(root or ()),
    }
    message = (
        f"{identity.member} trusts {' and '.join(format_count(n, noun) for noun, n in counts.items() if n)}."
    )
    deliver_and_report(signing, signed, out, message, as_json=at.as_json, warnings=warnings)


@register_command(app, "endorse", "comity reference endorse --type snp vcek-and-chain.pem")
def endorse(
    at: SigningOptions,
    file: Annotated[
        Path,
        declare_argument(
            "FILE",
            "A file from the hardware vendor that contains certificates, a certificate revocation list, or"
            " Intel's signed verification data (collateral).",
        ),
    ],
    kind: Annotated[
        Hardware, declare_flag("--type", "Type of attestation hardware that the file applies to.")
    ],
    days: DaysOption = 90,
    out: OutOption = None,
) -> None:
    """Publish a hardware vendor's certificates so that members can verify attestation evidence offline.

    Members trust the published file because the hardware vendor signed it, not because you published it.

    Up to 16 vendor files can be used to verify one step's attestation evidence. They must have been published
    by the step's own organization, or by a member that the coalition trusts to publish reference values. If
    more than 16 are available, Comity selects the files that the evidence requires first, and then the most
    recent ones.
    """
    from comity.node.signing.reference_values import sign_endorsement

    signing = at.load_signing_context()
    identity = signing.load_organization_identity(at.organization_key, signing.read_coalition_id())
    signed = sign_endorsement(identity, kind, file, days)
    deliver_and_report(
        signing,
        signed,
        out,
        f"{identity.member} provides an endorsement file for {kind} evidence.",
        as_json=at.as_json,
    )


@register_command(app, "withdraw", "comity reference withdraw RECORD")
def withdraw_reference(
    at: SigningOptions,
    named: RecordArgument,
    out: OutOption = None,
) -> None:
    """Withdraw reference values or an endorsement, signing with your organization's key.

    Past decisions that relied on the record remain valid.
    """
    from comity.node.signing.credentials import sign_revocation

    signing = at.load_signing_context().with_record_coalition(named)
    kinds = ("reference_values", "endorsement")
    signed = sign_revocation(signing, named, "withdrawn", organization_key=at.organization_key, kinds=kinds)
    message = f"{signed.header.member} withdrew {shorten_id(signed.header.subject[0].hex())}."
    deliver_and_report(signing, signed, out, message, as_json=at.as_json)
