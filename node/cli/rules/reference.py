"""`comity reference publish`, `endorse` and `withdraw`: trusted code, packages and machines, and makers' files."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal, TypeAlias

from comity.node.cli.rules.record import deliver
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.options import DaysOption, OutOption, SigningOptions, argument, flag, option
from comity.node.cli.terminal.output import warn
from comity.node.cli.terminal.words import counted, short
from comity.protocol.errors import ConfigError

Hardware: TypeAlias = Literal["tpm2", "snp", "snp_vtpm", "tdx", "nitro"]
"""As in `protocol/deciding/evidence.py`, which `comity --help` does not import."""

app = new_app("reference", "Publish reference values: the code, packages and machines that you trust.")


@command(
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
        list[str] | None, option("HEX", "A digest of installed distributions. May be repeated.")
    ] = None,
    code: Annotated[
        list[str] | None, option("HEX", "A digest of a code location's files. May be repeated.")
    ] = None,
    lock: Annotated[list[str] | None, option("HEX", "The digest of a lock file; without it, any.")] = None,
    from_intent: Annotated[
        str,
        option("INTENT", "Take software, platform and firmware from this intent's evidence."),
    ] = "",
    kind: Annotated[Hardware | None, flag("--type", "The kind of these machines.")] = None,
    platform: Annotated[list[str] | None, option("HEX", "A digest of a machine's boot.")] = None,
    firmware: Annotated[list[str] | None, option("NAME:N.N", "The lowest firmware.")] = None,
    image: Annotated[
        list[str] | None,
        option("DIGEST", "A container image that has to be in a register of these platforms."),
    ] = None,
    root: Annotated[
        list[Path] | None,
        option("FILE", "A root to trust beside those of AMD, Intel and AWS: a TPM maker's."),
    ] = None,
    days: DaysOption = 90,
    out: OutOption = None,
) -> None:
    """Publish the measurements of code, packages and machines that this organization trusts.

    They count only if the coalition names the organization as a publisher. A newer record does not withdraw an older
    one: each is valid until its own end.
    """
    from comity.node.signing.reference_values import (
        Machines,
        measured_for,
        publisher_warnings,
        reference_record,
    )

    hand, warnings = at.hand(), list[str]()
    installed, files, locks, platforms = (list(ids or ()) for ids in (distributions, code, lock, platform))
    if from_intent:
        measured = measured_for(hand, from_intent)
        installed, files = [*installed, measured["distributions"]], [*files, measured["code"]]
        locks += [measured["lock"]] if "lock" in measured else []
        if (machine := measured.get("machine")) is not None and kind in (None, measured["type"]):
            kind, platforms = measured["type"], [*platforms, machine["platform"]]
            firmware = firmware or list(filter(None, [machine["firmware"]]))
        elif measured["type"] != "software":
            warnings.append(f"the platform is not taken over: `comity why {from_intent}` says why")
    if kind is None and (platforms or firmware or image or root):
        raise ConfigError("--platform, --firmware, --image and --root need --type, such as --type tpm2")
    machines = (
        Machines(kind, platforms, firmware or (), image or (), root or ()) if kind is not None else None
    )
    author = hand.organization(at.organization_key, hand.coalition_id())
    signed = reference_record(author, installed, files, days=days, locks=locks, machines=machines)
    warnings += publisher_warnings(hand, author.member, kind if platforms else None)
    warn(warnings, strict=False)
    counts = {
        "code measurement": len(files),
        f"{kind} platform": len(platforms),
        "root file": len(root or ()),
    }
    sentence = (
        f"{author.member} recognises {' and '.join(counted(n, what) for what, n in counts.items() if n)}."
    )
    deliver(hand, signed, out, sentence, as_json=at.as_json, warnings=warnings)


@command(app, "endorse", "comity reference endorse --type snp vcek-and-chain.pem")
def endorse(
    at: SigningOptions,
    file: Annotated[Path, argument("FILE", "Certificates, a revocation list, or collateral of Intel.")],
    kind: Annotated[Hardware, flag("--type", "The kind of evidence that the file is for.")],
    days: DaysOption = 90,
    out: OutOption = None,
) -> None:
    """Publish a file of a hardware maker, so that every member can check evidence without a network.

    The maker's signature counts, not yours. A request relies on 16 files by its own organization and by the
    publishers: those that its evidence needs, and then the newest.
    """
    from comity.node.signing.reference_values import endorsement_record

    hand = at.hand()
    author = hand.organization(at.organization_key, hand.coalition_id())
    signed = endorsement_record(author, kind, file, days)
    deliver(hand, signed, out, f"{author.member} passes on a file for {kind} evidence.", as_json=at.as_json)


@command(app, "withdraw", "comity reference withdraw RECORD")
def withdraw_reference(
    at: SigningOptions,
    named: Annotated[
        str, argument("RECORD", "Its file, or its id at the local node or at least the first 6 digits.")
    ],
    out: OutOption = None,
) -> None:
    """Withdraw reference values or an endorsement with the organization's key. Decisions that used them stay valid."""
    from comity.node.signing.credentials import sign_revocation

    hand, kinds = at.hand().holding(named), ("reference_values", "endorsement")
    signed = sign_revocation(hand, named, "withdrawn", organization_key=at.organization_key, kinds=kinds)
    sentence = f"{signed.header.member} withdraws {short(signed.header.subject[0].hex())}."
    deliver(hand, signed, out, sentence, as_json=at.as_json)
