"""Guesses from a column's name whether it contains PII, and which kind.

`comity init` proposes rules based on these guesses. People review the proposals, so avoiding false positives matters
more than finding every column. A name must therefore end with an unambiguous word (`contact_email` matches, but
`emails_sent` does not). Ambiguous words such as `name` or `address` match only in a table whose rows are people,
and `value` only in a table that is itself named after PII, such as `phone_number`.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Final
from unicodedata import combining, normalize

from comity.node.coalition.special_categories import detect_special_category, suspect_special_category
from comity.protocol.serialization.name_escaping import split_asset_name

_WORD_PATTERN: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])|[^\W\d_A-Za-z]+")
_IGNORED_SUFFIXES: Final = frozenset(
    (
        "home",
        "main",
        "mobile",
        "new",
        "old",
        "original",
        "primary",
        "private",
        "raw",
        "secondary",
        "text",
        "work",
    )
)
"""Words that may follow the word that indicates PII, such as `primary` in `email_primary`."""
_COUNT_OR_FLAG_WORDS: Final = frozenset(("count", "has", "is", "num", "opted", "total", "verified"))
"""Words that mark a column as a count or a flag instead of PII, such as `has` in `has_email`."""
_PERSON_ROLES: Final = (
    "(applicant|author|client|contact|customer|donor|employee|guest|holder|instructor|member|passenger|patient|payer|person"
    "|student|user)"
)
_ADDRESS_PART: Final = "( (address|line|name|street|postal code|zip( code)?))?"
"""A regular expression for an optional suffix that specifies part of an address, such as `line` or `zip`."""

_UNAMBIGUOUS_NAMES: Final[Mapping[str, str]] = {
    "an email address": (
        "e ?mail( ?(address|adresse|adres|addr|id))?|mail ?(address|adresse)|courriel"
        "|correo( electronico)?|posta elettronica|e ?post(adress)?|メール(アドレス)?|邮箱|电子邮件"
    ),
    "a phone number": (
        "(tele)?(phone|fon)( ?(no|nr|num|number|nummer))?"
        "|(mobile|cell|handy|fax)( ?(no|nr|number|nummer|phone))|handynummer|msisdn|telefon(nummer|nr|o|e|a)?"
        "|tel( ?nr)?|numero (de )?telef(one|ono)|telefoonnummer|movil|celular|cellulare|電話番号|电话"
        "|手机号?|телефон"
    ),
    "a person's name": (
        "(first|last|middle|maiden|given|family|fore|sur|birth|user) ?name|name (first|last)"
        f"|{_PERSON_ROLES} (full |preferred |nick ?)?name"
        "|surname|lname|fname|(vor|nach|zu|familien|geburts|kunden|patienten|mitarbeiter|benutzer)name"
        "|prenom|nom (de )?famille|nom (du )?(client|patient)|apellidos?|primer apellido|nome completo"
        "|nombre completo|cognome|sobrenome|apelido|(voor|achter|klant)naam|(for|efter|etter)na(m|v)n"
        "|nazwisko|imie|氏名|姓名|фамилия"
    ),
    "a date of birth": (
        "(date|year) of birth|birth ?(date|day|dt|year)|dob|geburts(datum|tag)|date (de )?naissance"
        "|fecha (de )?nacimiento|data (di )?nascita|data (de )?nascimento|geboorte ?datum|fodsels(dato|dag)"
        "|fodelse(datum|dag)|data urodzenia|生年月日|出生日期|дата рождения"
    ),
    "a postal address": (
        f"((home|street|postal|mailing|billing|shipping|residential|delivery) ?address|{_PERSON_ROLES}"
        f" address){_ADDRESS_PART}"
        f"|{_PERSON_ROLES} (zip( code)?|postal code)"
        "|strasse|hausnummer|strassenname|wohnort|(wohn|post|liefer|rechnungs)(an|adresse)(schrift)?"
        "|adresse postale|domicilio|direccion|indirizzo|endereco|woonadres|huisnummer|住所"
    ),
    "a personal ID number": (
        "ssn|social security( ?(no|nr|num|number))?|(national|citizen|passport|personal) ?(id|no|number)"
        "|passport|passnummer|driver s? ?licen[cs]e( ?(no|number))?"
        "|(steuer|versicherten|sozialversicherungs|ausweis) ?(id|nummer|nr)|nhs ?(no|number)|mrn"
        "|medical record number|numero (de )?securite sociale|dni|nif|nie|curp|cpf|bsn"
        "|(patient|student) ?(id|identifier|key|no|nr|number)|id (patient|student)"
        "|patienten ?(id|nr|nummer)|matrikelnummer"
        "|codice fiscale|person ?nummer|personnr|cpr( ?(nr|nummer))?|pesel|身份证号?|マイナンバー"
    ),
    "a bank account or card number": (
        "iban|(bank|card|credit card|debit card) ?(account|no|nr|num|number|pan)|kontonummer"
        "|kreditkarten(nummer|nr)|numero (de )?(tarjeta|carte|compte)"
    ),
    "an IP address or device ID": (
        "ip( ?(v ?4|v ?6|addr|address|adresse))|(browser|client|remote|source|user|visitor) ip|remote addr"
        "|mac address|imei"
    ),
}
"""A regular expression of column names for each kind of PII.

The names are in English, German, French, Spanish, Italian, Portuguese, Dutch, the Scandinavian languages, Polish,
Russian, Japanese, and Chinese. Words are separated by spaces, and accents are omitted.
"""
_PERSON_TABLE_COLUMN_NAMES: Final[Mapping[str, str]] = {
    "a person's name": "(full |display |nick ?)?name|nom|nombre|nome|naam|navn|namn|nazwa",
    "a postal address": (
        "address( line)?|adresse|adres|adress|street|direccion|zip( ?code)?|post ?code|postal code|plz"
        "|postleitzahl|code postal|codigo postal"
    ),
}
"""Column names that indicate PII only in a table of people. A one-letter prefix is allowed, as in `c_name`."""
_PERSON_TABLE_NAME: Final = re.compile(
    "patients?|customers?|users?|employees?|persons?|people|clients?|members?|students?|donors?|subscribers?|guests?"
    "|contacts?|applicants?|citizens?|passengers?|patienten|kunden|mitarbeiter|personen|nutzer|benutzer|versicherte"
    "|schueler|utilisateurs|employes|personnes|pacientes|clientes|usuarios|empleados|personas|pazienti|clienti|utenti"
    "|dipendenti|persone|klanten|medewerkers|gebruikers|funcionarios|pessoas|patienter|pasienter|kunder|pacjenci"
    "|klienci"
)
_RELATED_PERSON_NAME: Final = re.compile(f"({_PERSON_ROLES}|billing|shipping) .*name")
"""Matches the name of a person whom a row only refers to. Next to `customer_name`, `name` is something else's."""
_TABLE_SUFFIXES: Final = frozenset(("base", "data", "history", "raw", "snapshot", "tmp"))
"""Words that may follow the subject of a table, such as `tmp` in `stg_user_tmp`."""
VALUE_COLUMN: Final = "value"
_GENERIC_COLUMNS: Final = frozenset((VALUE_COLUMN, "number", "address"))
"""The names of the column that contains the PII in a table such as `phone_number` or `email_addresses`."""

COMMON_PERSONAL_NAMES: Final = """
    email e_mail email_address e_mail_address emailaddress mail_address e_mail_adresse
    phone phone_number phonenumber phone_no telephone mobile_number telefon telefonnummer
    first_name firstname last_name lastname middle_name given_name family_name surname user_name username
    customer_name patient_name contact_name employee_name vorname nachname
    birth_date birthdate birthday date_of_birth dob geburtsdatum
    home_address street_address postal_address billing_address shipping_address
    ssn social_security_number passport_number national_id patient_id mrn iban card_number ip_address
"""
"""The most common endings of PII column names. Proposed rules match them to cover tables that are not known yet."""


def detect_personal_columns(table: str, columns: Iterable[str]) -> dict[str, str]:
    """Return the columns that probably identify a person or are sensitive, each mapped to its kind of PII.

    Args:
        table: the asset's name, which can indicate that each row is a person.
    """
    words = {column: _split_into_words(column) for column in columns}
    kinds = {
        column: _detect_pii_kind(parts, _PATTERNS) or detect_special_category(parts)
        for column, parts in words.items()
    }
    # Only with a prefix, as in `repo_full_name`, is this often the name of a thing.
    kinds |= {column: "a person's name" for column, parts in words.items() if parts == ["full", "name"]}
    indicators = [
        " ".join(words[column]) for column, kind in kinds.items() if kind in _PERSON_TABLE_INDICATORS
    ]
    patterns = dict(_PERSON_TABLE_PATTERNS)
    if not is_person_table(table):
        if not indicators:
            patterns.clear()
        elif all(map(_RELATED_PERSON_NAME.fullmatch, indicators)):
            del patterns["a person's name"]
    kinds |= {column: kinds[column] or _detect_pii_kind(parts, patterns) for column, parts in words.items()}
    if table_kind := detect_table_pii_kind(table):
        kinds |= {column: table_kind for column in words if is_generic_name(column)}
    return {column: kind for column, kind in kinds.items() if kind}


def is_special_category(column: str) -> bool:
    """Check whether a name, such as `diagnosis`, counts as personal only because it indicates a special category."""
    words = _split_into_words(column)
    return bool(detect_special_category(words)) and not _detect_pii_kind(words, _PATTERNS)


def guess_special_category(column: str) -> str:
    """Return the special category of personal data, such as health data, that a name may indicate, or `""`."""
    return suspect_special_category(_split_into_words(column))


def is_person_table(table: str) -> bool:
    """Check whether a table's name suggests that each row is a person, as `stg_users` and `contact_history` do."""
    words = _split_table_subject(table)
    return bool(words and _PERSON_TABLE_NAME.fullmatch(words[-1]))


def guess_subject_column(table: str, columns: Iterable[str]) -> str:
    """Return the first column that seems to identify the person in each row, such as `customer_id`, or `""`."""
    for column in columns:
        match _split_into_words(column):
            case [*_, role, "id" | "key" | "no" | "number"] if _PERSON_TABLE_NAME.fullmatch(role):
                return column
            case ["id"] if is_person_table(table):
                return column
            case _:
                continue
    return ""


def detect_table_pii_kind(table: str) -> str:
    """Return the kind of PII that a table is named after, as `stg_phone_numbers` is, or `""`."""
    words = _split_table_subject(table)
    # In `revenue_by_email`, the value is the revenue.
    if "by" in words or "per" in words:
        return ""
    subject = " ".join(words)
    for singular in (subject, subject.removesuffix("s"), subject.removesuffix("es")):
        if kind := _detect_pii_kind(singular.split(), _PATTERNS):
            return kind
    return ""


def is_generic_name(column: str) -> bool:
    """Check whether a column name, such as `value`, takes its meaning from the name of its table."""
    return column.lower() in _GENERIC_COLUMNS


def _split_table_subject(table: str) -> list[str]:
    """Return the words of a table's name, without its schema and the suffixes that only describe its layer."""
    words = _split_into_words(split_asset_name(table)[-1])
    while words and words[-1] in _TABLE_SUFFIXES:
        words.pop()
    return words


def is_ambiguous_name(column: str) -> bool:
    """Check whether a column name, such as `name`, suggests PII in a table of people but is common in other tables."""
    words = _split_into_words(column)
    if words == ["full", "name"] or _detect_pii_kind(words, _PATTERNS):
        return False
    return bool(_detect_pii_kind(words, _PERSON_TABLE_PATTERNS))


def list_possibly_personal_columns(table: str, columns: Collection[str]) -> list[str]:
    """List the columns that may contain PII and should be pointed out to the user.

    A wrong hint does little harm, so a column called `name` is included in any table.
    """
    personal = detect_personal_columns(table, columns)
    return [column for column in columns if column in personal or _split_into_words(column) == ["name"]]


def _strip_accents(text: str) -> str:
    folded = text.replace("ß", "ss").replace("ø", "o").replace("Ø", "O").replace("ł", "l")
    return "".join(char for char in normalize("NFKD", folded) if not combining(char))


def _split_into_words(name: str) -> list[str]:
    """Split a name into lowercase words, dropping accents and digits."""
    return [word.lower() for word in _WORD_PATTERN.findall(_strip_accents(name))]


_PATTERNS: Final = {
    kind: re.compile(f"(?:.* )?(?:{_strip_accents(names)})") for kind, names in _UNAMBIGUOUS_NAMES.items()
}
_PERSON_TABLE_PATTERNS: Final = {
    kind: re.compile(f"(?:. )?(?:{names})") for kind, names in _PERSON_TABLE_COLUMN_NAMES.items()
}
_PERSON_TABLE_INDICATORS: Final = frozenset(("a person's name", "a date of birth"))
"""The kinds of PII whose presence indicates that each row of a table is a person."""


def _detect_pii_kind(words: list[str], patterns: Mapping[str, re.Pattern[str]]) -> str:
    while len(words) > 1 and words[-1] in _IGNORED_SUFFIXES:
        words = words[:-1]
    if not _COUNT_OR_FLAG_WORDS.isdisjoint(words) or words[:1] == ["n"]:
        return ""
    name = " ".join(words)
    return next((kind for kind, pattern in patterns.items() if pattern.fullmatch(name)), "")
