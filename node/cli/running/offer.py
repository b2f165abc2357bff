"""`comity offer`: a site offers or withdraws a table for pooled queries, sees what has left, and uses `--let-go`."""

from __future__ import annotations

import os
import re
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import require_yes
from comity.node.cli.terminal.invocation import Verbatim
from comity.node.cli.terminal.options import CommonOptions, DaysOption, argument, flag, number, option
from comity.node.cli.terminal.output import Console, show, show_lines, table, warn
from comity.node.cli.terminal.progress import work
from comity.node.cli.terminal.words import counted, minute, short
from comity.node.client.problems import Refused
from comity.node.messages.commands import for_coalition
from comity.node.messages.escaping import word
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.client import NodeClient
    from comity.node.client.pool_forms import OfferedTable, OfferEntry, OfferForm, OwnOffer, QuestionEntry

SQL_SHOWN: Final = 80
_RISK_OF_LEAVE: Final = (
    "These figures were held back because the asker can subtract them from an earlier answer. That gives counts and"
    " sums about a few persons, or about one."
)
_RISK_OF_LOSS: Final = (
    "The node no longer knows which rows were behind its earlier answers. If a few persons have come or gone since such"
    " an answer, the asker can learn their values by asking again."
)
_COST_OF_CHANGES: Final = (
    "Figures have left about this table. A few new rows, or one withdrawal, can cost half of the figures that are asked"
    " for again, or every mean. So add rows in large batches, with --cut."
)
_STATES: Final = {
    "": "was not asked for",
    "unanswered": "is made when the asker asks again",
    "waits": "waits",
    "declined": "is declined",
    "ready": "leaves when the asker asks again",
    "left": "has left",
}

Columns = Annotated[
    list[str] | None,
    option("NAME=YOURS", "Your name for a column of the terms. May be repeated.", "--column"),
]
Values = Annotated[
    list[str] | None,
    option(
        "NAME:YOURS=THEIRS",
        "Map a value of a column, as in sex:F=female. Without THEIRS it is a missing value. May be repeated.",
        "--value",
    ),
]
Lacks = Annotated[
    list[str] | None,
    option("NAME", "A column of the terms that you do not offer. May be repeated.", "--without"),
]
Encoding = Annotated[
    str, option("NAME", "The encoding of a CSV file that is not UTF-8. Default: cp1252.", "--encoding")
]
TimeZone = Annotated[
    str,
    option("ZONE", "The zone in which zoned times get their day. Default: this machine's.", "--time-zone"),
]
MakesCut = Annotated[bool, flag("--cut", "Make a data cut: new rows wait until you offer the table again.")]
LetGo = Annotated[
    str, option("QUESTION", "As an officer: let the figures go that earlier answers hold back.", "--let-go")
]

app = new_app()


class _MisfitsError(Refused):
    of_lines = True


@command(
    app,
    "offer",
    "comity offer visits.csv --cut",
    "comity offer stays.parquet --as visits --column sex=gender --value sex:F=female --value sex:M=male",
    "comity offer visits --as visits --least-group 10 --approval data-protection-officer",
    "comity offer",
    "comity offer --show QUESTION",
    "comity offer --withdraw visits",
)
def offer(
    at: CommonOptions,
    source: Annotated[str, argument("SOURCE", "A CSV or Parquet file, or a governed asset.")] = "",
    name: Annotated[
        str,
        option(
            "TABLE",
            "The table in the coalition's policy. Default: the only one, or the source's name.",
            "--as",
        ),
    ] = "",
    cut: MakesCut = False,
    column: Columns = None,
    value: Values = None,
    without: Lacks = None,
    encoding: Encoding = "",
    time_zone: TimeZone = "",
    least_group: Annotated[int, number(0, 1_000_000, "A larger least group than the terms have.")] = 0,
    approval: Annotated[
        str, option("CLASS", "A person of this class approves each answer.", "--approval")
    ] = "",
    asker: Annotated[list[str] | None, option("MEMBER", "Answer only this member. May be repeated.")] = None,
    per_day: Annotated[int, number(0, 1_000_000, "Answer fewer questions of a member each day.")] = 0,
    days: DaysOption = 365,
    limit: Annotated[int, number(1, 100_000, "The number of questions to list.", "--limit")] = 20,
    question: Annotated[str, option("QUESTION", "Show a question with all that has left.", "--show")] = "",
    withdraw: Annotated[str, option("TABLE", "Withdraw an offer. No further answer leaves.")] = "",
    accept_loss: Annotated[
        str, option("TABLE", "Go on without the lost memory of earlier answers, on record.")
    ] = "",
    yes: Annotated[bool, flag("--yes", "With --accept-loss or --let-go: do not ask.")] = False,
    let_go: LetGo = "",
    key: Annotated[Path | None, option("FILE", "With --let-go: your own private key.", "--key")] = None,
    credential: Annotated[str, option("CREDENTIAL", "With --let-go: your credential.", "--credential")] = "",
) -> None:
    """Offer a table for the pooled queries of your coalition. Without a source, list offers and questions.

    The node compares the table with the terms, and says what does not fit. The rows stay with you: only counts and sums
    about enough persons leave. A new offer replaces the one before, with all its options.

    The node has to run, and needs the extras `tables` and `duckdb`.
    """
    from comity.node.client import NodeClient
    from comity.node.client.pool_forms import OfferForm

    if sum(map(bool, (source, question, withdraw, accept_loss, let_go))) > 1:
        raise ConfigError("give only one of a source, --show, --withdraw, --accept-loss and --let-go")
    if not source and any(
        (name, cut, column, value, without, encoding, time_zone, least_group, approval, asker, per_day)
    ):
        raise ConfigError("these options belong to a new offer: name its file or asset, too")
    client = NodeClient.of_home(at.hand().home.path, "operator").within(at.coalition)
    if source:
        columns = dict(_split_option("--column", "NAME=YOURS", "(.+?)=(.+)", text) for text in column or ())
        file, asset = _file_and_asset(source)
        values = _parse_value_mappings(value or [])
        form = OfferForm(name.lower() or _table_for(at, source), file, asset, columns, values, without or [])
        form = replace(form, cut=cut, encoding=encoding, time_zone=time_zone or _local_zone())
        strict = replace(form, least_group=least_group, approval=approval, askers=asker or [])
        _offer(at, client, replace(strict, questions_per_day=per_day, days=days))
    elif withdraw or accept_loss:
        _withdraw_or_accept_loss(at, client, withdraw.lower(), accept_loss.lower(), yes=yes)
    elif question:
        _show(at, client, _question(client, question))
    elif let_go:
        _let_go(at, _question(client, let_go), key, credential, yes=yes)
    else:
        _list(at, client, limit)


def _offered_tables(at: CommonOptions) -> list[OfferedTable]:
    from comity.node.client import NodeClient, pool_client

    return pool_client.offered_tables(NodeClient.of_home(at.hand().home.path).within(at.coalition))


def _table_for(at: CommonOptions, source: str) -> str:
    names = {offered.terms.name for offered in _offered_tables(at)}
    return names.pop() if len(names) == 1 else Path(source).stem.lower()


def _own_entry(at: CommonOptions, name: str) -> OfferEntry | None:
    member = at.hand().config().member
    entries = (
        entry for offered in _offered_tables(at) if offered.terms.name == name for entry in offered.offers
    )
    return next((entry for entry in entries if entry.site == member), None)


def _dropped_options(before: OfferEntry, now: OfferEntry) -> list[str]:
    """The options by which an earlier offer was stricter."""
    options = [f"--approval {word(name)}" for name in before.approvals if name not in now.approvals]
    if before.least_group > now.least_group:
        options.append(f"--least-group {before.least_group}")
    if not now.askers:
        options += (f"--asker {member}" for member in before.askers)
    options += (f"--without {word(name)}" for name in before.lacks if name not in now.lacks)
    return [*options, "--cut"] if before.cut and not now.cut else options


def _local_zone() -> str:
    """The name of this machine's time zone; UTC if it has none."""
    import zoneinfo

    setting = os.environ.get("TZ", "/etc/localtime").removeprefix(":")
    location = str(Path(setting).resolve()) if setting.startswith("/") else setting
    # macOS may link into `zoneinfo.default`, and some Linux systems into `zoneinfo/posix`.
    name = re.sub(r".*zoneinfo[^/]*/(posix/|right/)?", "", location)
    try:
        return "UTC" if name == "Etc/UTC" else zoneinfo.ZoneInfo(name).key
    except (KeyError, ValueError, OSError):
        return "UTC"


def _split_option(name: str, form: str, pattern: str, text: str) -> tuple[str, str]:
    parts = re.fullmatch(pattern, text, re.DOTALL)
    if parts is None:
        raise ConfigError(f"{name} {text}: write {form}")
    return parts[1], parts[2]


def _parse_value_mappings(texts: list[str]) -> dict[str, dict[str, str]]:
    values: dict[str, dict[str, str]] = {}
    for text in texts:
        name, pair = _split_option("--value", "NAME:YOURS=THEIRS, as in sex:F=female", "(.+?):(.*=.*)", text)
        # The sign in a value such as >=65 divides nothing.
        own, agreed = _split_option("--value", "NAME:YOURS=THEIRS", "(.*?)(?<![<>])=(.*)", pair)
        values.setdefault(name, {})[own] = agreed
    return values


def _file_and_asset(source: str) -> tuple[str, str]:
    """The file of a governed asset is offered as that asset. Otherwise its rules would not apply."""
    from comity.steps.storage.disk.asset_folder import actuation_beside

    path = Path(source).absolute()
    if not path.is_file():
        return "", source
    version = actuation_beside(path.resolve())
    return (str(path), "") if version is None else (str(path.resolve()), version.asset)


def _offer(at: CommonOptions, client: NodeClient, form: OfferForm) -> None:
    from comity.node.client import NodeError, pool_client

    before = _own_entry(at, form.table)
    with work("reading the table", as_json=at.as_json):
        try:
            offered = pool_client.offer(client, form)
        except NodeError as exc:
            if exc.code == "offer_refused":
                raise _MisfitsError(exc.code, exc.message, hint=exc.hint) from None
            raise
    if before is not None and (dropped := _dropped_options(before, offered.entry)):
        warn(
            [f"your offer before had {' '.join(dropped)}, and this one does not: repeat it to keep that"],
            strict=False,
        )
    lines = _offer_lines(offered)
    if not form.asset:
        lines.append(
            f"The node reads the file again when it changes. Your rules for the asset {form.table} apply to it."
        )
    if offered.figures_held:
        lines.append(_COST_OF_CHANGES)
    show_lines(msgspec.to_builtins(offered), at.as_json, *lines, "`comity offer` lists the questions.")


def _offer_lines(offered: OwnOffer) -> list[str]:
    entry = offered.entry
    lines = [
        f"{offered.source} is offered as {offered.table} in {offered.coalition_name}, until {minute(entry.until)}."
    ]
    if offered.rows or not offered.problems:
        lines.append(
            f"  Questions see {counted(offered.rows, 'row')} of {counted(offered.persons, 'person')}."
        )
    if entry.cut:
        lines.append(
            f"  The data cut is of {minute(entry.cut)}. New rows wait until you offer the table again:"
            f" {offered.waiting_rows:,} so far. Corrections and withdrawals count at once."
        )
    lines.append(f"  A figure leaves only if {entry.least_group} persons or more are behind it.")
    lines += [
        f"  Each answer waits for an approval by a person of the class {name}." for name in entry.approvals
    ]
    if entry.askers:
        lines.append(f"  Only {', '.join(entry.askers)} may ask.")
    if entry.lacks:
        lines.append(f"  Questions about {', '.join(entry.lacks)} are declined.")
    if offered.form is not None:
        lines += _option_lines(offered.form)
    if offered.figures_held:
        held = ", ".join(f"{figures:,} {kind}" for kind, figures in offered.figures_held.items())
        lines.append(f"  The memory holds {held}. It has room for {offered.figures_max:,} of each kind.")
    lines += [f"  {sentence}" for sentence in offered.assumptions]
    return lines + [f"  Problem: {problem}" for problem in offered.problems]


def _option_lines(form: OfferForm) -> list[str]:
    options = [f"--column {word(f'{name}={own}')}" for name, own in form.columns.items()]
    for name, values in form.values.items():
        options += [f"--value {word(f'{name}:{own}={agreed}')}" for own, agreed in values.items()]
    if form.encoding:
        options.append(f"--encoding {word(form.encoding)}")
    if form.questions_per_day:
        options.append(f"--per-day {form.questions_per_day}")
    return [f"  Further options: {' '.join(options)}"] if options else []


def _require_accepted(at: CommonOptions, risk: str) -> None:
    if not at.can_ask:
        raise ConfigError(f"nothing has changed. {risk} To accept that, add --yes")
    require_yes(f"{risk} Accept that, on record?")


def _withdraw_or_accept_loss(
    at: CommonOptions, client: NodeClient, withdraw: str, accept_loss: str, *, yes: bool
) -> None:
    from comity.node.client import pool_client
    from comity.node.client.pool_forms import OfferChange

    if accept_loss and not yes:
        _require_accepted(at, _RISK_OF_LOSS)
    with work("asking the node", as_json=at.as_json):
        change = OfferChange(withdraw, "withdraw") if withdraw else OfferChange(accept_loss, "accept_loss")
        offered = pool_client.change_offer(client, change)
    text = (
        f"The offer of {withdraw} is withdrawn. No further answer leaves. Askers keep the figures that they have."
        if withdraw
        else "The loss is on record. The new memory begins with the earlier questions, and today's rows."
    )
    show_lines(msgspec.to_builtins(offered), at.as_json, text, *offered.problems)


def _list(at: CommonOptions, client: NodeClient, limit: int) -> None:
    from comity.node.client import pool_client

    with work("comparing the tables with their terms", as_json=at.as_json):
        offers = pool_client.own_offers(client)
    newest = pool_client.questions(client, limit + 1)
    questions, is_cut = newest[:limit], len(newest) > limit

    def say(out: Console) -> None:
        lines = [line for offered in offers for line in _offer_lines(offered)]
        out.print(
            *lines or ["This organization offers no table. `comity pool --tables` shows the terms."], ""
        )
        rows = (
            (
                short(asked.question),
                minute(asked.at),
                asked.asker,
                _state_in_list(asked),
                _shorten_sql(asked.sql),
            )
            for asked in questions
        )
        table(out, ("QUESTION", "ASKED", "BY", "ANSWER", "SQL"), rows, "Nobody has asked a question.")
        if is_cut:
            out.print("There are earlier questions: raise --limit.")
        if questions:
            out.print("`comity offer --show QUESTION` shows what has left, or why nothing has.")

    show(msgspec.to_builtins({"offers": offers, "questions": questions, "cut": is_cut}), at.as_json, say)


def _state_in_list(asked: QuestionEntry) -> str:
    if asked.left and asked.state != "left":
        return f"left; newer: {asked.state}"
    return asked.state or "not asked"


def _shorten_sql(sql: str) -> str:
    line = " ".join(sql.split())
    return line if len(line) <= SQL_SHOWN else f"{line[:SQL_SHOWN]}..."


def _question(client: NodeClient, beginning: str) -> QuestionEntry:
    from comity.node.client import pool_client

    entries = pool_client.questions(client, 2, beginning) if re.fullmatch("[0-9a-f]{1,64}", beginning) else []
    if len(entries) != 1:
        raise ConfigError(f"{beginning} is not the id of one question: `comity offer` lists them")
    return entries[0]


def _show(at: CommonOptions, client: NodeClient, asked: QuestionEntry) -> None:
    from comity.node.client import NodeError, pool_client
    from comity.protocol.pooling.figure_tables import FigureTable

    left: dict[str, FigureTable | str] = {}
    for version in asked.left:
        try:
            left[version] = pool_client.figures(client, version)
        except NodeError as exc:
            left[version] = exc.message

    def say(out: Console) -> None:
        out.print(f"{asked.asker} asked {', '.join(asked.sites)} at {minute(asked.at)}, for {asked.purpose}:")
        out.print(*(Verbatim(f"| {line}") for line in asked.sql.splitlines()))
        reason = for_coalition(asked.reason, asked.coalition_name)
        answer = "An answer has left. A newer one" if asked.left and asked.state != "left" else "Your answer"
        out.print(": ".join(filter(None, (f"{answer} {_STATES[asked.state]}", reason))))
        for version, figures in left.items():
            out.print("", f"Version {short(version)} has left:")
            if isinstance(figures, str):
                out.print(f"Its figures are not shown: {figures}")
            else:
                rows = ([cell.text for cell in row] for row in figures.rows)
                table(out, figures.headings, rows, "It has no group.")
        if asked.withheld:
            out.print("", f"In version {short(asked.answer)}, these figures stay here, or leave as a range:")
            table(out, ("GROUP", "FIGURE", "BECAUSE"), asked.withheld, "")

    show(msgspec.to_builtins({"question": asked, "left": left}), at.as_json, say)


def _let_go(at: CommonOptions, asked: QuestionEntry, key: Path | None, credential: str, *, yes: bool) -> None:
    from comity.attestation.authority.authoring import NO_SALT
    from comity.node.signing.hand import now
    from comity.protocol.bodies.execution import Observation
    from comity.protocol.pooling.records import LET_GO, QUESTION_S_MAX

    if key is None or not credential:
        raise ConfigError("--let-go needs the --key and the --credential of a person who may approve answers")
    if not asked.answer:
        raise ConfigError("this organization has no answer to that question")
    if not yes:
        _require_accepted(at, f"{asked.asker} has asked {_shorten_sql(asked.sql)!r}. {_RISK_OF_LEAVE}")
    hand = replace(at, coalition=asked.coalition).hand()
    body = Observation(NO_SALT, LET_GO, not_after=now() + QUESTION_S_MAX)
    record = hand.holder(key, hand.credential(credential)).write(
        "observation", body, now(), subject=(bytes.fromhex(asked.answer),), outcome="approved"
    )
    hand.operator().submit_record(record.encoded())
    show_lines(
        {"record": record.id.hex(), "question": asked.question},
        at.as_json,
        f"On record. When {asked.asker} asks again, this answer is not compared with earlier answers.",
        "It lists no small group, but a subtraction can now reveal one. If the table changes before, this leave ends.",
    )
