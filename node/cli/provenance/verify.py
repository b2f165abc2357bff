"""`comity verify`: finds the roots (`--roots`, `--fingerprint`), and verifies and prints a bundle, without a node.

`verify_report` takes a folder of `comity audit` or `comity usage`, and `verify_pooled` the proof of a pooled query.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from comity.node.cli.provenance.report_words import say_members_changed
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.options import JsonOption, argument, option
from comity.node.cli.terminal.output import Console, show
from comity.node.cli.terminal.progress import work
from comity.node.cli.terminal.words import counted, short
from comity.node.client.problems import Refused
from comity.node.messages.vouchers import vouched_rows, vouched_sentence
from comity.protocol.errors import ConfigError, DecodeError, VerificationError
from comity.protocol.limits import BUNDLE_BYTES_MAX

if TYPE_CHECKING:
    from comity.attestation.bundles.offline import Report
    from comity.attestation.bundles.roots import Roots

app = new_app()


@command(
    app,
    "verify",
    "comity verify survival.bundle --roots roots.toml",
    "comity verify wards.proof --fingerprint FINGERPRINT --json",
    "comity verify november --fingerprint FINGERPRINT",
    "comity verify december.zip --after november.zip --require enforced,whole,witnessed",
)
def verify(
    bundle: Annotated[
        Path, argument("BUNDLE", "A bundle, a proof of `comity pool`, or a report's folder or zip file.")
    ],
    roots: Annotated[
        Path | None,
        option("FILE", "The roots file of the coalition. Get it through another channel than the bundle."),
    ] = None,
    fingerprint: Annotated[
        str | None,
        option(
            "HEX",
            "The fingerprint of the roots, which then need no file: all 64 digits, or at least the first 32.",
        ),
    ] = None,
    after: Annotated[
        Path | None, option("REPORT", "An earlier report of the same node. The history has to continue it.")
    ] = None,
    witness: Annotated[
        list[str] | None,
        option(
            "KEY", "The verifier key of a witness that you trust. It has to have cosigned the report's log."
        ),
    ] = None,
    require: Annotated[
        list[str] | None,
        option(
            "PARTS",
            "Parts of a report's headline that have to say yes: enforced,whole,witnessed. Else status 1.",
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Verify a bundle or a report, without a node or a network.

    [bold]signed[/bold]: every signature, chain, certificate and content rule is right. [bold]re-judged[/bold]: in
    addition every vote was judged again, and the result was equal to the byte. Status 1 if anything is wrong; the
    error names the record and the reason. A report's page and tables are derived again from its records.

    The bundle may end before the configuration version (epoch) that the roots pin. Then you need earlier roots, which
    every member has: `comity coalition roots --epoch N`.
    """
    from comity.node.audit.zipped import unpacked

    with unpacked(bundle) as place:
        if not place.is_dir() and (after or witness or require):
            raise ConfigError(
                f"{bundle} is not the folder of a report, which --after, --witness and --require need"
            )
        path = roots or place / "roots.toml"
        if roots is not None or path.exists():
            pinned = _read_roots(
                path, str(roots or bundle / path.name), fingerprint, is_of_folder=roots is None
            )
        else:
            pinned = _roots_in(bundle, None if place.is_dir() else fingerprint)
        try:
            if place.is_dir():
                from comity.node.cli.provenance.verify_report import Demands, verify_folder

                is_pinned = fingerprint is not None or place.resolve() not in path.resolve().parents
                demands = Demands.of(after, witness or (), require or ())
                verify_folder(place, pinned, demands, is_pinned=is_pinned, as_json=as_json)
            else:
                _verify_file(bundle, pinned, as_json=as_json)
        except VerificationError as exc:
            if exc.reason != "pin_not_reached":
                raise
            raise Refused(exc.reason, str(exc), hint=_EARLIER_ROOTS) from exc


def _read_roots(path: Path, name: str, fingerprint: str | None, *, is_of_folder: bool) -> Roots:
    from comity.attestation.bundles.roots import parse_roots, require_fingerprint
    from comity.node.home.private_files import read_file

    # The limit is that of a bundle, so that the parser of roots can say that a longer file has none.
    roots = parse_roots(read_file(path, BUNDLE_BYTES_MAX)[0], name)
    if fingerprint is not None:
        if is_of_folder:
            from comity.node.cli.provenance.verify_report import roots_with

            roots = roots_with(fingerprint, path.parent, roots)
        require_fingerprint(fingerprint, roots, name)
    return roots


def _roots_in(file: Path, digits: str | None) -> Roots:
    """Return the roots that have the fingerprint `digits`, from the epochs of a bundle or a proof."""
    from comity.attestation.bundles.roots import require_fingerprint, roots_at
    from comity.node.home.private_files import read_file
    from comity.protocol.exchange.bundle import decode_bundle
    from comity.protocol.pooling.files import PROOF_MAGIC, read_proof

    if digits is None:
        raise typer.BadParameter(
            f"say which coalition {file} should come from, with --roots FILE, or for a single file --fingerprint HEX."
            " A member gets them from `comity coalition roots`"
        )
    data, _ = read_file(file, BUNDLE_BYTES_MAX)
    bundle = read_proof(data).bundle if data.startswith(PROOF_MAGIC) else data
    try:
        epochs = decode_bundle(bundle).epochs
        for number in range(len(epochs)):
            with suppress(VerificationError):
                roots = roots_at(epochs, number)
                require_fingerprint(digits, roots)
                return roots
    except DecodeError as exc:
        raise DecodeError(f"{file}: {_why_no_bundle(bundle, str(exc))}") from exc
    raise VerificationError(
        "roots_other",
        f"{file} is from another coalition than this fingerprint, or older than it."
        " A member gets earlier fingerprints from `comity coalition roots --epoch N`",
    )


def _verify_file(bundle: Path, pinned: Roots, *, as_json: bool) -> None:
    from comity.attestation.bundles.engine_ids import ENGINES
    from comity.attestation.bundles.offline import verify_bundle
    from comity.attestation.bundles.roots import fingerprint
    from comity.node.cli.provenance.verify_content import Contents
    from comity.node.home.private_files import read_file
    from comity.protocol.exchange.bundle import decode_bundle
    from comity.protocol.pooling.files import PROOF_MAGIC

    digits = fingerprint(pinned).hex()
    data, _ = read_file(bundle, BUNDLE_BYTES_MAX)
    if data.startswith(PROOF_MAGIC):
        from comity.node.cli.provenance.verify_pooled import verify_pooled

        verify_pooled(data, pinned, as_json=as_json)
        return
    try:
        with work("reading the bundle", as_json=as_json) as shown:
            report = verify_bundle(data, pinned, ENGINES, shown.told)
    except DecodeError as exc:
        raise DecodeError(f"{bundle}: {_why_no_bundle(data, str(exc))}") from exc
    contents = Contents(decode_bundle(data).records)
    targets = tuple(target | contents.in_words(bytes.fromhex(target["id"])) for target in report.targets)
    report = replace(report, targets=targets)
    value = {
        "verified": True,
        "level": report.level,
        "cosigned": report.cosigned,
        "fingerprint": digits,
        "coalition": report.coalition.hex(),
        "coalition_name": pinned.name,
        "epoch": report.epoch_number,
        "records": report.records,
        "kinds": report.kinds,
        "votes_rejudged": report.votes_rejudged,
        "why_not_rejudged": report.why_not_rejudged,
        "targets": list(report.targets),
        "writer_claims": ["outcome", *_WRITER_CLAIMS],
        "notes": list(report.notes),
        "crossed_into": list(report.crossed_into),
        "vouched": vouched_rows(report.vouched),
        "members_changed": [asdict(change) for change in report.members_changed],
    }
    show(value, as_json, lambda out: _say_report(out, report, pinned, digits))


_EARLIER_ROOTS = (
    "ask a member for the roots of an epoch that the bundle reaches (comity coalition roots --epoch N). Get them "
    "through the same channel as these roots, never with the bundle. Or have the bundle exported again"
)
_WRITER_CLAIMS = {
    "seen": "According to the writer: {} A bundle cannot show that the table is unchanged.",
    "sha256": "According to the writer, its file has the SHA-256 {}.",
    "columns": "According to the writer, its columns are: {}.",
    "withheld": "According to the writer, Comity withheld {}.",
}
"""The fields of a target that come from its materialization record, which no other member signs."""
_WRITER_NOTE = (
    "The coalition signed each version's permit. What a version contains, and that it was committed, is its writer's"
    " own signed statement: the voters did not inspect the data."
)
_OF_TARGET = {
    **_WRITER_CLAIMS,
    "restrictions": "The permits for it and its inputs asked to: {}.",
    "authors": "Its code was written by {}.",
    "reviewers": "Its code was reviewed by {}.",
    "forge_reviews": "The CI {} says that a forge recorded a review of its code.",
}
_RECORD_OF_BUNDLE = re.compile(r"(?:record|epoch) \d+(?=: )")


def _why_no_bundle(data: bytes, problem: str) -> str:
    """Return why bytes are not a bundle, without the words of the library that reads them."""
    if not data:
        return "not a bundle: the file is empty"
    record = _RECORD_OF_BUNDLE.match(problem)
    if record is not None:
        return f"a damaged bundle, or one of another version: its {record.group()} cannot be read"
    if problem.startswith("not a "):
        return "not a bundle: the file has the right format, but other parts"
    if not problem.startswith("malformed MessagePack"):
        return f"a damaged bundle, or one of another version: {problem.partition(': ')[0]}"
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return "not a bundle, or one that was cut short or damaged"
    return "not a bundle: this is a text file" if text.isprintable() or "\n" in text else "not a bundle"


def _say_report(out: Console, report: Report, pinned: Roots, fingerprint: str) -> None:
    out.print(f"Roots: {pinned.name}, pinned at epoch {pinned.epoch_number}")
    out.print(f"  fingerprint {fingerprint}")
    out.print("  Compare it with the fingerprint that the coalition itself gives you.")
    out.print(f"Level: {report.level}" + (f" ({report.why_not_rejudged})" if report.why_not_rejudged else ""))
    if not report.cosigned:
        out.print("Not cosigned: the bundle does not show that its authors signed no other records.")
    out.print(
        f"Verified: {counted(report.records, 'record')}, up to epoch {report.epoch_number}"
        f", {counted(report.votes_rejudged, 'vote')} judged again"
    )
    say_members_changed(out, report)
    for kind, count in report.kinds.items():
        out.print(f"  {count} {kind}")
    for target in report.targets:
        what = " ".join(target.get(name, "") for name in ("outcome", "kind", "asset", "partition"))
        what = what.replace("promoted actuation", "committed version", 1)
        under = f", decided under epoch {target['epoch']}" if "epoch" in target else ""
        out.print(f"Target: {' '.join(what.split())} by {target['member']} ({short(target['id'])}){under}")
        if "tier" in target:
            is_signed = target["tier"] > "1" and target["outcome"] == "promoted"
            signed = ", and the attested context has signed it" if is_signed else ""
            out.print(f"  It was written at trust tier {target['tier']}{signed}.")
        for name in filter(target.get, _OF_TARGET):
            out.print(f"  {_OF_TARGET[name].format(target[name])}")
        if target.get("accused"):
            out.print(f"  It shows that {target['accused']} contradicted itself: {target['rule']}.")
        elif "rule" in target:
            out.print("  It proves nothing against anybody.")
    if any(target["kind"] == "actuation" for target in report.targets):
        out.print(_WRITER_NOTE)
    for row in vouched_rows(report.vouched):
        out.print(f"Recognised: {vouched_sentence(row)}.")
    for asset in report.crossed_into:
        out.print(
            f"{asset} is also made from data outside of this coalition. Only its writer vouches for those."
        )
    for note in report.notes:
        out.print(f"Note: {note}.")
        out.print(
            "  Members may have signed that epoch days after its draft. If they did not, ask whose keys these were."
        )
