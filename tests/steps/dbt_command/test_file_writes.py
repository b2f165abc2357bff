"""Tests that dbt refuses models that would write personal columns to files without a policy entry."""

import re

import pytest

from study_coalitions import build_policy_toml

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

CLASSES = '[column_classes]\npersonal = ["email"]\n'
POLICY = f'closed = ["outgoing"]\n{build_policy_toml({"*/**": "internal"}, more=CLASSES)}'


def write_models(shop, folder):
    def copy(name, columns):
        hook = f"copy {{{{ this }}}} to '{folder}/{name}.csv'"
        return f"{{{{ config(post_hook=\"{hook}\") }}}} select {columns} from {{{{ ref('users') }}}}"

    shop.write(
        users="select 'a' as ward, 'zorb@mail.example' as email",
        everything=copy("everything", "*"),
        aliased=copy("aliased", "email as contact"),
        wards=copy("wards", "ward"),
    )


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_only_models_with_personal_columns_and_their_descendants_are_stopped(shop, tmp_path, runner):
    shop.start(policy=POLICY)
    write_models(shop, tmp_path)
    shop.write(report="select 1 as n from {{ ref('aliased') }}")

    assert not shop.build(runner)

    patterns = re.findall(r'pattern = "(\S+)"', shop.read_messages())
    assert sorted(set(patterns)) == ["*/aliased", "*/everything"]
    assert {file.name: file.read_text() for file in tmp_path.glob("*.csv")} == {"wards.csv": "ward\na\n"}
    assert {"report", "aliased", "everything"}.isdisjoint(name for (name,) in shop.query("show tables"))
    assert shop.node.get_latest_version("wards")
    entries = dict.fromkeys((*patterns, "*/**"), "internal")
    policy = f'closed = ["outgoing"]\n{build_policy_toml(entries, more=CLASSES)}'
    shop.harness.change_policy("home", [shop.node], policy)
    assert shop.build(runner)


def test_audit_mode_predicts_the_refusals(shop, tmp_path):
    shop.start(policy=POLICY)
    write_models(shop, tmp_path)
    shop.node.comity("audit-mode", "start", "*/**")
    shop.dbt("build", "--select", "users+").expect(0)
    rows = shop.node.reader().get_audit_mode_report()["observations"]
    refused = {row["asset"].partition("/")[2] for row in rows if row["outcome"] == "refuse"}
    assert refused == {"aliased", "everything"}
