"""Tests parsing handwritten taxonomy and policy files, and that errors include the file, line, and key."""

from __future__ import annotations

from pathlib import Path

import pytest

from comity.attestation.bundles.engine_ids import ENGINES
from comity.node.coalition.governance_files import NamedPolicy, read_policy, read_rules, read_taxonomy
from comity.node.coalition.name_warnings import check_policy_names
from comity.node.coalition.policy_editions import require_supported_policies
from comity.node.coalition.policy_templates import POLICY_TEMPLATE, RULES_TEMPLATE, TAXONOMY_TEMPLATE
from comity.protocol.bodies.governance import AssetRule, ColumnClass, Member, Release
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import ConfigError, DecodeError
from comity.protocol.limits import STRING_BYTES_MAX
from comity.protocol.serialization.encoding import CanonicalStruct, decode, encode


@pytest.fixture
def site(tmp_path: Path) -> Path:
    (tmp_path / "taxonomy.toml").write_text(TAXONOMY_TEMPLATE)
    (tmp_path / "policy.toml").write_text(POLICY_TEMPLATE)
    (tmp_path / "policy.cedar").write_text(RULES_TEMPLATE)
    return tmp_path


def test_templates_are_valid(site: Path) -> None:
    taxonomy = read_taxonomy(site / "taxonomy.toml")
    source = read_policy(site / "policy.toml")
    assert source.lint_rules(taxonomy) == ()
    source.require_valid_rules()
    assert source.name == "main"
    assert [rule.pattern for rule in source.policy.assets] == ["*/patients", "*/released"]


def test_each_read_generates_new_salt(site: Path) -> None:
    assert read_taxonomy(site / "taxonomy.toml").salt != read_taxonomy(site / "taxonomy.toml").salt
    assert read_policy(site / "policy.toml").policy.salt != read_policy(site / "policy.toml").policy.salt


def test_column_order_is_preserved_in_table_and_list_syntax(site: Path) -> None:
    expected = (ColumnClass("z.col", "plain"), ColumnClass("a", "quasi_identifier"))
    table = '{ "z.col" = "plain", a = "quasi_identifier" }'
    listed = '[{ name = "z.col", column_class = "plain" }, { name = "a", column_class = "quasi_identifier" }]'
    for columns in (table, listed):
        (site / "policy.toml").write_text(
            f'rules = "policy.cedar"\n[[assets]]\npattern = "*/x"\ndata_class = "x"\ncolumns = {columns}\n'
        )
        assert read_policy(site / "policy.toml").policy.assets == (AssetRule("*/x", "x", expected),)


def test_parses_releases_and_warns_about_suspicious_entries(site: Path) -> None:
    text = """[[releases]]
data_class = "health"
recipients = ["institute.example", "clinic-south.example"]
approvals = ["data-protection-oficer"]
[[releases]]
data_class = "health"
recipients = ["clinic-south.example"]
[[releases]]
data_class = "relased"
recipients = ["*"]
"""
    path = site / "policy.toml"
    path.write_text(POLICY_TEMPLATE + text)
    first, *_ = read_policy(path).policy.releases
    assert first == Release(
        "health", ("clinic-south.example", "institute.example"), ("data-protection-oficer",)
    )
    members = [Member("clinic-south.example", (), ("clinic-south.example",))]
    warnings = check_policy_names([path], site / "taxonomy.toml", members)
    assert [(warning["message"].partition(": ")[0], warning["code"]) for warning in warnings] == [
        ("releases[1].data_class", "release_behind"),
        ("releases[2].data_class", "unknown_class"),
        ("releases[0].recipients", "unknown_member"),
        ("releases[0].approvals", "name_unpublished"),
    ]
    path.write_text(POLICY_TEMPLATE + text.replace('"institute', '"The institute'))
    with pytest.raises(
        ConfigError, match=r"releases\[0\].recipients\[0\]: expected a list of member domains"
    ):
        read_policy(path)


TAXONOMY_ERRORS = [
    ("", "classes: required key is missing"),
    ("classes = 1\n", "classes: expected an array of 1 to 256 [[classes]] tables"),
    ('[[classes]]\nname = "a"\n', "classes[0].weight: required key is missing"),
    ('[[classes]]\nname = "a"\nweigth = 1\n', ":3: classes[0].weigth: unknown key; did you mean weight?"),
    (
        '[[classes]]\nname = "a"\nweight = 1000001\n',
        ":3: classes[0].weight: expected an integer from 0 to 1000000",
    ),
    (
        '[[classes]]\nname = "a"\nweight = 0.5\n',
        ":3: classes[0].weight: expected an integer from 0 to 1000000",
    ),
    ('[[classes]]\nname = "A"\nweight = 1\n', ":2: classes[0].name"),
    (
        '[[classes]]\nname = "a"\nweight = 1\nwithin = "b"\n',
        ":4: classes[0].within: unknown class b; valid choices: a",
    ),
    (
        '[[classes]]\nname = "a"\nweight = 1\n[[classes]]\nname = "a"\nweight = 2\n',
        ":5: classes[1].name: a is defined more than once",
    ),
    ('[[classes]]\nname = "a"\nweight = 1\nissuers = ["Nobody"]\n', ":4: classes[0].issuers"),
]


@pytest.mark.parametrize(("text", "message"), TAXONOMY_ERRORS)
def test_invalid_taxonomy_error_includes_line_and_key(site: Path, text: str, message: str) -> None:
    path = site / "taxonomy.toml"
    path.write_text(text)
    with pytest.raises(ConfigError) as excinfo:
        read_taxonomy(path)
    assert str(excinfo.value).startswith(str(path))
    assert message in str(excinfo.value)


POLICY_ERRORS = [
    ("", "rules: this key is missing"),
    ('rule = "policy.cedar"\n', ":1: rule: unknown key; did you mean rules?"),
    ('rules = "policy.cedar"\nweight_min = -1\n', ":2: weight_min: expected an integer from 0 to 1000000"),
    ('rules = "policy.cedar"\n[[assets]]\npatern = "*/x"\n', "did you mean pattern?"),
    ('rules = "policy.cedar"\n[[assets]]\npattern = "**"\ndata_class = "x"\n', ":3: assets[0].pattern"),
    (
        'rules = "policy.cedar"\n[[assets]]\npattern = "*/monthly*"\ndata_class = "x"\n',
        "a * must be an entire path segment",
    ),
    ('rules = "policy.cedar"\n[[purposes]]\nname = "Study"\n', ":3: purposes[0].name"),
    (
        'rules = "policy.cedar"\n[[assets]]\npattern = "*/x"\ndata_class = "x"\ncolumns = { a = "Not a code" }\n',
        "columns",
    ),
]


@pytest.mark.parametrize(("text", "message"), POLICY_ERRORS)
def test_invalid_policy_error_includes_line_and_key(site: Path, text: str, message: str) -> None:
    path = site / "policy.toml"
    path.write_text(text)
    with pytest.raises(ConfigError) as excinfo:
        read_policy(path)
    assert str(excinfo.value).startswith(str(path))
    assert message in str(excinfo.value)


def test_cedar_compile_error_includes_line_and_column(site: Path) -> None:
    (site / "policy.cedar").write_text(RULES_TEMPLATE + "\n@id('broken') permit(;\n")
    with pytest.raises(ConfigError, match=r"policy\.cedar:\d+:\d+"):
        read_policy(site / "policy.toml").require_valid_rules()


def test_reports_missing_oversized_and_non_utf8_rules_files(site: Path) -> None:
    with pytest.raises(ConfigError, match=r"absent\.cedar"):
        read_rules(site / "absent.cedar")
    (site / "policy.cedar").write_bytes(b"/" * (STRING_BYTES_MAX + 1))
    with pytest.raises(ConfigError, match="exceeds the size limit"):
        read_policy(site / "policy.toml")
    (site / "policy.cedar").write_bytes(b"// a rule\n\xff")
    with pytest.raises(ConfigError, match=r"policy\.cedar:2: the file is not valid UTF-8"):
        read_policy(site / "policy.toml")


def test_accepts_byte_order_mark_and_crlf_line_endings(site: Path) -> None:
    for path in site.iterdir():
        path.write_bytes(b"\xef\xbb\xbf" + path.read_bytes().replace(b"\n", b"\r\n"))
    assert read_taxonomy(site / "taxonomy.toml").classes[0].name == "data-steward"
    read_policy(site / "policy.toml").require_valid_rules()


def test_warns_about_undefined_class_names_in_rules(site: Path) -> None:
    (site / "policy.cedar").write_text(
        RULES_TEMPLATE
        + '@id("o") @mode("defer") @reason("r") @needs("approval(class=data-protection-oficer)")\n'
        'forbid(principal, action == Action::"materialize", resource in DataClass::"releasd")\n'
        "when { context.approvals.isEmpty() };\n"
    )
    taxonomy = read_taxonomy(site / "taxonomy.toml")
    problems = read_policy(site / "policy.toml").lint_rules(taxonomy)
    assert {(p.severity, p.code) for p in problems} == {("warning", "name_unpublished")}
    assert {p.hint for p in problems} == {"data-protection-officer?", "released?"}


@pytest.mark.slow
def test_each_version_setting_requires_approvals_and_coalition_upgrade(site: Path) -> None:
    path = site / "policy.toml"
    release = '[[releases]]\ndata_class = "health"\nrecipients = ["*"]\neach_version = true\n'
    path.write_text(POLICY_TEMPLATE + release)
    with pytest.raises(ConfigError, match="`each_version` requires `approvals`"):
        read_policy(path)
    path.write_text(POLICY_TEMPLATE + release + 'approvals = ["officer"]\n')
    policy = read_policy(path).policy

    class OlderSchema(CanonicalStruct, frozen=True):
        data_class: str

    with pytest.raises(DecodeError, match="unsupported critical field 'each_version'"):
        decode(encode(policy.releases[0]), OlderSchema, 1_024)
    third = [engine for engine, edition in ENGINES.items() if edition == Edition.THIRD]
    with pytest.raises(
        ConfigError,
        match=r"requires a coalition upgrade: a release uses each_version.*comity coalition upgrade",
    ):
        require_supported_policies([NamedPolicy("main", policy)], third)
