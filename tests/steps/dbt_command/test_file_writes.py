"""Tests that `comity dbt` refuses models that would write personal columns to files without a policy entry."""

import re

import pytest

from study_coalitions import build_policy_toml

pytestmark = pytest.mark.slow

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


def test_only_models_with_personal_columns_are_refused(shop, tmp_path):
    shop.start(policy=POLICY)
    write_models(shop, tmp_path)
    command = shop.dbt("build", "--select", "users+")
    assert sorted(set(re.findall(r'pattern = "\*/(\w+)"', command.output))) == ["aliased", "everything"]
    assert not list(tmp_path.glob("*.csv"))
    shop.dbt("build", "--select", "+wards").expect(0)
    assert (tmp_path / "wards.csv").read_text() == "ward\na\n"


def test_audit_mode_predicts_the_refusals(shop, tmp_path):
    shop.start(policy=POLICY)
    write_models(shop, tmp_path)
    shop.node.comity("audit-mode", "start", "*/**")
    shop.dbt("build", "--select", "users+").expect(0)
    rows = shop.node.reader().get_audit_mode_report()["observations"]
    refused = {row["asset"].partition("/")[2] for row in rows if row["outcome"] == "refuse"}
    assert refused == {"aliased", "everything"}
