"""Tests that Comity reads dbt's variables as the installed dbt does, and recognizes dbt 2."""

import pytest

from comity.node.dev.dbt_project import find_dbt_project
from comity.protocol.errors import ConfigError
from comity.steps.dbt.discovery import read_dbt_targets
from comity.steps.dbt.internals import require_supported_dbt


def add_package(folder, monkeypatch, name, version):
    metadata = folder / f"{name}-{version}.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
    monkeypatch.syspath_prepend(folder)


@pytest.mark.parametrize(("version", "expected"), [("1.9.3", "old"), ("1.11.2", "new")])
def test_new_variable_names_win_if_dbt_reads_them(tmp_path, monkeypatch, version, expected):
    add_package(tmp_path, monkeypatch, "dbt_core", version)
    for prefix, name in (("DBT", "old"), ("DBT_ENGINE", "new")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "dbt_project.yml").write_text("profile: shop")
        (tmp_path / name / "profiles.yml").write_text(f"shop: {{outputs: {{{name}: {{}}}}}}")
        monkeypatch.setenv(f"{prefix}_PROJECT_DIR", str(tmp_path / name))
        monkeypatch.setenv(f"{prefix}_PROFILES_DIR", str(tmp_path / name))
        monkeypatch.setenv(f"{prefix}_TARGET", name)
    assert find_dbt_project() == tmp_path / expected
    assert read_dbt_targets(str(tmp_path / "old")) == (expected, [expected])


@pytest.mark.parametrize("package", ["dbt", "dbt_oss", "dbt_core"])
def test_error_for_dbt_2_does_not_advise_overwriting_it(tmp_path, monkeypatch, package):
    add_package(tmp_path, monkeypatch, package, "2.0.0b2")
    with pytest.raises(ConfigError, match="separate virtual environment") as refusal:
        require_supported_dbt({"no_such_module": ("cli",)})
    assert "pip install" not in str(refusal.value)
