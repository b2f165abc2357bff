"""Tests one-line rules in `policy.toml` end to end, from `comity policy publish` to the stored table."""

import hashlib
import re
from itertools import product
from pathlib import Path

import duckdb
import pandas as pd
import pytest

import comity
import command_line
from agents import create_agent, create_query_member
from comity.node.cli.membership.invitation_rules import NewCoalitionSpec
from comity.node.cli.terminal.options import SigningOptions
from comity.node.coalition.cedar_patterns import _build_inclusive_match, _build_strict_match
from comity.node.coalition.entry_settings import PERSONAL_RULE
from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.initial_policy import (
    ProjectAsset,
    generate_policy_files,
    write_missing_policy_files,
)
from comity.node.coalition.scripted_tables import find_script_outputs
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import ComityError, ConfigError
from comity.protocol.serialization.identifiers import matches_pattern
from script_clinic import _CODE, run_copy_step, run_source_step
from study_coalitions import (
    BASE,
    INSTITUTE,
    NORTH,
    build_asset_rule,
    build_policy_toml,
    run_study_harness,
    use_founding_edition,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow_file

PEOPLE = pd.DataFrame(
    {
        "patient_id": [f"p{n}" for n in range(6)],
        "Email": [f"p{n}@mail.example" for n in range(6)],
        "work_email": [f"w{n}@mail" for n in range(6)],
        "Fälle 2024": [11, 12, 23, 24, 35, 2],
        "ward": list("aaabbc"),
        "gone": [0, 0, 1, 0, 0, 0],
    }
)
POLICY = """\
[[purposes]]
name = "study"
[column_classes.outgoing]
personal = ["*email", "patient_id"]
[[assets]]
pattern = "*/export"
data_class = "outgoing"
{}
[[assets]]
pattern = "*/patients"
data_class = "internal"
{}
[[assets]]
pattern = "*/**"
data_class = "internal"
"""
WITH_RULES = 'rules = "policy.cedar"\n' + POLICY
USUAL = {name: list(PEOPLE[name]) for name in ("Fälle 2024", "ward", "gone")}
MASK = 'mask = { email = "hidden" }'


def write(export="", patients="", text=POLICY):
    Path("comity").mkdir(exist_ok=True)
    Path("comity/policy.toml").write_text(text.format(export, patients))
    return Path("comity/policy.toml")


@pytest.fixture(autouse=True)
def project_cwd(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def running_member():
    """A node for each test, because every publication lengthens the chain that the next one verifies."""
    with run_study_harness() as harness:
        north = create_query_member(harness, NORTH)
        (north.home / "data").mkdir()
        harness.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}))
        yield north


@pytest.fixture
def reader(running_member):
    return create_agent(running_member)


@pytest.fixture
def north(running_member, monkeypatch):
    monkeypatch.setenv("COMITY_HOME", str(running_member.home))
    Path("data").symlink_to(running_member.home / "data")
    publish(running_member)
    run_source_step("patients", PEOPLE)
    return running_member


def publish(member, *lines):
    write(*lines)
    return member.comity("policy", "publish", "--accept-loss")


def read_export(asset="export"):
    run_copy_step("patients", asset)
    return pd.read_parquet(f"data/{getattr(asset, 'name', asset)}.parquet").to_dict("list")


@pytest.mark.parametrize("columns", [None, list(PEOPLE)])
def test_masked_column_is_kept_while_other_wildcard_matches_are_dropped(north, columns):
    write(MASK)
    assert "added: replace email with hidden" in north.run_for_output("policy", "publish")
    assert read_export(comity.Asset("export", columns=columns)) == USUAL | {"Email": ["hidden"] * 6}
    assert "was masked: policy.toml:8 masks email" in north.run_for_output("why", "export.Email")
    assert read_export("deeper/export") == PEOPLE.to_dict("list")
    assert "already active" in north.run_for_output("policy", "publish")
    assert "Email" in run_copy_step("export", "later").versions[0].columns
    north.comity("audit", "--asset", "export", "--out", "report")
    assert command_line.run_comity("verify", "report", "--json").json["level"] == "re-judged"
    assert "the step returned: patient_id, work_email." in Path("report/report.html").read_text()


LINES = {
    "columns": [
        ('drop = ["fälle 2024"]', "Fälle 2024", None),
        ('drop = ["*ward"]', "ward", None),
        ('drop = ["ward"]\ncolumns = { ward = "plain", gone = "plain" }', "ward", None),
        ('drop = ["class:place"]\ncolumn_classes = { place = ["ward"] }', "ward", None),
        ('column_classes = { plain = ["work_email"] }', "work_email", list(PEOPLE.work_email)),
    ],
    "values": [
        ('mask = { "Fälle 2024" = 0 }', "Fälle 2024", [0] * 6),
        ('mask = { ward = "nicht \\"öffentlich\\", (0)" }', "ward", ['nicht "öffentlich", (0)'] * 6),
        ('mask = { "class:personal" = "0" }', "work_email", ["0"] * 6),
        (f'{MASK}\ncolumns = {{ Email = "personal" }}', "Email", ["hidden"] * 6),
        ('generalize = { "Fälle 2024" = { step = 10 } }', "Fälle 2024", [10, 10, 20, 20, 30, 0]),
        ("generalize = { patient_id = { first = 1 } }", "patient_id", ["p"] * 6),
        ('mask = ["class:personal"]\ngeneralize = { patient_id = { first = 1 } }', "patient_id", ["p"] * 6),
    ],
    "rows": [
        ('without_flagged = ["gone"]', "ward", list("aabbc")),
        ('without_listed = { patient_id = { list = "list", within_days = 3 } }', "ward", list("aaabb")),
        ('only_listed = { patient_id = "list" }', "ward", ["c"]),
        ('min_group = { by = "ward", size = 3, distinct = "patient_id" }', "ward", list("aaa")),
        ('min_group = { by = ["ward", "gone"], size = 2 }', "ward", list("aabb")),
        ('min_count = { "Fälle 2024" = 24 }', "ward", list("bb")),
    ],
}
"""Each line with a column of the export and its values."""


@pytest.mark.parametrize("restricted", LINES)
def test_each_one_line_rule_produces_expected_values(north, reader, restricted):
    for line, column, values in LINES[restricted]:
        publish(north, line)
        if "_listed" in line:
            run_source_step(comity.Asset("list", subject="patient_id"), PEOPLE[5:])
        table = read_export()
        assert table.get(column) == values, line
        assert "p1@mail" not in str(table), line
        if line.startswith(("without_listed", "min_group")):
            assert reader.query_rows("from export") == list(zip(*table.values(), strict=True)), line


@pytest.mark.parametrize("line", [MASK, 'pseudonymize = ["class:personal"]'])
def test_raw_values_in_version_predating_rule_are_unreadable(north, reader, line):
    publish(north, 'column_classes = { plain = ["Email"] }', "", POLICY.replace('"*email", ', ""))
    assert read_export()["Email"] == list(PEOPLE.Email)
    outdated = {
        row["asset"]: row["columns"]
        for row in publish(north, line, "", POLICY.replace("*email", "email"))["outdated"]
    }
    assert "p1@mail" not in str(reader.call_tool("query", sql="from export"))
    for later in ("later", comity.Asset("later", columns=["contact"])):
        with pytest.raises(ComityError, match=r"materializes it again.*Email"):
            run_copy_step("export", later)
    assert outdated[f"{NORTH}/export"] == ["Email"]
    read_export()
    publish(north, line, 'drop = ["other"]', POLICY.replace("*email", "email"))
    assert "Email" in run_copy_step("export", "later").versions[0].columns


@pytest.mark.parametrize("pattern", ["*/out/all", "*/out/**"])
def test_row_filter_applies_to_agent_queries_immediately(north, reader, pattern):
    read_export("out/all")
    run_source_step(comity.Asset("list", subject="patient_id"), PEOPLE[5:])
    publish(
        north,
        "",
        'without_listed = { patient_id = "list" }\nwithout_flagged = ["gone"]',
        POLICY.replace("*/patients", pattern),
    )
    assert reader.query_rows('select ward from "out/all"') == list(zip("aabb"))
    assert len(reader.query_rows("from patients")) == len(PEOPLE)


@pytest.mark.quick
@pytest.mark.parametrize("when", ['principal.kind == "agent"', 'resource.asset.name like "*/_extracts/*"'])
def test_one_line_rule_cannot_exempt_column_from_agent_rule(when):
    for_agents = PERSONAL_RULE.replace("personal-stays", "agents").replace("when {", f"when {{ {when} &&")
    write(MASK, text=WITH_RULES).with_suffix(".cedar").write_text(BASE + PERSONAL_RULE + for_agents)
    for name in ("patient_id", "class:personal"):
        with pytest.raises(ConfigError, match="rule agents would no longer"):
            read_policy(write(f'pseudonymize = ["{name}"]', text=WITH_RULES))
    for line in (MASK, 'pseudonymize = ["patient_id"]\ncolumn_classes = { plain = ["patient_id"] }'):
        read_policy(write(line, text=WITH_RULES))


def test_nine_mask_values_apply_except_to_assets_of_earlier_entries(north):
    masks = {f"c{number}": number for number in range(9)}
    publish(
        north,
        "",
        "",
        POLICY + "[assets.mask]\n" + "".join(f"{name} = {mask}\n" for name, mask in masks.items()),
    )
    run_source_step("patients", pd.DataFrame({name: [99] for name in masks}))
    assert read_export("other") == {name: [mask] for name, mask in masks.items()}
    assert read_export() == {name: [99] for name in masks}


def test_masked_values_do_not_leak_through_copies_or_sql(north):
    publish(north, f'{MASK}\npseudonymize = ["patient_id"]')
    with comity.step(inputs=["patients"], outputs=["export"], **_CODE) as step:
        table = step.read("patients")
        step.write("export", table.assign(pid=table.patient_id, contact=table.Email))
    tables = [pd.read_parquet("data/export.parquet")]
    with duckdb.connect("engine.duckdb") as engine:
        patients, export = (
            comity.Asset(name, table=comity.Table(name, engine)) for name in ("patients", "export")
        )
        engine.from_df(PEOPLE).create("raw")
        run_source_step(patients, comity.Query("from raw"))
        with comity.step(inputs=[patients], outputs=[export], **_CODE) as step:
            step.write("export", comity.Query("select *, email as contact, patient_id as pid from patients"))
        tables.append(engine.table("export").df())
    for table in tables:
        assert (set(table.Email), set(table.patient_id.str[:2])) == ({"hidden"}, {"p_"})
        assert not re.search(r"@|p1\b", table.to_csv())


@pytest.mark.parametrize("has_version", [False, True])
def test_publish_rejects_mask_overridden_by_inherited_class(north, has_version):
    text = POLICY.replace("export", name := f"of_{has_version}")
    upstream = 'column_classes = { personal = ["email"] }'
    if has_version:
        read_export(name)
    write(MASK, upstream, text)
    refusal = north.run_for_output("policy", "publish", "--yes", status=2)
    assert re.search(r"policy.toml.*8.*would still be dropped.*personal from \*/patients", refusal)
    north.run_for_output("policy", "publish", "comity/policy.toml", "--accept-loss")
    north.run_for_output("coalition", "join", "next.toml")
    assert read_export(name) == USUAL
    line = re.search(r"keep = \[.*?]", refusal)[0]
    others = ", ".join(f'"{column}"' for column in USUAL)
    publish(north, f"{MASK}\n" + line.replace("...", others), upstream, text)
    run_source_step("patients", PEOPLE)
    assert read_export(name) == USUAL | {"Email": ["hidden"] * 6}


def test_proposed_policy_withholds_all_personal_columns_from_exports(north):
    columns = ("full_name", "postcode", "Straße", "PLZ *", "email", "segment")
    files, notes = generate_policy_files(
        [ProjectAsset("patients", columns=columns), ProjectAsset("export", columns=("email",))], ()
    )
    assert list(notes[0].personal) == list(columns[:-1])
    write_missing_policy_files(
        Path("proposed"), {name: text.replace("operations", "study") for name, text in files.items()}
    )
    north.comity("policy", "publish", "--policy", "proposed/policy.toml", "--accept-loss")
    run_source_step("patients", pd.DataFrame({name: [name] for name in columns}))
    assert read_export("exports/later") == {"segment": ["segment"]}
    assert "export will be refused" in notes[1].describe_next_run()
    with pytest.raises(comity.StepRefused):
        run_source_step(
            comity.Asset("export", columns=["email"]), pd.DataFrame({"email": ["a@mail.example"]})
        )


@pytest.mark.parametrize(
    ("columns", "left_out"),
    [
        (
            None,
            (
                "dropped (including gone, notes);"
                " drop all columns classified as personal (including patient_id, work_email);"
                " exempt Email from these classes"
            ),
        ),
        (list(PEOPLE), "omit patient_id, work_email, gone"),
    ],
)
def test_publish_why_and_verify_report_columns_consistently(north, columns, left_out):
    write(f'{MASK}\ndrop = ["gone", "notes"]', text=POLICY.replace("export", "feed"))
    assert "added: drop patient_id, gone, notes, *email (except email)\n" in north.run_for_output(
        "policy", "publish", "--accept-loss"
    )
    read_export(comity.Asset("feed", columns=columns))
    assert north.comity("why", "feed")["answer"].endswith(
        "with the column email masked: several rules apply."
    )
    first, second, *_ = north.run_for_output("why", "feed.Email").splitlines()
    assert "was masked: policy.toml:8" in first
    assert second.lower() == "  obligation: replace email with hidden"
    north.comity("lineage", "export", "feed", "--out", "bundle")
    north.comity("coalition", "roots", "--out", "roots.toml")
    (target,) = command_line.run_comity("verify", "bundle", "--roots", "roots.toml", "--json").json["targets"]
    assert target["sha256"] == hashlib.sha256(Path("data/feed.parquet").read_bytes()).hexdigest()
    assert target["columns"] == "Email, Fälle 2024, ward"
    assert target["restrictions"].lower().startswith("replace email with hidden; ")
    assert target["restrictions"].endswith(left_out)
    write(f'{MASK}\ndrop = ["ward"]', text=POLICY.replace("export", "feed"))
    assert "the new rules withhold or change: ward\n  Rematerialize the asset.\n" in north.run_for_output(
        "policy", "publish", "--accept-loss"
    )
    assert "was kept. A stricter policy is now active" in north.run_for_output("why", "feed.ward")


MISTAKES = [
    ('= "outgoing"', '= "outgoign"', "7.*did you mean outgoing"),
    ('= "outgoing"', '= "elsewhere"', "7.*class elsewhere is not used by any rule"),
    ("classes.outgoing", "classes.outgonig", "3.*did you mean outgoing"),
    ("personal =", "persnal =", "4.*did you mean personal"),
    (
        '= "outgoing"',
        '= "internal"',
        "export will lose a protection: Comity will no longer drop patient_id, \\*email.*\\n.*--accept-loss",
    ),
    ('"*/export"', '"*/exprot"', "export will lose"),
    ('"*email", ', "", "will lose a protection: Comity will no longer drop \\*email"),
    (
        '= "outgoing"',
        '= "outgoing"\npseudonymize = ["patient_id"]',
        "will lose a protection: Comity will no longer drop patient_id",
    ),
    ('= "outgoing"', '= "outgoing"\ndrop = ["wart"]', "8.*did you mean ward"),
    ('"*/patients"', '"*/export"\ndrop = ["ward"]', "never applies"),
    (
        '"*/export"',
        '"*/**"\ndata_class = "internal"\n[[assets]]\npattern = "*/export"',
        "10.*Move this entry above it",
    ),
]


def test_invalid_policy_is_not_published(north):
    read_export()
    for old, new, message in MISTAKES:
        write(text=POLICY.replace(old, new))
        assert re.search(message, north.run_for_output("policy", "publish", status=2)), new
    write()
    assert "already active" in north.run_for_output("policy", "publish")
    assert read_export() == USUAL


def test_only_finer_generalization_or_weaker_threshold_needs_confirmation(north):
    for line, status in (("month", 0), ("year", 0), ("month", 2)):
        write(f'generalize = {{ admitted = "{line}" }}')
        north.run_for_output("policy", "publish", status=status)
    publish(north)
    for size, status in ((2, 0), (3, 0), ('3, distinct = "patient_id"', 0), (3, 2)):
        write(f'min_group = {{ by = "ward", size = {size} }}')
        north.run_for_output("policy", "publish", status=status)


def test_only_broader_permit_rule_needs_confirmation(north):
    rules = write(text=WITH_RULES).with_suffix(".cedar")
    narrow_rules = BASE.replace("Asset);", 'Asset) when { context.purpose == "study" };')
    rules.write_text(narrow_rules + PERSONAL_RULE)
    north.run_for_output("policy", "publish")
    rules.write_text(BASE + PERSONAL_RULE)
    assert "The rule base may permit" in north.run_for_output("policy", "publish", status=2)


def test_log_does_not_report_dropped_column_as_masked(north, caplog):
    masks = build_asset_rule(
        "export", '@mode("restrict") @reason("masked") @obliges("fixed(columns=email|ward, value=x)")'
    )
    write(text=WITH_RULES).with_suffix(".cedar").write_text(BASE + PERSONAL_RULE + masks)
    north.run_for_output("policy", "publish")
    with caplog.at_level("INFO", "comity"):
        read_export()
    assert "required Comity to replace ward with x" in caplog.text


def test_log_does_not_report_misspelled_column_as_masked(north, caplog):
    write('keep = ["gone"]\nmask = { emial = "hidden", WARD = "hidden" }')
    north.run_for_output("policy", "publish", "--accept-loss")
    with caplog.at_level("INFO", "comity"):
        read_export()
    assert "replace WARD with hidden" in caplog.text
    (message,) = [message for message in caplog.messages if "emial" in message]
    assert "Email" in message


@pytest.mark.quick
@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('maks = ["a"]', "did you mean mask"),
        ('pseudonymise = ["a"]', "did you mean pseudonymize"),
        ('mask = "email"', "such as"),
        ('mask = ["email"]\nwithout_flagged = ["class:personal"]', "a row filter uses"),
        ('mask = ["*email"]', "is a wildcard"),
        ('generalize = { born = "yaer" }', "did you mean year"),
        ("generalize = { born = {} }", "exactly one of"),
        ('mask = ["a"]\ndrop = ["A"]', "Remove it from one of the two"),
        ('min_group = { by = "a", szie = 5 }', "did you mean size"),
        ('drop = ["class:\\"x"]', "not a valid class"),
        ('pseudonymize = ["birthday"]', "birthday"),
    ],
)
def test_policy_error_reports_line_number(line, message):
    with pytest.raises(ConfigError, match=rf"policy.toml\D+8\b.*{message}"):
        read_policy(write(line))


@pytest.mark.quick
def test_lint_lists_obligation_only_for_its_own_entry(running_member):
    file = write(MASK, text=POLICY.replace("internal", "outgoing"))
    assert [row["pattern"] for row in running_member.comity("policy", "lint", file)["obligations"]] == [
        "*/export"
    ]


def test_generated_conditions_under_and_over_approximate_asset_pattern():
    def evaluate_condition(condition, asset):
        def evaluate_like(match):
            return str(bool(re.fullmatch(re.escape(match[1]).replace("\\*", ".*"), asset)))

        python_expression = re.sub(r'n (?:like|==) "(.*?)"', evaluate_like, condition)
        return eval(python_expression.replace("&&", "and").replace("||", "or").replace("!", "not "))  # noqa: S307

    paths = [path for size in range(1, 5) for path in product("ab", repeat=size)]
    for domain, size, end in product(("*", "x.y"), range(4), ((), ("**",))):
        for parts, path in product(product("ab*", repeat=size), paths) if size or end else ():
            pattern, asset = "/".join((domain, *parts, *end)), "/".join(("x.y", *path))
            strict_match, inclusive_match = (
                evaluate_condition(write(pattern, "n"), asset)
                for write in (_build_strict_match, _build_inclusive_match)
            )
            assert strict_match <= matches_pattern(pattern, asset) <= inclusive_match, (pattern, asset)
            assert strict_match == inclusive_match or (end and len(set(path)) < len(path)), (pattern, asset)


@pytest.mark.quick
def test_publish_proposes_to_partners_and_other_policies_still_apply(monkeypatch):
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        institute = harness.member(INSTITUTE)
        harness.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}))
        harness.create_coalition("study", [north, institute], build_policy_toml({"*/shared": "internal"}))
        monkeypatch.setenv("COMITY_HOME", str(north.home))
        assert publish(north, MASK)["coalition"] == "home"
        assert "your organization's internal policy" in north.run_for_output(
            "policy", "publish", "--coalition", "study", status=2
        )
        Path("comity/study").mkdir()
        Path("comity/study/policy.toml").write_text('name = "more"\n' + POLICY.partition("{}")[0])
        proposal = north.comity("policy", "publish", "--coalition", "study", "--yes")
        assert (proposal["missing"], proposal["policies"]) == ([INSTITUTE], ["more", "main"])
        (file,) = wait_until_truthy(lambda: list(institute.home.glob("proposals/*.toml")))
        institute.run_for_output("coalition", "sign", file)
        wait_until_truthy(lambda: north.reader("study").get_status()["epoch"] == 1)
        run_source_step("patients", PEOPLE)
        assert read_export() == USUAL


@pytest.mark.quick
def test_unsupported_rule_in_fourth_edition_coalition_prompts_upgrade():
    with run_study_harness() as harness, use_founding_edition(Edition.FOURTH):
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}))
        publish(north, 'mask = { ward = "x" }\ndrop = ["gone"]')
        write(MASK)
        assert "comity coalition upgrade" in north.run_for_output("policy", "publish", "--yes", status=2)
        north.stop()
        write()
        assert "The node is not responding" in north.run_for_output("policy", "publish", "--accept-loss")


def test_commands_use_terminology_of_manual(north):
    assert "audit mode: */Fälle" in north.run_for_output("audit-mode", "start", "*/Fälle", "elsewhere")
    assert "elsewhere" in north.run_for_output("audit-mode", "report")
    assert "waives its consent right" in north.run_for_output("waive", "--asset", "elsewhere")
    assert north.comity("invalidate", "patients", "--check", "wrong")["counts"]
    assert "invalidated" in north.run_for_output("why", "patients")


@pytest.mark.quick
def test_invitation_policy_is_saved_and_outputs_in_variables_are_detected():
    coalition_spec = NewCoalitionSpec.from_options("study", ["export"], "research", [], None)
    coalition_spec.save_generated_files(SigningOptions())
    assert not Path("comity/study").exists()
    write()
    coalition_spec.save_generated_files(SigningOptions())
    assert read_policy(Path("comity/study/policy.toml")).policy.assets[0].pattern == "*/export"
    Path("job.py").write_text('out = comity.Asset("export")\nwith comity.step(outputs=[out]):\n    pass')
    assert [table.asset for table in find_script_outputs(Path())] == ["export"]


def test_flag_filter_applies_even_if_flag_column_is_dropped(north):
    publish(north, 'without_flagged = ["gone"]\ndrop = ["gone"]')
    table = read_export("export")
    assert (table["ward"], "gone" in table) == (list("aabbc"), False)


def test_why_cites_rule_that_was_active_at_decision_time(north):
    publish(north, 'drop = ["gone"]')
    read_export("export")
    publish(north, 'drop = ["gone", "ward"]')
    assert re.search(r"because policy.toml:\d+ drops gone\.", north.run_for_output("why", "export"))
