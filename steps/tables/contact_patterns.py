"""Finds email addresses, IBANs, international phone numbers, US Social Security numbers, and JSON keys in text.

This module also defines the regular expressions that preselect candidate rows. The validation libraries are imported
only when there is a candidate. Each finder yields values in the format that `normalize_contact_value` returns.
"""

from __future__ import annotations

import importlib
import re
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from string import ascii_letters, ascii_uppercase
from typing import Any, Final

from comity.node.client.column_schemas import ContactKind

ROW_SEPARATOR: Final = "\0"
"""Separates strings that are searched together. Unlike a line break, it can never be part of a match."""
UNICODE_HYPHENS: Final = "\u2010\u2011"
IBAN_LABELS: Final = ("iban", "ibannr", "account", "acct", "konto", "kontonr", "compte", "conto", "cuenta")
"""Labels that an IBAN may follow with no separator. After any other letters, a match is more likely the end of an ID.
"""

_FULL_WIDTH_OFFSET: Final = 0xFEE0
_ASCII_EQUIVALENTS: Final = {
    **dict.fromkeys(map(chr, range(0x2000, 0x2010)), " "),
    **dict.fromkeys("\xa0\xad\u202f\u205f\u2060\u3000", " "),
    **dict.fromkeys(UNICODE_HYPHENS, "-"),
    # Unlike a hyphen, a dash doesn't join the words on either side.
    **dict.fromkeys("\u2012\u2013\u2014\u2015\u2212", " "),
    **{chr(ord(char) + _FULL_WIDTH_OFFSET): char for char in f"{ascii_letters}0123456789@+()./-"},
}
"""ASCII replacements for Unicode spaces, invisible separators, hyphens, dashes, and full-width characters."""
_TYPOGRAPHIC: Final = re.compile(f"[{''.join(_ASCII_EQUIVALENTS)}]")
_ESCAPED_TYPOGRAPHIC: Final = r"\\u(00[aA][0dD]|200|201[0-5]|20[25][fF]|2060|2212|3000|[fF][fF][0-5])"

_WORD_START: Final = r"(^|[^0-9A-Za-z]|\\[bfnrt]|\\u....)"
_WORD_START_OUTSIDE_UUID: Final = r"(^-?|[^0-9A-Za-z-]|[^0-9A-Fa-f]-|\\[bfnrt]-?|\\u....-?)"
_IBAN_LABEL: Final = re.sub("[a-z]", lambda char: f"[{char[0]}{char[0].upper()}]", "|".join(IBAN_LABELS))
"""Matches the labels in any case. The database engines have no common flag for case-insensitive matching."""
_GAP: Final = "[^!-,0-~]"
"""Matches whitespace, hyphens, dots, and slashes, without using escapes that differ between database engines."""
CANDIDATE_PATTERNS: Final[Mapping[ContactKind, str]] = {
    "e-mail addresses": r"(@|\\u0040|%40)[^ @]+\.[^ -@]",
    "telephone numbers": r"(\+|\\u002[bB]) ?[(]?[1-9]([^0-9A-Za-z]*[0-9]){8}",
    "IBANs": (
        _WORD_START
        + "[A-Za-z]{2}[0-9]{2}([^!-~]*[0-9A-Za-z]){11}|"
        + f"({_IBAN_LABEL})[A-Za-z]{{2}} ?[0-9]{{2}}|"
        + _WORD_START_OUTSIDE_UUID
        + f"([A-Za-z]{{2}}[ .-]?[0-9]{{2}}({_GAP}+[0-9A-Za-z]{{4}}){{2}}{_GAP}"
        + f"|[A-Z]{{2}}([0-9]{{2}}[ .-]| [0-9]{{2}})({_GAP}*[0-9A-Za-z]){{11}})"
    ),
    "card numbers": _WORD_START + "[2-9][0-9]{3}([0-9]{2}[ -]?[0-9]{7}|[ .-]+[0-9]{3,6}[ .-]+[0-9]{3})",
    "Social Security numbers": "[0-9]{3}[ -][0-9]{2}[ -][0-9]{4}|[sS][sS][nN]|[sS][oO][cC][iI][aA][lL].?[sS][eE][cC]",
}
"""A prefilter for each kind of contact data. Every normalized row that contains that kind matches the pattern, in RE2,
Java, PostgreSQL, and Snowflake.
"""
_ESCAPED_IBAN: Final = _WORD_START + rf"[A-Za-z]{{2}}[ .-]?[0-9]{{2}}({_GAP}*[0-9A-Za-z]){{0,10}}{_GAP}*\\"
"""Matches the start of an IBAN, up to a JSON escape that may represent a line break or a slash."""
ANY_CANDIDATE_PATTERN: Final = "|".join(
    [*CANDIDATE_PATTERNS.values(), _TYPOGRAPHIC.pattern, _ESCAPED_TYPOGRAPHIC, _ESCAPED_IBAN]
)
"""A prefilter for all kinds. Database engines don't normalize text, so it also matches every row that
`normalize_typography` would change.
"""
JSON_CANDIDATE_PATTERN: Final = "[{]"
"""A prefilter for text that may contain a JSON key."""
LOOKALIKE_PATTERNS: Final[Mapping[ContactKind, str]] = {
    "e-mail addresses": r"^[^@]*@(v?[0-9]+\.[0-9][^@]*|[0-9]+x\.(png|jpe?g|gif|svg|webp)([?,)][^@]*)?)$",
    "telephone numbers": r"^[^+]*\+[0-9]{5,}\.[0-9][^+]*$",
    "IBANs": r"^([0-9a-f]{32,}|[0-9A-F]{32,})$",
}
"""Patterns for version strings, amounts, and hashes. These often fill whole columns, and the finders would otherwise
reject them one at a time.
"""

_NUMBER_SEPARATORS: Final = re.compile(r"\(0\)|[\s()./+-]")

_AFTER_AT: Final = re.compile(r"@([\w.-]{0,253})")
_BEFORE_AT: Final = re.compile(r"@([\w.%+'-]{0,64})")
"""Matches the local part of an email address in the reversed text, because a pattern is fast only if it starts with a
fixed character. The length limits here and in `_AFTER_AT` come from RFC 5321.
"""
_DOMAIN: Final = re.compile(
    r"(?!v?\d+\.\d|[1-4]x\.(?!(?i:com|net|org|[a-z]{2})\b))(?:[^\W_][\w-]*\.)+(xn--[\w-]+|[^\W\d_]{2,})(?!\w)"
)
"""Matches a domain, but not a version (`pkg@1.2.3-rc.final`) or an image scale (`logo@2x.png`)."""
_FILE_EXTENSIONS: Final = re.compile(
    r"png|jpe?g|gif|svg|webp|avif|heic|tiff?|bmp|ico|pdf|css|[cm]?js|json|csv|txt|html?|t?gz|service"
)
"""File extensions that are not also top-level domains."""

_TELEPHONE: Final = re.compile(
    r"\+(?<![0-9A-Za-z]\+)(?![0-9]{1,10},[0-9])\(?([1-9][0-9]{0,3}"
    r"(?:(?: ?[0-9]{1,4}(?=\.))?(?:\.[0-9]{1,4}){2,6}(?![0-9])"
    r"|(?:[ ()/-]{0,3}[0-9]){5,20}+(?!\.[0-9]|[A-Za-wyz])))"
)
"""Matches digit groups that are separated by dots or by other separators. A single dot indicates a decimal number, as
does a comma after a few digits. An `x` starts an extension.
"""
_AMBIGUOUS_TELEPHONE: Final = re.compile(
    r"\+(?<![0-9A-Za-z]\+)"
    r"(?: (?<![0-9A-Za-z)] \+ )| (?=\(?[0-9]{1,3}\)? [0-9(])| (?<![0-9)] \+ )(?=[0-9]{1,3}[(.-][0-9]{1,4}[ ).-]+[0-9])"
    r"|(?=[0-9 ()/-]{1,24}\.[0-9])(?![0-9]++\.[0-9]++[^.]))\(?"
    r"([1-9](?:(?:\.|[ ()/-]{0,3})[0-9]){8,20}+)(?![A-Za-wyz]|,[0-9]{2}\b)"
)
"""Matches numbers with a space after the plus sign (as in a sum), or with a dot among other separators (as in a decimal
number). After a possible left operand, the country code must be a separate group, and must not be followed by an
operator.
"""
_PLUS_AFTER_LETTER: Final = re.compile(r"\+(?<=[A-Za-z]\+)")
_TELEPHONE_LABEL: Final = re.compile(
    r"(?:(?<![A-Za-z])|(?<=[a-z]{2})(?=[A-Z]))"
    r"(?i:t[eé]l|tlf|t[eé]l[eé](?:phone|fon[eo]?|foon|fax)|ph|(?:cell)?phone|fon|fax|mob|mobile?|m[oó]vil|cell"
    r"|handy|gsm|sms|whatsapp|call|contact|kontakt|hotline)(?i:nr|no|number|nummer)?\Z"
)
"""Matches a label only as a whole word or as the last part of a camel-case name, which excludes `hotel` and `iPhone`.
"""
_LABEL_CHARS_MAX: Final = len("telephonenumber")
_SPACED_AFTER_WORD: Final = re.compile(
    r"(?<=[^\W\d_]{2}[a-z])(?<!utc|gmt)\+[0-9]{1,3}"
    r"(?!(?: [0-9]{3})++(?! ?[0-9])| [0-9]{4}[./-][0-9]{2}[./-]| [0-9]{2}[./-][0-9]{2}[./-][0-9]{4}) \(?[0-9]"
)
"""Matches a country code written as a separate group after any word, unless it starts an amount or precedes a date."""
_DECIMAL: Final = re.compile(r"[0-9]++\.[0-9]++(?!\.).*|[^.]*\.[0-9]{1,3}+(?![0-9])[^.]*")
_LEFT_OPERAND: Final = re.compile(r"[0-9A-Za-z)] \+ ")
_AMOUNT: Final = re.compile(r"[0-9]{1,3}(?:[ .][0-9]{3})+|[0-9]+")
_TELEPHONE_DIGITS: Final = range(9, 17)
"""E.164 allows 15 digits, and some people add a national 0. Shorter numbers are rare and look like amounts."""
_AMOUNT_DIGITS_MAX: Final = 9
"""A signed number below one billion is treated as an amount."""

_IBAN: Final = re.compile(
    r"\b[A-Za-z]{2}(?=([ .-]?(?!0[01]|99)[0-9]{2}(?:[ ./\n-]{0,3}[0-9A-Za-z]){11,31}))", re.ASCII
)
"""Matches a possible IBAN, whose check digits must be between 02 and 98."""
_IBAN_LAYOUT: Final = re.compile(
    r"\w{4}[\w \n]+|(?<![0-9A-Fa-f]-)(?:"
    r"\w\w[ .-]?\d\d(?:[ .\n-]+\w{4})+(?:[ .\n-]+\w{1,3})?"
    r"|(?<!/)\w{4}(?:[ /\n]+\w{4})+(?:[ /\n]+\w{1,3})?"
    r"|[A-Z]{2}\d\d[ .-][^/]+"
    r"|(?!NO)[A-Z]{2} [\w \n]+)"
)
"""The accepted ways to space an IBAN. Punctuation or a detached country code requires groups of four or uppercase
letters. This rules out UUIDs and phrases such as `at 2024-05-17...` or `ORDER NO 123...`, of which one in 97 has valid
check digits. Slashes require groups of four that aren't part of a path.
"""
_ATTACHED_LABEL: Final = re.compile(
    rf"(?:iban|(?:{'|'.join(IBAN_LABELS)})(?!no))(?=[a-z]{{2}} ?[0-9]{{2}})|(?<=[0-9])(?:bic|swift)",
    re.IGNORECASE | re.ASCII,
)
"""Matches a label that is attached to an IBAN. The `no` in `accountno123` means "number", not Norway."""
_LINE_BREAK: Final = re.compile(r" *[\t-\r][\t-\r ]*")
_HEX: Final = re.compile(r"[0-9A-F]+")
_AS_DIGITS: Final = str.maketrans({letter: str(int(letter, 36)) for letter in ascii_uppercase})
_IBAN_MODULUS: Final = 97

_SSN: Final = re.compile(
    r"(?<![0-9a-z])(?<![0-9][.-])(?<![0-9a-z]-)\d{3}-\d\d-\d{4}(?![0-9a-z]|-[0-9a-z]|\.\d)"
    r"|(?<![0-9a-z+])(?<![0-9)][ .,-])\d{3} \d\d \d{4}(?![0-9a-z]|[ .,-]\d)"
    r"|(?:(?<![a-z])ssn|social[ _-]?security[ _-]?(?:number|no)?)(?: is)?[ \\\"':=#._-]{0,8}"
    r"(\d{3}[ .-]?\d\d[ .-]?\d{4})(?!\d)",
    re.IGNORECASE | re.ASCII,
)
"""Matches digits that are grouped as 3-2-4 and aren't part of a longer ID. Nine bare digits could be any ID, so they
match only after a label.
"""
_UNISSUED_SSN: Final = re.compile(r"000|666|9|...00|.....0000")

_JSON_KEY: Final = re.compile(r"""[{,]\s*+\\*+(?:"([^"\0]*+)"|'([^'\0]*+)')\s*+:(?!\s*+(?:null|None)\b)""")
"""Matches a key whose value isn't null. Searching instead of parsing also finds the keys of a document that is
truncated, embedded in other text, or printed by Python.
"""


def normalize_typography(text: str) -> str:
    """Replace Unicode separators and full-width characters with the ASCII characters that the finders expect."""
    position = 0
    while match := _TYPOGRAPHIC.search(text, position):
        text = text.replace(match[0], _ASCII_EQUIVALENTS[match[0]])
        position = match.end()
    return text


def normalize_contact_value(value: str) -> str:
    """Normalize an email address or number, so that it can be counted and compared with the `harmless` allowlist.

    The result is lowercase, and separators are removed from numbers.
    """
    value = normalize_typography(value)
    return value.strip().lower() if "@" in value else _NUMBER_SEPARATORS.sub("", value).lower()


def _find_email_addresses(text: str) -> Iterator[str]:
    names = reversed(_BEFORE_AT.findall(text[::-1]))
    extract_domain = cache(_extract_domain)
    for reversed_name, after in zip(names, _AFTER_AT.findall(text), strict=True):
        if not (domain := extract_domain(after)):
            continue
        if name := reversed_name[::-1].lstrip(".'-"):
            yield f"{name}@{domain}".lower()


def _extract_domain(text: str) -> str:
    if not (match := _DOMAIN.match(text)):
        return ""
    return "" if _FILE_EXTENSIONS.fullmatch(match[1].lower()) else match[0]


def _detach_plus_signs(text: str) -> str:
    """Insert a separator before each `+` that follows a word and seems to start a phone number, as in `tel+49`.

    A `+` is left unchanged if it could be part of arithmetic, a URL, or Base64.
    """
    find_label = cache(_TELEPHONE_LABEL.search)

    def detach(plus: re.Match[str]) -> str:
        before = text[max(0, plus.start() - _LABEL_CHARS_MAX) : plus.start()]
        word = before.removeprefix(before.rstrip(ascii_letters + "éÉóÓ"))
        return ":+" if find_label(word) or _SPACED_AFTER_WORD.match(text, plus.start()) else "+"

    return _PLUS_AFTER_LETTER.sub(detach, text)


def _find_telephone_numbers(text: str) -> Iterator[str]:
    text = _detach_plus_signs(text)
    yield from _find_unambiguous_numbers(text)
    parse = cache(_parse_ambiguous_number)
    for match in _AMBIGUOUS_TELEPHONE.finditer(text):
        operand = _LEFT_OPERAND.match(text, max(0, match.start() - len("1 ")))
        if number := parse(match[0], match[1], operand[0][0] if operand else ""):
            yield number


def _parse_ambiguous_number(full_match: str, number_text: str, operand: str) -> str:
    """Extract a phone number from text that could also be arithmetic, such as a `+` followed by an amount.

    Args:
        operand: the last character of the left operand if the text could be a sum, such as `5` in `25 + 123`, or else
            `""`. The `+` must have a space on each side. One character is enough, because the function only checks
            whether there is an operand and whether it ends in a digit.

    Returns:
        The digits of a valid phone number, or `""` if the text looks like arithmetic.
    """
    if _DECIMAL.fullmatch(number_text):
        return ""
    groups, numbers = _split_phone_number(number_text)
    if _AMOUNT.fullmatch(number_text):
        numbers = [digits for digits in numbers if len(digits) > _AMOUNT_DIGITS_MAX and not operand.isdigit()]
    if operand or "." in number_text:
        numbers = [digits for digits in numbers if groups[0] == str(_parse_phone_number(digits).country_code)]
    return (
        ""
        if any(_find_unambiguous_numbers(full_match))
        else next(filter(_is_valid_phone_number, numbers), "")
    )


def _split_phone_number(number_text: str) -> tuple[list[str], list[str]]:
    """Split a string into its groups of digits, and list the phone numbers that could start the string.

    Returns both lists. Each candidate number joins the first few groups, and the longest candidate comes first.
    """
    groups = re.findall("[0-9]+", number_text.replace("(0)", " "))
    # Try each prefix, because an unrelated number may follow the phone number.
    starts = ("".join(groups[:end]) for end in range(len(groups), 0, -1))
    return groups, [digits for digits in starts if _is_possible_phone_length(digits[:4], len(digits))]


def _find_unambiguous_numbers(text: str) -> Iterator[str]:
    for number_text in dict.fromkeys(_TELEPHONE.findall(text)):
        groups, numbers = _split_phone_number(number_text)
        is_amount = bool(_AMOUNT.fullmatch(number_text))
        if is_amount:
            numbers = [digits for digits in numbers if len(digits) > _AMOUNT_DIGITS_MAX]
        valid = next(filter(_is_valid_phone_number, numbers), None)
        if valid:
            yield valid
        elif numbers and not is_amount and groups[0] == str(_parse_phone_number(numbers[0]).country_code):
            # Accept a separate country code, which is how people write numbers. The number range may be newer than the
            # library.
            yield numbers[0]


def _parse_phone_number(digits: str) -> Any:
    import phonenumbers

    try:
        return phonenumbers.parse(f"+{digits}")
    except phonenumbers.NumberParseException:
        return phonenumbers.PhoneNumber(0, 0)


@cache
def _is_possible_phone_length(start: str, digits: int) -> bool:
    """Check whether a phone number's length, `digits`, is possible for its country code.

    `start` contains only the number's first few digits, which include the country code. The whole number isn't passed
    because this function's arguments are cached, and the cache must never store a whole phone number.
    """
    if digits not in _TELEPHONE_DIGITS:
        return False
    import phonenumbers

    reason = phonenumbers.is_possible_number_with_reason(_parse_phone_number(start.ljust(digits, "5")))
    return reason == phonenumbers.ValidationResult.IS_POSSIBLE


def _is_valid_phone_number(digits: str) -> bool:
    import phonenumbers

    return phonenumbers.is_valid_number(_parse_phone_number(digits))


def _find_ibans(text: str) -> Iterator[str]:
    is_iban = cache(_is_valid_iban)
    text = _LINE_BREAK.sub("\n", _ATTACHED_LABEL.sub(r" \g<0> ", text))
    for match in _IBAN.finditer(text.replace("_", ROW_SEPARATOR)):
        if not (length := _get_iban_length(match[0])):
            continue
        words = re.finditer(r"\w+", match[1])
        number = match[0]
        end = match.end()
        while len(number) < length and (word := next(words, None)):
            number = number + word[0]
            end = match.end() + word.end()
        if (
            len(number) == length
            and _IBAN_LAYOUT.fullmatch(text, match.start(), end)
            and is_iban(number.upper())
        ):
            yield number.lower()


@cache
def _get_iban_length(country: str) -> int:
    """Return the length of a country's IBANs, or 0 if the country doesn't use IBANs."""
    registry = importlib.import_module("stdnum.numdb").get("iban")
    parts = re.findall("[0-9]+", registry.info(country.upper())[0][1].get("bban", ""))
    return len("DE00") + sum(map(int, parts)) if parts else 0


def _is_valid_iban(number: str) -> bool:
    """Check whether a string is a valid IBAN and not just an ID that passes the checksum.

    One in 97 random IDs has valid check digits, so IDs that consist mostly of letters are rejected, and hexadecimal IDs
    need additional evidence.
    """
    # Check the checksum here first, because the library takes fifty times as long to reject a number.
    if int((number[4:] + number[:4]).translate(_AS_DIGITS)) % _IBAN_MODULUS != 1:
        return False
    if 2 * sum(map(str.isdigit, number)) < len(number):
        return False
    library = importlib.import_module("stdnum.iban")
    if not library.is_valid(number, check_country=False):
        return False
    if not _HEX.fullmatch(number):
        return True
    try:
        library.validate(number)
    except ValueError as error:
        # Only the national check digits matter here, because the library's list of banks may be out of date.
        return not isinstance(error, library.InvalidChecksum)
    return number[2:].isdigit()


def _find_social_security_numbers(text: str) -> Iterator[str]:
    for match in _SSN.finditer(text):
        number = normalize_contact_value(match[1] or match[0])
        if not _UNISSUED_SSN.match(number):
            yield number


def find_json_keys(text: str) -> set[str]:
    """Return the keys of all JSON objects in a string, at any depth, including those in JSON strings."""
    return {(double or single).rstrip("\\") for double, single in set(_JSON_KEY.findall(text))} - {""}


FINDERS: Final[Mapping[ContactKind, Callable[[str], Iterator[str]]]] = {
    "e-mail addresses": _find_email_addresses,
    "telephone numbers": _find_telephone_numbers,
    "IBANs": _find_ibans,
    "Social Security numbers": _find_social_security_numbers,
}
