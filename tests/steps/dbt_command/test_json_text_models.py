"""Tests that dbt doesn't build an export whose JSON text has a classified key."""

import pytest

from study_coalitions import build_policy_toml

POLICY = 'closed = ["outgoing"]\n' + build_policy_toml(
    {"*/events": 'outgoing\nkeep = ["id", "props"]', "*/**": "internal"},
    more='[column_classes]\npersonal = ["*last_name"]\n',
)


@pytest.mark.slow
def test_classified_key_stops_the_build_and_audit_mode_predicts_it(shop):
    shop.start(policy=POLICY)
    shop.write(events="""select 1 as id, '{"page": "home"}' as props""")
    shop.dbt("run", "--select", "events").expect(0)
    shop.write(events="""select 1 as id, '{"page": "home", "last_name": "Zorb"}' as props""")
    assert "JSON key" in shop.dbt("run", "--select", "events").expect(1).output
    assert shop.query("select props from events") == [('{"page": "home"}',)]

    shop.node.comity("audit-mode", "start", "events")
    shop.dbt("run", "--select", "events").expect(0)
    observations = shop.node.comity("audit-mode", "report")["observations"]
    assert [entry["code"] for entry in observations if entry["outcome"] == "refuse"] == ["personal_kept"]
