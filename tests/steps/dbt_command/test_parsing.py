"""Tests how a dbt process that exits while it parses a project is reported."""

from contextlib import ExitStack

import pytest

from comity.protocol.errors import ConfigError
from comity.steps.dbt_command.parsing import parse_project


@pytest.mark.slow
def test_parse_error_includes_the_output_of_dbt(tmp_path):
    (tmp_path / "dbt_project.yml").write_text("name: shop\nprofile: mistyped\n")
    (tmp_path / "profiles.yml").write_text("shop: {}\n")

    with ExitStack() as stack, pytest.raises(ConfigError, match="mistyped"):
        parse_project(tmp_path, [f"--profiles-dir={tmp_path}"], stack)
