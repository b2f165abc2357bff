"""Records that an organization signs and publishes: transitions, owner policies, reference values, and others."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal, TypeAlias

from comity.node.cli.output.listing import page_of, show_listed
from comity.node.cli.output.terminal import (
    DaysOption,
    Here,
    Lister,
    OutOption,
    Signer,
    StrictOption,
    argument,
    command,
    counted,
    flag,
    minute,
    new_app,
    number,
    option,
    print_json,
    short,
    show,
    warn,
)
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rich.console import Console

    from comity.node.signing.hand import Hand
    from comity.protocol.envelope import SignedRecord

Hardware: TypeAlias = Literal["tpm2", "snp", "snp_vtpm", "tdx", "nitro"]
"""As in `protocol/evidence.py`, which `comity --help` does not import."""

transition = new_app("transition", "Release an owner's say over data, or let its trust tier fall.")
owner_policy = new_app("owner-policy", "Say how an owner consents to the use of its data.")
reference = new_app("reference", "Publish the execution contexts that a publisher recognises.")
record = new_app("record", "Submit and show signed records.")


def _deliver(
    hand: Hand,
    signed: SignedRecord,
    out: Path | None,
    sentence: str,
    *,
    as_json: bool,
    warnings: Sequence[str] = (),
) -> None:
    done = hand.deliver(signed, out, publish=out is None) | {"warnings": list(warnings)}

    def say(console: Console) -> None:
        console.print(f"{sentence} Record {signed.id.hex()}")
        console.print(f"  written to {out}" if out is not None else "  published: every member learns of it")

    show(done, as_json, say)


@command(
    transition,
    "publish",
    "comity transition publish --asset institute.example/survival --purpose survival_study",
    "comity transition publish --type trust --tier-to 0 --asset institute.example/pooled --days 30",
    "comity transition publish --type cross --to COALITION-ID --asset institute.example/report",
)
def publish_transition(
    at: Signer,
    asset: Annotated[
        str, option("PATTERN", "The outputs that it is about, with the member that writes them.")
    ],
    kind: Annotated[
        Literal["release", "trust", "cross"],
        flag(
            "--type",
            "release: give up the say over these outputs; trust: allow a lower tier; cross: let them into a"
            " coalition that you are not in.",
        ),
    ] = "release",
    to: Annotated[str, option("ID", "With --type cross, the id of that coalition: all 64 digits.")] = "",
    purpose: Annotated[
        str, option("NAME", "The purpose of the outputs that it is about; without it, any.")
    ] = "",
    tier_to: Annotated[
        int, number(0, 3, "With --type trust, the lowest tier that the data may flow to.")
    ] = 0,
    days: DaysOption = 90,
    strict: StrictOption = False,
    out: OutOption = None,
) -> None:
    """Sign a transition with the organization's key: release your say over outputs, or allow a tier or a crossing.

    If all owners of an input release an output, the classes of its columns end there, too.

    The owner of an input also owns the output, until it releases its say by such a record.
    """
    from comity.node.signing.hand import is_id
    from comity.node.signing.known_names import known_names
    from comity.node.signing.publications import transition_record
    from comity.protocol.spelling import whole_pattern

    if (kind == "cross") != is_id(to) or (to and kind != "cross"):
        raise ConfigError(
            "--type cross needs --to with all 64 digits of a coalition's id, and only that type takes it. Its"
            " members see the id with `comity coalition list --json`"
        )
    hand = at.hand()
    author = hand.organization(at.organization_key, hand.coalition_id())
    # The writer of the output may join the coalition later.
    whole = whole_pattern(asset, member=author.member)
    if kind == "cross" and len(hand.coalition().members) == 1:
        raise ConfigError(
            "nobody else is in this coalition: name the one that has your data with --coalition"
        )
    # The names of a crossing are those of the other coalition.
    known = known_names(hand) if kind != "cross" else None
    warnings = known.asset_warnings((whole,)) + known.purpose_warnings((purpose,)) if known else []
    if asset not in (whole, "**"):
        warnings.append(f"{asset} is read as {whole}: to name another member's output, add its writer")
    warn(warnings, strict=strict)
    signed = transition_record(
        author, kind, whole, purpose=purpose, tier_to=tier_to, days=days, to=bytes.fromhex(to) or None
    )
    what = {
        "release": "releases its say over",
        "trust": f"lets its data flow to tier {tier_to} in",
        "cross": f"lets its data cross into the coalition {short(to)}, whose members then decide without it, in",
    }[kind]
    sentence = f"{author.member} {what} {whole}" + (f", made for {purpose}." if purpose else ".")
    _deliver(hand, signed, out, sentence, as_json=at.as_json, warnings=warnings)


@command(transition, "list", "comity transition list", "comity transition list --json", in_each=True)
def list_transitions(at: Lister) -> None:
    """List the transitions that the local node holds: whose they are, for which outputs, and whether they count."""
    show_listed(
        page_of(at, "transitions"),
        at,
        ("ASSET", "TYPE", "MEMBER", "PURPOSE", "TIER", "STATE", "UNTIL", "TRANSITION"),
        lambda each: (
            each["asset"],
            each["type"],
            each["member"],
            each["purpose"] or "any",
            each["tier_to"] if each["type"] == "trust" else "-",
            each["state"],
            minute(each["not_after"]),
            short(each["transition"]),
        ),
        "No transitions.",
    )


@command(transition, "withdraw", "comity transition withdraw TRANSITION")
def withdraw_transition(
    at: Signer,
    named: Annotated[
        str,
        argument(
            "TRANSITION",
            "The transition: its file, or its id at the local node or at least the first 6 digits.",
        ),
    ],
    out: OutOption = None,
) -> None:
    """Withdraw a transition with the organization's key. Decisions that used it stand."""
    from comity.node.client import NodeError
    from comity.node.signing.credentials import revoked

    hand, warnings = at.hand().holding(named), list[str]()
    signed = revoked(hand, named, "withdrawn", organization_key=at.organization_key, kinds=("transition",))
    taken = signed.header.subject[0].hex()
    with contextlib.suppress(NodeError):
        rows = hand.reader().transitions()
        if any((each["transition"], each["state"]) == (taken, "revoked") for each in rows):
            warnings.append(f"{short(taken)} was withdrawn before: nothing changes")
    warn(warnings, strict=False)
    sentence = f"{signed.header.member} withdraws {short(taken)}."
    _deliver(hand, signed, out, sentence, as_json=at.as_json, warnings=warnings)


@command(
    owner_policy,
    "publish",
    "comity owner-policy publish --consent '*=live'",
    "comity owner-policy publish --consent released=standing:90 --consent '*=live' --rules own.cedar",
)
def publish_owner_policy(
    at: Signer,
    consent: Annotated[
        list[str],
        option(
            "CLASS=MODE",
            "The consent for a data class, or for * as every other class: `live` (our vote is needed each "
            "time) or `standing:DAYS`. May be repeated.",
        ),
    ],
    rules: Annotated[
        Path | None, option("FILE", "A file with Cedar rules that bind everybody who uses our data.")
    ] = None,
    strict: StrictOption = False,
    out: OutOption = None,
) -> None:
    """Publish how this organization consents to the use of data that it owns.

    Only the newest such record counts. A data class that is neither named nor covered by `*` is live.
    """
    from comity.node.signing.known_names import known_names
    from comity.node.signing.publications import owner_policy_record, owner_rules_warnings

    hand = at.hand()
    author = hand.organization(at.organization_key, hand.coalition_id())
    signed = owner_policy_record(author, consent, rules)
    classes = [text.partition("=")[0] for text in consent]
    known = known_names(hand)
    warnings = known.data_class_warnings(classes) if known else []
    warnings += owner_rules_warnings(hand, rules)
    warn(warnings, strict=strict)
    others = "" if "*" in classes else "; every other class is live: our vote is needed each time"
    sentence = f"Owner policy of {author.member}: {', '.join(consent)}{others}."
    _deliver(hand, signed, out, sentence, as_json=at.as_json, warnings=warnings)


@command(
    reference,
    "publish",
    "comity reference publish --distributions HEX --code HEX --days 30",
    "comity reference publish --from-intent INTENT",
    "comity reference publish --type snp --platform HEX --firmware milan:3.0.8.115",
    "comity reference publish --type tpm2 --root maker-root.pem",
)
def publish_reference(
    at: Signer,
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
    """Publish measurements of contexts that this organization recognises.

    They count only if the epoch names the organization as a publisher. A newer record does not withdraw an older one:
    each is valid until its own end.
    """
    from comity.node.signing.publications import Machines, measured_for, publisher_warnings, reference_record

    hand, warnings = at.hand(), list[str]()
    installed, files, locks, platforms = (list(each or ()) for each in (distributions, code, lock, platform))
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
    _deliver(hand, signed, out, sentence, as_json=at.as_json, warnings=warnings)


@command(reference, "endorse", "comity reference endorse --type snp vcek-and-chain.pem")
def endorse(
    at: Signer,
    file: Annotated[Path, argument("FILE", "Certificates, a revocation list, or collateral of Intel.")],
    kind: Annotated[Hardware, flag("--type", "The kind of evidence that the file is for.")],
    days: DaysOption = 90,
    out: OutOption = None,
) -> None:
    """Publish a file of a hardware maker, so that every member can check evidence without a network.

    The maker's signature counts, not yours. A request relies on 16 files by its own organization and by the
    publishers: those that its evidence needs, and then the newest.
    """
    from comity.node.signing.publications import endorsement_record

    hand = at.hand()
    author = hand.organization(at.organization_key, hand.coalition_id())
    signed = endorsement_record(author, kind, file, days)
    _deliver(hand, signed, out, f"{author.member} passes on a file for {kind} evidence.", as_json=at.as_json)


@command(reference, "withdraw", "comity reference withdraw RECORD")
def withdraw_reference(
    at: Signer,
    named: Annotated[
        str, argument("RECORD", "Its file, or its id at the local node or at least the first 6 digits.")
    ],
    out: OutOption = None,
) -> None:
    """Withdraw reference values or an endorsement with the organization's key. Decisions that used them stand."""
    from comity.node.signing.credentials import revoked

    hand, kinds = at.hand().holding(named), ("reference_values", "endorsement")
    signed = revoked(hand, named, "withdrawn", organization_key=at.organization_key, kinds=kinds)
    sentence = f"{signed.header.member} withdraws {short(signed.header.subject[0].hex())}."
    _deliver(hand, signed, out, sentence, as_json=at.as_json)


@command(record, "submit", "comity record submit approval.bin")
def submit(
    at: Here, file: Annotated[Path, argument("FILE", "The file of a signed record, as --out writes it.")]
) -> None:
    """Submit a signed record to the local node, which sends it to the members concerned."""
    hand = at.hand()
    done = hand.deliver(hand.record(str(file)), None)
    show(
        done,
        at.as_json,
        lambda console: console.print(f"The node has taken {done['kind']} {done['record']}."),
    )


@command(record, "show", "comity record show RECORD", "comity record show credential.bin")
def show_record(
    at: Here,
    named: Annotated[
        str,
        argument(
            "RECORD", "The record: its file, or its id at the local node or at least the first 6 digits."
        ),
    ],
    out: Annotated[
        Path | None, option("FILE", "Write the bytes of the record to this file, too.", "--out")
    ] = None,
) -> None:
    """Show any record: header, body and signatures, as they were signed.

    A record from a file is not verified.
    """
    from comity.node.signing.hand import write_record
    from comity.node.signing.publications import described

    signed = at.hand().record(named)
    if out is not None:
        write_record(out, signed)
    value = described(signed)

    def say(console: Console) -> None:
        from comity.node.messages.escaping import json_line

        for line in json_line(value, indent=2).split("\n"):
            console.print(line)

    if at.as_json:
        print_json(value)
    else:
        show(value, at.as_json, say)
