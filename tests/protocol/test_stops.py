"""Tests that a stopped step's report survives its encoding, and that a malformed report is ignored."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.stops import STOP_CLAIM, Stop, parse_stop
from comity.protocol.limits import NAME_BYTES_MAX, PARTITION_GROUPS_MAX


def parse(parameters):
    return parse_stop(Observation(bytes(32), STOP_CLAIM, parameters=parameters))


@given(st.frozensets(st.integers(0, PARTITION_GROUPS_MAX - 1), min_size=1))
@example(frozenset(range(0, PARTITION_GROUPS_MAX, 2)))
def test_outputs_are_split_without_loss(outputs):
    parts = list(Stop("blocked", ("a" * 64, "b" * 64) * 4, outputs).to_parameters())
    assert all(len(value) <= NAME_BYTES_MAX for part in parts for value in part.values())
    assert sorted(index for part in parts for index in parse(part).outputs) == sorted(outputs)


@given(st.text("0123456789- ²", max_size=12))
def test_any_list_of_outputs_is_ignored_or_within_the_limit(text):
    stop = parse({"status": "failed", "outputs": text})
    assert stop is None or max(stop.outputs) < PARTITION_GROUPS_MAX


@pytest.mark.parametrize(
    "change",
    [{"status": "written"}, {"outputs": 0}, {"outputs": "3-1"}, {"causes": "=SUM(A1)"}, {"causes": 1}],
)
def test_malformed_report_is_ignored(change):
    valid = {"status": "failed", "outputs": "0"}
    assert (parse(valid), parse(valid | change)) == (Stop("failed", (), frozenset({0})), None)
