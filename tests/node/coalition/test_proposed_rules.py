"""Tests the policy that is proposed from a project's tables: few false guesses, valid files, and no overwrites."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from comity.attestation.bundles.engine_ids import compute_engine_id
from comity.attestation.policy.lint import PolicyNames, lint_rules
from comity.node.coalition.governance_files import read_policy, read_taxonomy
from comity.node.coalition.initial_policy import (
    ProjectAsset,
    generate_policy_files,
    propose_policy_additions,
    write_missing_policy_files,
)
from comity.node.coalition.personal_column_names import COMMON_PERSONAL_NAMES, detect_personal_columns
from comity.node.coalition.policy_editions import require_supported_policies
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import matches_pattern

PERSONAL = """
    email customer_email EmailAddress e-mail contact_email_primary phone phone_number mobile_phone Telefonnummer
    first_name lastName USER_FULL_NAME surname vorname Geburtsdatum birth_date dob fecha_nacimiento date_naissance
    prénom apellido cognome achternaam förnamn fødselsdato billing_address Straße ssn passport_number steuer_id iban
    credit_card_number ip_address client_ip username patient_name cpf codice_fiscale personnummer numéro_de_téléphone
    patient_id PatientID patient_number id_patient patientennummer student_id
    氏名 メールアドレス 电话 имя_фамилия
"""
PLAIN = """
    name product_name mode_full_name company_name file_name legal_name status id customer_id user_id session_id amount
    created_at emails_sent email_opened email_count total_email has_email is_email_verified email_sent_at phone_calls
    phone_model is_portable nir tel_aviv address zip sex birth_weight birth_rate nationality token title url
    shipping_cost card_type member_since first_order address_count station_name lat lon pickup_datetime payment_type
    patients_total patient_count patient_id_count student_grade
    trip_distance by descendants age inst time p_name n_name hotel capacity names label
"""


def test_detects_personal_columns_by_name() -> None:
    assert [column for column in PERSONAL.split() if not detect_personal_columns("t", [column])] == []


def test_similar_sounding_columns_are_not_flagged_as_personal() -> None:
    assert [columns for column in PLAIN.split() if (columns := detect_personal_columns("t", [column]))] == []


def test_name_column_is_personal_only_in_table_of_people() -> None:
    assert set(detect_personal_columns("raw/stg_customers", ["c_name", "c_address", "c_segment"])) == {
        "c_name",
        "c_address",
    }
    assert set(detect_personal_columns("visits", ["name", "birth_date", "stop_name"])) == {
        "name",
        "birth_date",
    }
    assert detect_personal_columns("stores", ["name", "address"]) == {}
    assert detect_personal_columns("customer_segments", ["name"]) == {}


def build_asset(asset: str, *columns: str, mentioned: tuple[str, ...] = (), **more: object) -> ProjectAsset:
    facts = {"group": "default", "published": False, "external_effect": False, "store": (), **more}
    return ProjectAsset(asset, columns=columns, mentioned=mentioned, **facts)  # type: ignore[arg-type]


def propose_and_check(
    folder: Path, *tables: ProjectAsset, read: tuple[str, ...] = ()
) -> tuple[PolicyNames, dict[str, list[str]]]:
    """Write the files, check them, and return their names, and the columns that each asset loses."""
    files, proposals = generate_policy_files(tables, read)
    assert len(write_missing_policy_files(folder, files)) == 3
    source = read_policy(folder / "policy.toml")
    names = PolicyNames.from_policy(source.policy, read_taxonomy(folder / "taxonomy.toml"))
    assert [problem.message for problem in lint_rules(source.policy.rules, names)] == []
    return names, {
        entry["asset"]: entry["withheld"] for entry in (proposal.to_json() for proposal in proposals)
    }


def get_data_class(names: PolicyNames, asset: str) -> str:
    """The data class of an asset of the project; empty if no policy covers it."""
    entries = names.assets or ()
    return next((e.data_class for e in entries if matches_pattern(e.pattern, f"clinic.example/{asset}")), "")


def test_personal_columns_are_withheld_from_exports(tmp_path: Path) -> None:
    names, withheld = propose_and_check(
        tmp_path,
        build_asset("patients", "email", "time"),
        build_asset("exports/monthly", "email", "time"),
        build_asset("feed", "time", "phone", store=("partner_drop", "S3IOManager", "bucket")),
        build_asset("lake", "phone", store=("s3", "S3IOManager", "our-lake")),
        build_asset("shared", "phone", "time", published=True),
        build_asset("exported_phones", "phone"),
        build_asset("totals", "time"),
        build_asset("exports/totals", "time"),
    )
    assert withheld == {
        "patients": [], "exports/monthly": ["email"], "feed": ["phone"], "lake": [], "shared": ["phone"],
        "exported_phones": ["phone"],
        "exports/totals": [],
    }  # fmt: skip
    assert [get_data_class(names, name) for name in ("patients", "feed", "totals")] == [
        "internal",
        "outgoing",
        "internal",
    ]
    text = (tmp_path / "policy.toml").read_text()
    # A new column is written, although nobody has classed it yet.
    assert [rule.pattern for rule in names.assets or () if rule.columns] == []
    assert "# Contains email, which looks like an email address." in text
    assert "# Probably sent outside the organization (its IO manager copies it to partners)." in text
    assert "# All of its columns look like personal data and would be dropped." in text


def test_external_store_gets_comment_but_stays_internal(tmp_path: Path) -> None:
    """It can be the project's own lake. So people decide, and no column is missing there meanwhile."""
    lake = ("lake", "S3IOManager", "our-data")
    tables = [build_asset(name, "email", "time", store=lake) for name in ("a", "b", "c")]
    names, withheld = propose_and_check(
        tmp_path, build_asset("d", "time", store=("drop", "Files", "gs://x")), *tables
    )
    assert withheld == {"a": [], "b": [], "c": [], "d": []}
    assert [get_data_class(names, name) for name in "ad"] == ["internal", "internal"]
    text = (tmp_path / "policy.toml").read_text()
    assert text.count("writes to another service") == 1
    assert "# May be sent outside the organization (its IO manager drop writes to another service)." in text


def test_default_pii_names_are_detected_as_personal() -> None:
    assert [name for name in COMMON_PERSONAL_NAMES.split() if not detect_personal_columns("t", [name])] == []


def get_personal_columns(folder: Path) -> dict[str, list[str]]:
    entries = tomllib.loads((folder / "policy.toml").read_text())["assets"]
    return {
        entry["pattern"]: entry["column_classes"]["personal"]
        for entry in entries
        if "column_classes" in entry
    }


def test_upstream_personal_columns_are_classified_on_export(tmp_path: Path) -> None:
    names, withheld = propose_and_check(
        tmp_path,
        build_asset("customers", "id", "email", "name", "phone"),
        build_asset("cleaned", "id", "email", "name", "has_email", parents=("customers", "outside")),
        build_asset("staff", "id", "iban"),
        build_asset("partner_export", mentioned=("id", "cpf"), parents=("cleaned", "partner_export")),
        build_asset("blind_export"),
    )
    assert withheld["partner_export"] == ["cpf", "email", "name", "has_email"]
    assert (get_data_class(names, "blind_export"), withheld["blind_export"]) == ("outgoing", [])
    assert get_personal_columns(tmp_path) == {}


def test_new_asset_suggests_additions_to_personal_column_list(tmp_path: Path) -> None:
    propose_and_check(tmp_path)
    entries, _ = propose_policy_additions(
        read_policy(tmp_path / "policy.toml").policy, [build_asset("customers", "zip", "email")]
    )
    assert 'Add these names to `personal` under [column_classes.outgoing]: "zip"\n' in entries


def test_column_that_sql_may_rename_is_classified_upstream(tmp_path: Path) -> None:
    propose_and_check(
        tmp_path,
        build_asset("staged", mentioned=("email", "contact"), traced=True),
        build_asset("other", mentioned=("phone",), traced=True),
        build_asset("partner_export", parents=("staged",), traced=True),
    )
    assert get_personal_columns(tmp_path) == {"*/staged": ["email"]}


def test_column_that_python_code_may_rename_is_classified_upstream(tmp_path: Path) -> None:
    propose_and_check(
        tmp_path,
        build_asset("customers", "id", "email"),
        build_asset("renamed", mentioned=("email", "handle"), parents=("customers",)),
        build_asset("partner_export", parents=("renamed",)),
    )
    assert get_personal_columns(tmp_path)["*/customers"] == ["email"]


def test_non_tabular_export_is_refused_only_if_personal_column_is_known() -> None:
    exports = [
        build_asset("a_export", tableless=True, parents=("people",)),
        build_asset("b_export", tableless=True),
    ]
    _, (_, refused, unknown_columns_export) = generate_policy_files(
        [build_asset("people", "id", "email"), *exports], ()
    )
    assert refused.is_outgoing
    assert "a_export will be refused" in refused.describe_next_run()
    assert not unknown_columns_export.is_outgoing
    assert "No columns will be dropped from b_export" in unknown_columns_export.describe_next_run()
    assert refused.to_json()["withheld"] == unknown_columns_export.to_json()["withheld"] == []


def test_entry_can_override_column_names_of_its_data_class(tmp_path: Path) -> None:
    propose_and_check(tmp_path, build_asset("partner_export"))
    path = tmp_path / "policy.toml"
    text = path.read_text()
    pattern = 'pattern = "*/partner_export"\n'

    def read_with_classes(table: str) -> list[set[str]]:
        path.write_text(text.replace(pattern, f"{pattern}column_classes = {{ {table} }}\n"))
        return [{column.name for column in rule.column_classes} for rule in read_policy(path).policy.assets]

    export, others, internal = read_with_classes('plain = ["*email"], personal = ["notes"]')
    assert (export - others, others - export, internal) == ({"notes"}, {"*email"}, set())
    assert read_with_classes('plain = ["Email"]')[0] == {*others, "Email"}
    for table, message in (
        ('personal = ["email*"]', "not a valid wildcard"),
        ('personal = ["*"]', "not a valid wildcard"),
        ('email = "personal"', "expected a set of lists such as"),
    ):
        with pytest.raises(ConfigError, match=message):
            read_with_classes(table)


def test_column_classes_require_upgrade_of_older_coalition(tmp_path: Path) -> None:
    propose_and_check(tmp_path)
    with pytest.raises(ConfigError, match=r"column_classes.*comity coalition upgrade"):
        require_supported_policies(
            [read_policy(tmp_path / "policy.toml")], [compute_engine_id(Edition.THIRD)]
        )


def test_assets_that_project_only_reads_are_not_governed(tmp_path: Path) -> None:
    """They have no record, so a step that reads them would be refused."""
    tables = [build_asset(name) for name in ("a", "raw/own", "mart/x/y", "mart/z")]
    names, _ = propose_and_check(tmp_path, *tables, read=("raw/theirs", "outside", "a"))
    assert [get_data_class(names, table.asset) for table in tables] == ["internal"] * 4
    assert [get_data_class(names, name) for name in ("raw/theirs", "outside")] == ["", ""]
    assert "*/mart/**" in {rule.pattern for rule in names.assets or ()}


def test_policy_without_project_covers_all_assets(tmp_path: Path) -> None:
    names, _ = propose_and_check(tmp_path)
    assert get_data_class(names, "anything/at/all") == "internal"


def test_special_characters_in_project_names_are_escaped(tmp_path: Path) -> None:
    injected_name = 'exports"\n[[assets]]\npattern = "*/**'
    names, withheld = propose_and_check(
        tmp_path, build_asset("exports", "e\nmail", 'phone"', "#", "Fälle 2024"), build_asset("daily trips")
    )
    assert withheld == {"exports": ["e\nmail", 'phone"']}
    assert get_data_class(names, "daily_x0020_trips") == "internal"
    text = generate_policy_files(
        [build_asset("a", mentioned=("email\nx", injected_name), group=injected_name)], ()
    )[0]["policy.toml"]
    assert [entry["pattern"] for entry in tomllib.loads(text)["assets"]] == ["*/a", "*/exports/**", "*/**"]


@pytest.mark.slow
def test_large_project_is_capped_at_policy_entry_limit(tmp_path: Path) -> None:
    tables = [build_asset(f"t{number}", "email") for number in range(1_100)]
    names, _ = propose_and_check(tmp_path, *tables, read=("outside",))
    assert len(names.assets or ()) == 1_000
    assert "# 101 more assets have no entry" in (tmp_path / "policy.toml").read_text()


def test_existing_files_are_not_overwritten(tmp_path: Path) -> None:
    files, _ = generate_policy_files((), ())
    (tmp_path / "policy.cedar").write_text("// mine")
    with pytest.raises(ConfigError, match=r"no policy\.toml next to it"):
        write_missing_policy_files(tmp_path, files)
    (tmp_path / "policy.toml").write_text('rules = "policy.cedar"')
    assert [path.name for path in write_missing_policy_files(tmp_path, files)] == ["taxonomy.toml"]
    assert write_missing_policy_files(tmp_path, files) == []
    assert (tmp_path / "policy.cedar").read_text() == "// mine"


def test_proposes_entries_for_newly_added_assets(tmp_path: Path) -> None:
    old = [build_asset("patients", "email", "time"), build_asset("totals", "time")]
    propose_and_check(tmp_path, *old, read=("outside",))
    before = read_policy(tmp_path / "policy.toml").policy
    assert propose_policy_additions(before, old) == ("", "")
    new = [*old, build_asset("monthly", "email", "time", group="exports"), build_asset("more", "time")]
    entries, rule = propose_policy_additions(before, new)
    assert [entry["pattern"] for entry in tomllib.loads(entries)["assets"]] == ["*/monthly", "*/more"]
    text = (tmp_path / "policy.toml").read_text()
    (tmp_path / "policy.toml").write_text(text.replace("[[assets]]", f"{entries}\n[[assets]]", 1))
    after = read_policy(tmp_path / "policy.toml")
    assert (rule, propose_policy_additions(after.policy, new), after.lint_rules()) == ("", ("", ""), ())


def test_handwritten_policy_gets_proposed_personal_columns_and_rule(tmp_path: Path) -> None:
    tables = [build_asset("partner_export")]
    base = '@id("a") permit(principal, action, resource);\n'
    (tmp_path / "policy.cedar").write_text(base)
    (tmp_path / "policy.toml").write_text('rules = "policy.cedar"\n')
    entries, rule = propose_policy_additions(read_policy(tmp_path / "policy.toml").policy, tables)
    (tmp_path / "policy.cedar").write_text(base + rule)
    (tmp_path / "policy.toml").write_text(f'rules = "policy.cedar"\n{entries}')
    after = read_policy(tmp_path / "policy.toml")
    assert (propose_policy_additions(after.policy, tables), after.lint_rules()) == (("", ""), ())
    assert "*email" in [column.name for column in after.policy.assets[0].column_classes]
    assert 'resource.column_class == "personal"' in rule


def test_wildcard_entry_does_not_hide_new_export(tmp_path: Path) -> None:
    propose_and_check(tmp_path, build_asset("exports/a", "email", "time"))
    policy = read_policy(tmp_path / "policy.toml").policy
    tables = [
        build_asset("b_export", "phone", "time"),
        build_asset("exports/c", "phone", "time"),
        build_asset("exports/d", "cpf", "time"),
    ]
    entries, rule = propose_policy_additions(policy, [*tables, build_asset("plain", "time")])
    assert [entry["pattern"] for entry in tomllib.loads(entries)["assets"]] == ["*/b_export", "*/exports/d"]
    assert rule == ""


@pytest.mark.parametrize("is_closed", [True, False])
def test_closed_policy_proposes_an_upload_step_as_an_export(*, is_closed: bool) -> None:
    tables = [
        ProjectAsset("people"),
        ProjectAsset("vendor_export", parents=["people"]),
        ProjectAsset("send", parents=["vendor_export"], tableless=True),
        ProjectAsset("notify", parents=["vendor_export", "people"], tableless=True),
        ProjectAsset("stats", parents=["vendor_export"], tableless=True, has_location=True),
        ProjectAsset("summary", parents=["vendor_export"]),
    ]
    _, proposals = generate_policy_files(tables, (), is_closed=is_closed)
    outgoing_assets = [proposal.table.asset for proposal in proposals if proposal.is_outgoing]
    assert outgoing_assets == (["vendor_export", "send"] if is_closed else ["vendor_export"])
