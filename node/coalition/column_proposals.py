"""Proposes whether to keep or withhold each column of an export, based on the column's name and sampled values.

This module treats more column names as personal than `node/coalition/personal_column_names.py` does, because false
positives are cheaper here. In that module, a false positive can block steps. In this module, a false positive only
means that a reviewer must edit one proposal, whereas a false negative exports personal data.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from comity.node.client.column_schemas import LABELS_MAX, PERSON_NAMES, ColumnShape, describe_values
from comity.node.coalition.personal_column_names import detect_personal_columns, guess_special_category

ROWS_MIN: Final = 50
"""The minimum sample size. With fewer values, a repeating label can't be told apart from text that is specific to a
person.
"""
_FEW_VALUES_MAX: Final = 30
"""Above this many distinct values, repetition proves nothing, because people also repeat in a table of orders."""
_LONG_DIGITS: Final = 7
"""Phone, account, and insurance numbers have at least this many digits."""
_ACCOUNT_DIGITS: Final = 9
"""The number of digits that suggests an account number. A date such as 20260131 is shorter."""
_BIRTH_YEARS_MIN: Final = 25
"""Adults' dates of birth span more than this many years, whereas business dates rarely do."""

_WORDS: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])|[^\W\d_A-Za-z]+")
_PERSON_NOUNS: Final = (
    "account|acct|agent|applicant|assignee|author|beneficiary|borrower|buyer|caller|candidate|cashier|citizen|clerk"
    "|client|contact|cust|customer|doctor|donor|driver|emp|employee|father|guardian|guest|holder|host|instructor"
    "|kunden?|manager|member|mother|nurse|owner|participant|passenger|patient|payee|payer|person|physician|player"
    "|recipient|rep|respondent|reviewer|salesperson|seller|sender|spouse|staff|student|subject|subscriber|teacher"
    "|tenant|user|visitor|voter|worker|approver|collaborator|commenter|creator|editor|follower|reporter|requester"
    "|requestor|submitter|updater"
)
_NON_PERSON_NOUNS: Final = (
    "app|brand|campaign|category|channel|city|class|color|company|country|county|course|currency|day|department|dept"
    "|device|district|drug|event|group|item|job|language|method|metric|model|month|nation|plan|platform|product"
    "|program|project|region|role|segment|service|shop|site|stage|state|status|store|team|test|type|unit|ward"
    r"|\borg|organi[sz]ation"
)
_TEXT_COLUMN_PATTERNS: Final[Mapping[str, str]] = {
    "a person's name": (
        rf"(?!.*(?:{_NON_PERSON_NOUNS}) ?names?$).*(names?|naam|navn)|(.* )?(nom|nombre|nome|nm|first|last"
        r"|given|initials|alias"
        rf"|login|handle|signature|by|{_PERSON_NOUNS})"
    ),
    "contact details": r".*(mail|phone|mobile)|(.* )?(tel|cell|fax|twitter|linkedin|whatsapp)",
    "a postal address": r"(.* )?(\w*address|addr|adresse|street)( line)?",
    "free text": r"(.* )?(comments?|notes?|remarks?|message|memo|feedback)",
}
"""Name patterns for text columns that are withheld even if their values repeat, as first names do in a table of orders.
"""
_ANY_TYPE_COLUMN_PATTERNS: Final[Mapping[str, str]] = {
    "a person's ID": rf"(.* )?(({_PERSON_NOUNS})( external)? ?(ids?|key|no|nr|num|number|code|ref|uuid)|by id)",
    "a key that identifies the row": r"(row |record )?(u?id|[ug]uid)|serial (no|number)",
    "a postal address": r"(.* )?(zip|post|postal) ?code|(.* )?(zip|plz)",
    "a date of birth": r"(.* )?(birth|born|bday|birthdate|dob|geboren)( (date|day|dt|at|on|year))?|.* of birth",
    "a precise location": r"(.* )?(lat|lon|lng|latitude|longitude|geohash)",
    "a secret": r"(.* )?(password|passwd|pwd|secret|token|pin|cvv|cvc|api key)( hash)?",
}
"""Name patterns that apply to columns of any type, including numbers and times."""
_FLAG_VALUES_MAX: Final = 3
"""The maximum number of distinct values in an integer flag column, such as 1, 0, and 2 for yes, no, and unknown. This
module's broader name patterns don't apply to flags.
"""


@dataclass(frozen=True, slots=True)
class ColumnProposal:
    decision: Literal["keep", "withhold", "plain", "undecided"]
    reason: str
    """A short explanation that is shown after the decision, such as "it is personal"."""


def propose_column_decisions(
    asset: str, shapes: Sequence[ColumnShape], personal: Collection[str]
) -> dict[str, ColumnProposal]:
    """Propose whether to keep or withhold each column of an export, and return the proposals by column name.

    `personal` lists the columns that already have the class `personal`. They are matched case-insensitively.
    """
    classified = {name.casefold() for name in personal}
    personal_by_name = detect_personal_columns(asset, [shape.name for shape in shapes])
    # The prefix of a column such as `mentor_email` denotes a person, so `mentor_id` is that person's ID.
    person_ids = {
        re.sub("(e_?mail|phone|(first|last)_?name).*", "id", name.casefold()) for name in personal_by_name
    }
    for shape in shapes:
        if shape.name.casefold() in person_ids - {"id"} and shape.name.casefold().endswith("id"):
            personal_by_name.setdefault(shape.name, "a person's ID")
    proposals: dict[str, ColumnProposal] = {}
    for shape in shapes:
        if shape.name.casefold() in classified:
            proposals[shape.name] = ColumnProposal("withhold", "it is classified as personal")
        elif shape.contact:
            proposals[shape.name] = ColumnProposal(
                "withhold", f"it contains {describe_values(shape.contact)}"
            )
        elif content := personal_by_name.get(shape.name) or _guess_content_from_name(shape):
            proposals[shape.name] = ColumnProposal("withhold", f"its name suggests {content}")
        else:
            proposals[shape.name] = _propose_from_values(shape)
    return proposals


def _guess_content_from_name(shape: ColumnShape) -> str:
    # Even a flag, such as `is_pregnant`, reveals a special category.
    if category := guess_special_category(shape.name):
        return category
    if _is_flag(shape):
        return ""
    words = " ".join(_WORDS.findall(shape.name)).lower()
    names = [
        *_ANY_TYPE_COLUMN_PATTERNS.items(),
        *(_TEXT_COLUMN_PATTERNS.items() if shape.type in ("text", "other") else ()),
    ]
    return next((content for content, pattern in names if re.fullmatch(pattern, words)), "")


def _is_flag(shape: ColumnShape) -> bool:
    if shape.type == "boolean":
        return True
    if shape.type != "whole":
        return False
    return shape.digits == 1 and shape.rows >= ROWS_MIN and shape.distinct <= _FLAG_VALUES_MAX


def _propose_from_values(shape: ColumnShape) -> ColumnProposal:
    if shape.type == "nested":
        return ColumnProposal("withhold", "nested values can contain anything")
    if shape.type in ("text", "other"):
        return _propose_for_text(shape)
    if not shape.rows and shape.type != "boolean":
        # pandas gives an empty column a numeric type regardless of what it will later contain.
        return ColumnProposal("undecided", "it has been empty in every run so far")
    if shape.type == "whole":
        return _propose_for_integers(shape)
    if shape.years >= _BIRTH_YEARS_MIN:
        return ColumnProposal("withhold", "its dates span decades, like dates of birth")
    return ColumnProposal("keep", "it contains no text")


def _propose_for_text(shape: ColumnShape) -> ColumnProposal:
    if shape.resembles and not _is_non_person_label(shape):
        return ColumnProposal("withhold", f"it appears to contain {describe_values(shape.resembles)}")
    if shape.rows < ROWS_MIN:
        return ColumnProposal("undecided", f"it has too few values to assess (fewer than {ROWS_MIN})")
    if 2 * shape.distinct > shape.rows:
        return ColumnProposal("withhold", "most of its values are distinct")
    if shape.distinct > LABELS_MAX:
        return ColumnProposal("withhold", f"it has more than {LABELS_MAX} distinct values")
    if shape.type == "other":
        return ColumnProposal("undecided", "Comity can't inspect its data type")
    if shape.distinct > _FEW_VALUES_MAX and _is_category_name(shape.name):
        return ColumnProposal("keep", "its values repeat, and its name suggests a category")
    return _propose_for_repeated_values(shape)


def _propose_for_repeated_values(shape: ColumnShape) -> ColumnProposal:
    if shape.distinct > _FEW_VALUES_MAX:
        return ColumnProposal(
            "undecided", "its values repeat, but there are enough of them to identify people"
        )
    return ColumnProposal("keep", "it has only a few distinct values")


def _is_non_person_label(shape: ColumnShape) -> bool:
    """Check whether a column's values resemble people's names although its name shows that they are something else.

    An example is a column called `city`.
    """
    return shape.resembles == PERSON_NAMES and _is_category_name(shape.name)


def _is_category_name(name: str) -> bool:
    words = " ".join(_WORDS.findall(name)).lower()
    return re.fullmatch(rf"(.* )?({_NON_PERSON_NOUNS})( ?name)?", words) is not None


def _propose_for_integers(shape: ColumnShape) -> ColumnProposal:
    if _looks_like_row_number(shape):
        return ColumnProposal("withhold", "it looks like a row number or sequential key")
    if shape.digits < _LONG_DIGITS:
        return ColumnProposal("keep", "it contains only short numbers")
    if 2 * shape.distinct > shape.rows:
        return ColumnProposal("withhold", "it contains long, mostly distinct numbers")
    if shape.distinct > LABELS_MAX:
        return ColumnProposal("withhold", f"it contains more than {LABELS_MAX} distinct long numbers")
    if shape.digits >= _ACCOUNT_DIGITS:
        return ColumnProposal("withhold", "its values are long enough to be phone or card numbers")
    return _propose_for_repeated_values(shape)


def _looks_like_row_number(shape: ColumnShape) -> bool:
    """Check whether an integer column is probably a row number rather than a measurement.

    The column qualifies if its values are all distinct and have few digits for the number of rows. Measurements in such
    a small range would repeat.
    """
    if shape.rows < ROWS_MIN:
        return False
    if shape.distinct < shape.rows:
        return False
    return shape.digits <= len(str(shape.rows)) + 1
