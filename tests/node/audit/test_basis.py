"""Tests the basis of an audit report's rows against the table in section 4.5 of docs/spec/report.md."""

import pytest

from comity.node.audit.row_recipients import find_basis
from comity.node.audit.rows import DELIVERY_OUTCOME, ReportRow, describe_row
from memory_coalition import NORTH, SOUTH

WRITTEN = {"outcome": "execute", "decision": "aa", "versions": ("bb",)}
EXPORTED = WRITTEN | {"classes_left": ("outgoing",)}


@pytest.mark.parametrize(
    ("fields", "own_basis", "partner_basis"),
    [
        ({"outcome": "copied"}, "observed", "stated"),
        ({"outcome": DELIVERY_OUTCOME}, "observed", ""),
        (EXPORTED, "observed", "stated"),
        (EXPORTED | {"declared_recipient": "Mailer"}, "declared", "stated"),
        (EXPORTED | {"versions": (), "owners": (NORTH,)}, "", ""),
        (WRITTEN | {"owners": (NORTH,)}, "", "stated"),
        (WRITTEN, "", ""),
    ],
)
def test_basis_depends_on_the_event_and_on_who_recorded_it(fields, own_basis, partner_basis):
    rows = [ReportRow(at="", record="", asset="table", member=member, **fields) for member in (NORTH, SOUTH)]
    assert [find_basis(row, NORTH) for row in rows] == [own_basis, partner_basis]


def test_adopted_export_is_not_described_as_an_observed_write():
    def has_basis_sentence(status, basis):
        fields = {"at": "", "record": "", "asset": "table", "member": NORTH, "status": status, **EXPORTED}
        return describe_row(ReportRow(**fields, basis=basis)) != describe_row(ReportRow(**fields))

    assert has_basis_sentence("written", "observed")
    assert has_basis_sentence("adopted", "declared")
    assert not has_basis_sentence("adopted", "observed")
