"""Tests how `comity export` parses paths and URLs, and that credentials stay out of what it shows."""

import sys
import traceback

import fsspec.config
import pytest

from comity.protocol.errors import ConfigError
from comity.steps.export.file_urls import FileUrl
from comity.steps.storage.interfaces import FileError, FileMissingError
from export_destinations import isolate_credentials, set_variables

SECRET = "hunter2"


@pytest.fixture(autouse=True)
def _isolated(monkeypatch, tmp_path):
    isolate_credentials(monkeypatch, tmp_path / "home")
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("text", "display"),
    [
        ("S3A://outbound/Daily Files/vendor.csv", "s3://outbound/Daily Files/vendor.csv"),
        (f"ssh://ann:{SECRET}@Vendor.Example:22/in/a.csv", "sftp://ann@vendor.example/in/a.csv"),
        (f"sftp://ann:x@{SECRET}@vendor.example/a.csv", "sftp://ann@vendor.example/a.csv"),
        ("sftp://ann@clinic@[::1]:2222/~/a.parquet", "sftp://ann%40clinic@[::1]:2222/~/a.parquet"),
    ],
)
def test_url_is_normalized_without_its_password(text, display):
    url = FileUrl.parse(text)

    assert url.display == display
    assert FileUrl.parse(display) == url
    assert url.local_path is None
    assert SECRET not in repr(url)


@pytest.mark.parametrize(
    "text",
    [
        f"s3://key:{SECRET}@outbound/a.csv",
        f"s3://{SECRET}@outbound/a.csv",
        f"s3://outbound/a.csv?token={SECRET}",
        f"s3://outbound/a.csv#{SECRET}.csv",
        f"sftp://ann:{SECRET}/x@vendor.example/a.csv",
        f"sftp://ann:123/{SECRET}@vendor.example/a.csv",
        f"sftp://ann:x@y/{SECRET}@vendor.example/a.csv",
        f"sftp://ann:{SECRET}@vendor.example/in/",
        f"sftp:/ann:{SECRET}@vendor.example/a.csv",
        f"ann:{SECRET}@vendor.example/a.csv",
        f"simplecache::sftp://ann:{SECRET}@vendor.example/a.csv",
        f"ftp://ann:{SECRET}@vendor.example/a.csv",
        "ann@vendor.example:a.csv",
        "memory://outbound/a.csv",
        "s3://outbound/*.csv",
        "s3://a.csv",
        "part-*.csv",
        "s3://outbound/folder/",
        "a.csv/",
        "a\n.csv",
        "",
    ],
)
def test_invalid_location_is_refused_without_showing_its_secret(text):
    with pytest.raises(ConfigError) as raised:
        FileUrl.parse(text)

    assert SECRET not in "".join(traceback.format_exception(raised.value))


def test_settings_that_select_another_destination_change_the_display(monkeypatch, tmp_path):
    displays = [FileUrl.parse("s3://outbound/a.csv").display, FileUrl.parse("sftp://host/a.csv").display]
    (tmp_path / "config").write_text("[default]\nendpoint_url = http://127.0.0.1:1\n")
    for name, value, text in [
        ("AWS_CONFIG_FILE", str(tmp_path / "config"), "s3://outbound/a.csv"),
        ("AWS_ENDPOINT_URL_S3", f"http://ann:{SECRET}@127.0.0.1:2/?{SECRET}", "s3://outbound/a.csv"),
        ("FSSPEC_S3_ENDPOINT_URL", "http://127.0.0.1:3", "s3://outbound/a.csv"),
        ("FSSPEC_SFTP_USERNAME", "ann", "sftp://host/a.csv"),
        ("FSSPEC_SFTP_PORT", "2222", "sftp://host/a.csv"),
    ]:
        set_variables(monkeypatch, {name: value})
        displays.append(FileUrl.parse(text).display)

    assert len(set(displays)) == len(displays)
    assert SECRET not in str(displays)


def test_local_path_needs_no_driver_and_a_url_gets_the_install_command(monkeypatch, tmp_path):
    for module in ("fsspec", "fsspec.config", "paramiko"):
        monkeypatch.setitem(sys.modules, module, None)
    (tmp_path / "report[1].CSV.gz").write_bytes(b"data")

    url = FileUrl.parse("home/../report[1].CSV.gz")

    assert url.local_path == tmp_path / "report[1].CSV.gz"
    assert (url.file_format, url.is_gzipped) == ("csv", True)
    with url.open_for_reading() as file:
        assert file.read() == b"data"
    with pytest.raises(FileMissingError), url.with_suffix_added(".comity").open_for_reading():
        pass
    with pytest.raises(ConfigError) as raised:
        FileUrl.parse("sftp://host/a.csv")
    assert raised.value.command.endswith(" paramiko")


def test_sidecar_of_a_link_is_next_to_its_target(tmp_path):
    (tmp_path / "link.csv").symlink_to("home/real.csv")

    assert (
        FileUrl.parse("link.csv").with_suffix_added(".comity").local_path == tmp_path / "home/real.csv.comity"
    )


@pytest.mark.parametrize(
    ("variables", "text", "message"),
    [
        ({}, f"sftp://ann:{SECRET}@host/a.csv", SECRET),
        ({"FSSPEC_SFTP_PASSPHRASE": SECRET}, "sftp://host/a.csv", SECRET),
        ({"AWS_SESSION_TOKEN": SECRET}, "s3://outbound/a.csv", SECRET),
        (
            {"FSSPEC_S3": f'{{"client_kwargs": {{"aws_secret_access_key": "{SECRET}"}}}}'},
            "s3://b/a.csv",
            SECRET,
        ),
        ({}, "s3://outbound/a.csv", f"http://ann:{SECRET}@proxy/a?signature={SECRET}"),
    ],
)
def test_secret_in_a_driver_error_is_redacted(monkeypatch, variables, text, message):
    set_variables(monkeypatch, variables)

    with pytest.raises(FileError) as raised, FileUrl.parse(text).translate_errors("read"):
        raise ValueError(message)

    assert SECRET not in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize(
    ("settings", "account"),
    [
        ({"account_name": "One"}, "one"),
        ({"account_name": "one", "connection_string": "AccountName=two;AccountKey=a2V5"}, "two"),
        (
            {"connection_string": "AccountName=one;BlobEndpoint=https://two.blob.core.windows.net/?sig=x"},
            "two",
        ),
        ({"connection_string": "AccountName=one;BlobEndpoint=http://127.0.0.1:10000/two"}, "two"),
        ({"account_name": "one", "account_host": "blobs.example"}, "blobs.example"),
    ],
)
def test_azure_destination_has_the_account_that_the_driver_would_use(monkeypatch, settings, account):
    monkeypatch.setitem(sys.modules, "adlfs", sys)
    monkeypatch.setitem(fsspec.config.conf, "abfs", settings)

    assert FileUrl.parse("az://inbound/a.csv").display == f"az://inbound@{account}/a.csv"


@pytest.mark.parametrize("character", "[#?*")
def test_refused_key_is_reported_with_its_character(character):
    with pytest.raises(ConfigError) as raised:
        FileUrl.parse(f"s3://outbound/report{character}1.csv")

    assert f"`{character}`" in str(raised.value)
