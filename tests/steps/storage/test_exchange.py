"""Tests exchanges of copies for partners, where an interrupted write must leave the old or the new version."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import itertools
import os
import socket
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dagster as dg
import pytest
import s3fs
from botocore import exceptions as boto
from fsspec.asyn import sync_wrapper
from fsspec.implementations.local import LocalFileSystem

from comity.dagster_bridge import GovernedFilesIOManager
from comity.protocol.errors import ConfigError
from comity.steps.storage.disk.asset_folder import AssetFolder
from comity.steps.storage.exchange import bucket as buckets
from comity.steps.storage.exchange.bucket import BucketExchange
from comity.steps.storage.exchange.location import Exchange, FolderExchange
from comity.steps.storage.exchange.settings import parse_shared_locations
from comity.steps.storage.interfaces import FileError
from s3_server import (
    SECRET,
    create_bucket,
    create_s3_client,
    read_all_object_versions,
    run_s3_server,
    set_versioning,
)
from sidecars import build_sidecar

NAME = "clinic-north.example/released.parquet"
LARGE = 1_000_000_000
VERSIONS = [b"", *(bytes([number]) * 40 for number in range(1, 9))]


class KilledError(Exception):
    """The process ends here: no further call is made."""


@pytest.fixture(scope="module")
def server() -> Iterator[dict[str, Any]]:
    with run_s3_server() as options:
        yield options


@pytest.fixture
def store(server: dict[str, Any], request: pytest.FixtureRequest) -> BucketExchange:
    found = create_bucket(server, f"bucket-{abs(hash(request.node.name))}")
    return BucketExchange(found.address, found.options)


def write(exchange: Exchange, number: int) -> None:
    exchange.write(NAME, VERSIONS[number], build_sidecar(number, VERSIONS[number]))


def there(exchange: Exchange) -> int:
    """The number of the version that a reader gets. Its sidecar vouches for it."""
    found = exchange.read(NAME, LARGE)
    assert found is not None
    number = VERSIONS.index(found[0].data)
    assert found[1] == build_sidecar(number, VERSIONS[number])
    return number


class Line:
    """The line to the server, which is cut at one call: the call is lost, or only its answer."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        whole = s3fs.S3FileSystem._call_s3
        self.left = -1
        self.is_heard = False
        self.methods = list[str]()

        async def call(files: Any, method: str, *given: Any, **named: Any) -> Any:
            self.left -= 1
            if self.left == -1:
                self.methods.append(method)
            if self.left >= 0 or self.left < -LARGE or (self.left == -1 and self.is_heard):
                answer = await whole(files, method, *given, **named)
                if self.left != -1:
                    return answer
            raise KilledError

        monkeypatch.setattr(s3fs.S3FileSystem, "_call_s3", call)
        # Uploads in pieces call this one.
        monkeypatch.setattr(s3fs.S3FileSystem, "call_s3", sync_wrapper(call))
        self.mend()

    def mend(self) -> None:
        self.left = -2 * LARGE

    def cut(self, after: int, *, is_heard: bool) -> None:
        self.left = after
        self.is_heard = is_heard


def cut_at_each_call(store: BucketExchange, line: Line, versions: list[bytes], ways: int) -> None:
    """Write versions in turn, until one is written whole.

    Args:
        ways: 2 if each call is lost once, and once only its answer. 1 without the latter.
    """
    ended = False
    turn = 0
    store.write(NAME, versions[0], build_sidecar(1, versions[0]))
    while not ended:
        after, is_heard = divmod(turn, ways)
        turn += 1
        new = versions[turn % len(versions)]
        before = store.read(NAME, LARGE)
        line.cut(after, is_heard=bool(is_heard))
        try:
            store.write(NAME, new, build_sidecar(1 + turn, new))
            ended = True
        except FileError:
            pass
        line.mend()
        found = store.read(NAME, LARGE)
        assert found is not None
        assert before is not None
        assert (found[0].data, found[1]) in ((new, build_sidecar(1 + turn, new)), (before[0].data, before[1]))


@pytest.mark.slow
def test_interrupted_upload_leaves_old_or_new_version(
    store: BucketExchange, monkeypatch: pytest.MonkeyPatch
) -> None:
    line = Line(monkeypatch)
    cut_at_each_call(store, line, VERSIONS[1:], 2)
    assert {"get_object", "put_object"} <= set(line.methods)
    # A repeated upload finishes it.
    write(store, 1)
    assert there(store) == 1


@pytest.mark.slow
def test_multipart_upload_is_atomic(store: BucketExchange, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(buckets, "CHUNK_BYTES", 5 * 1_048_576)
    line = Line(monkeypatch)
    cut_at_each_call(store, line, [bytes([number]) * 6_000_000 for number in (1, 2, 3)], 1)
    assert {"create_multipart_upload", "upload_part", "complete_multipart_upload"} <= set(line.methods)


def test_interrupted_directory_write_leaves_matching_sidecar(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared = FolderExchange(tmp_path)
    whole = AssetFolder.write
    write(shared, 1)
    for last in range(4):
        calls = itertools.count()

        def some(self: AssetFolder, path: Path, data: bytes) -> None:
            if next(calls) == last:  # noqa: B023  # it is called within this turn
                raise KilledError
            whole(self, path, data)

        before = there(shared)
        with monkeypatch.context() as patched:
            patched.setattr(AssetFolder, "write", some)
            try:
                write(shared, 2 + last)
            except KilledError:
                assert last < 3
        assert there(shared) in (before, 2 + last)
    assert there(shared) == 5
    # A reader of an earlier release finds the pair where it always was, and nothing is left over.
    assert (tmp_path / NAME).read_bytes() == VERSIONS[5]
    assert (tmp_path / f"{NAME}.comity").read_bytes() == build_sidecar(5, VERSIONS[5])


@pytest.mark.slow
def test_reader_gets_new_version_if_old_one_is_deleted_mid_read(
    store: BucketExchange, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(store, 1)
    received = buckets._download
    later = iter((2, 3, 4))

    def slow(*given: Any) -> bytes:
        for number in later:
            write(store, number)
        return received(*given)

    monkeypatch.setattr(buckets, "_download", slow)
    assert there(store) == 4
    assert list(store.iter_copy_names()) == [NAME]
    files: Any = s3fs.S3FileSystem(use_listings_cache=False, **store.options)
    # The bytes of the version before stay, and no others.
    assert len(files.ls(f"{store.address}/{NAME}.versions")) == 2


@pytest.mark.slow
def test_listing_ignores_odd_keys_and_duplicate_directories(
    store: BucketExchange, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = [
        f"clinic-north.example/{each}.parquet" for each in ("a b", "a%20b", "a+b", "данные/partition=%D0%B9")
    ]
    for name in names:
        store.write(name, VERSIONS[1], build_sidecar(1, VERSIONS[1]))
    files: Any = s3fs.S3FileSystem(use_listings_cache=False, **store.options)
    root = store.address.removeprefix("s3://")
    for key in ("/", "//x", "/clinic-north.example/", "/clinic-north.example//y.parquet.comity", "/empty/"):
        files.call_s3("put_object", Bucket=root.partition("/")[0], Key=f"study{key}", Body=b"")
    assert sorted(store.iter_copy_names()) == names
    whole = s3fs.S3FileSystem.ls

    def twice(self: Any, path: str, **options: Any) -> Any:
        """As other stores do it: the folder itself is listed, and each folder in it twice."""
        return [{"name": path, "type": "directory"}, *2 * whole(self, path, **options)]

    monkeypatch.setattr(s3fs.S3FileSystem, "ls", twice)
    assert sorted(store.iter_copy_names()) == names


def test_access_denied_is_not_treated_as_missing_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the right to list, a store refuses to say that an object does not exist. Azure's error is no OSError."""

    def refuses(*_: Any, **__: Any) -> Any:
        raise refusal("Access Denied")

    refusal: type[Exception] = RuntimeError
    store = BucketExchange(f"file://{tmp_path}", {"auto_mkdir": True})
    monkeypatch.setattr(LocalFileSystem, "rm_file", refuses)
    for number in (1, 2, 3):
        write(store, number)
    assert there(store) == 3
    refusal = PermissionError
    monkeypatch.setattr(LocalFileSystem, "cat_file", refuses)
    write(store, 4)
    with pytest.raises(FileError, match=r"Cannot read .*: PermissionError: Access Denied"):
        store.read(NAME, LARGE)
    monkeypatch.setattr(LocalFileSystem, "ls", refuses)
    with pytest.raises(FileError, match=r"Cannot list .*: PermissionError: Access Denied"):
        list(store.iter_copy_names())


def test_unlistable_directory_is_not_treated_as_empty(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    shared = FolderExchange(tmp_path / "shared")
    assert list(shared.iter_copy_names()) == []
    write(shared, 1)
    whole = os.scandir
    errors = dict[Path, OSError]()

    def some(path: Path) -> Any:
        for folder, error in errors.items():
            if Path(path) == folder:
                raise type(error)(*error.args, str(path))
        return whole(path)

    monkeypatch.setattr(os, "scandir", some)
    closed = shared.root / "clinic-south.example"
    closed.mkdir()
    errors[closed] = PermissionError(errno.EACCES, "Permission denied")
    assert list(shared.iter_copy_names()) == [NAME]
    assert f"Skipping {closed}, which cannot be listed" in caplog.text
    for folder, error in ((closed, OSError(errno.EIO, "I/O error")), (shared.root, errors[closed])):
        errors[folder] = error
        with pytest.raises(FileError, match=f"^Cannot list {folder}: {error.strerror}"):
            list(shared.iter_copy_names())


@pytest.mark.slow
def test_large_table_is_transferred_in_parts_within_size_limit(
    store: BucketExchange, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(buckets, "CHUNK_BYTES", 5 * 1_048_576)
    data = bytes(range(256)) * 65_536
    store.write(NAME, data, build_sidecar(1, data))
    found = store.read(NAME, len(data))
    assert found is not None
    assert found[0].data == data
    # Without this module, nothing could be downloaded.
    monkeypatch.setattr(buckets, "io", None)
    with pytest.raises(FileError, match=rf"is {len(data)} bytes, which exceeds `partner_bytes_max` \(1000\)"):
        store.read(NAME, 1_000)


@pytest.mark.slow
def test_transfer_keeps_only_one_copy_in_memory(tmp_path: Path) -> None:
    """The file system of this machine keeps nothing in this process, as a server in it would."""
    store = BucketExchange(f"file://{tmp_path}", {"auto_mkdir": True})
    data = bytes(64 * 1_048_576)
    vouched = build_sidecar(1, data)
    tracemalloc.start()
    try:
        store.write(NAME, data, vouched)
        assert tracemalloc.get_traced_memory()[1] < len(data) / 2
        found = store.read(NAME, len(data))
        assert tracemalloc.get_traced_memory()[1] < len(data) * 1.6
    finally:
        tracemalloc.stop()
    assert found is not None
    assert found[0].data == data


@pytest.mark.slow
def test_error_messages_do_not_contain_secret_key(server: dict[str, Any]) -> None:
    missing = BucketExchange("s3://there-is-none/study", server)
    with pytest.raises(FileError, match="there-is-none/study, because the bucket does not exist"):
        list(missing.iter_copy_names())
    with pytest.raises(FileError, match=r"Cannot write .*: ") as raised:
        write(missing, 1)
    assert (SECRET in repr(missing), raised.value.__cause__) == (False, None)
    wrong = BucketExchange("s3://b/c", {**server, "endpoint_url": f"no address: {SECRET}"})
    with pytest.raises(FileError) as raised:
        write(wrong, 1)
    assert SECRET not in str(raised.value)
    # The address of a store that is down is no secret, and it may be the mistake.
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        address = f"http://127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(FileError, match=f'Could not connect to the endpoint URL: "{address}/'):
            write(BucketExchange("s3://b/c", {**server, "endpoint_url": address}), 1)


def test_exchange_locations_and_options_are_resolved_and_validated(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("PASSWORD_OF_SOUTH", SECRET)
    south = "s3://for-south/study"
    board = "board.example"
    options = {"anon": False, f"{south}/": {"secret": {"env": "PASSWORD_OF_SOUTH"}}}
    shared = parse_shared_locations({"clinic-south.example": south, board: str(tmp_path)}, options)
    assert shared.get_for_member("clinic-south.example") == BucketExchange(
        south, {"anon": False, "secret": SECRET}
    )
    assert shared.get_for_member(board) == FolderExchange(tmp_path)
    monkeypatch.delenv("PASSWORD_OF_SOUTH")
    GovernedFilesIOManager(base="own", exchange=dg.EnvVar("PASSWORD_OF_SOUTH"))
    with pytest.raises(ConfigError, match=r"variable PASSWORD_OF_SOUTH is required .* not set"):
        parse_shared_locations(south, options)
    with pytest.raises(ConfigError, match=r"shared location for institute\.example\. Add one to `exchange`"):
        shared.get_for_member("institute.example")
    for wrong in (
        {"south": south},
        f"s3://key:{SECRET}@bucket",
        f"s3://bucket/a?key={SECRET}",
        "s3://",
        "s4://a",
    ):
        with pytest.raises(ConfigError, match=r"^exchange") as raised:
            parse_shared_locations(wrong)
        assert SECRET not in str(raised.value)


FIRST = hashlib.sha256(VERSIONS[1]).hexdigest()


def answering(monkeypatch: pytest.MonkeyPatch, **answers: Any) -> None:
    """Let some calls of S3 return or raise something else. Listings of versions have one entry on each page."""
    whole = s3fs.S3FileSystem.call_s3

    def call(files: Any, method: str, *given: Any, **named: Any) -> Any:
        if isinstance(answers.get(method), Exception):
            raise answers[method]
        named |= {"MaxKeys": 1} if "Prefix" in named and method == "list_object_versions" else {}
        return answers[method] if method in answers else whole(files, method, *given, **named)

    monkeypatch.setattr(s3fs.S3FileSystem, "call_s3", call)


@pytest.mark.slow
def test_delete_removes_object_versions_and_unfinished_uploads(store, server, monkeypatch):
    name = store.address.split("/")[2]
    set_versioning(server, name)
    for number in (1, 1, 2, 3):
        write(store, number)
    create_s3_client(server).pipe_file(f"{store.address}/{NAME}.comity.notes", b"earlier")
    create_s3_client(server).pipe_file(f"{store.address}/{NAME}.comity.notes", b"later")
    for ending in ("", ".notes"):
        create_s3_client(server).call_s3(
            "create_multipart_upload", Bucket=name, Key=f"study/{NAME}.versions/{FIRST}{ending}"
        )
    answering(monkeypatch)
    assert store.delete(NAME, [FIRST], with_sidecar=False) == [FIRST]
    assert set(read_all_object_versions(server, name)) == {
        *VERSIONS[2:4],
        build_sidecar(3, VERSIONS[3]),
        b"earlier",
        b"later",
    }
    assert [upload["Key"][-6:] for upload in create_s3_client(server).list_multipart_uploads(name)] == [
        ".notes"
    ]


def test_delete_fails_if_object_versions_may_remain(store, server, monkeypatch):
    denied = PermissionError("Access Denied")
    write(store, 1)
    with monkeypatch.context() as patched:
        answering(patched, list_object_versions=denied)
        assert store.delete(NAME, [FIRST], with_sidecar=True) == [FIRST]
    set_versioning(server, store.address.split("/")[2])
    write(store, 1)
    for answers in (
        {"list_object_versions": denied},
        {"list_object_versions": denied, "get_bucket_versioning": denied},
        {"list_object_versions": {"IsTruncated": True}},
        {"delete_object": denied},
        {"delete_object": {}},
        {"list_multipart_uploads": denied},
    ):
        with monkeypatch.context() as patched:
            answering(patched, **answers)
            with pytest.raises(FileError, match=r"deletion was not recorded.*s3:DeleteObjectVersion"):
                store.delete(NAME, [FIRST], with_sidecar=True)
    assert store.read_sidecar(NAME)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "status", "is_signed"),
    [("plain", 501, True), ("plain", 405, True), ("plain", 403, False), ("fast--euw1-az1--x-s3", 400, True)],
)
def test_delete_succeeds_if_store_does_not_support_versioning(name, status, is_signed):
    def refusal(query):
        if query.keys() & {"versions", "versioning"}:
            return status
        # A directory bucket lists only whole folders.
        return 400 if "uploads" in query and name != "plain" and not query["prefix"].endswith("/") else None

    with run_s3_server(refusal) as options:
        options["config_kwargs"]["s3"] = {"disable_s3_express_session_auth": True, "addressing_style": "path"}
        made = create_bucket(options, name)
        store = BucketExchange(made.address, made.options)
        write(store, 1)
        with (
            contextlib.nullcontext()
            if is_signed
            else pytest.raises(FileError, match="deletion was not recorded")
        ):
            assert store.delete(NAME, [FIRST], with_sidecar=True) == [FIRST]


def refused_with(status: int, code: str) -> Exception:
    answer = {"Error": {"Code": code}, "ResponseMetadata": {"HTTPStatusCode": status}}
    return s3fs.errors.translate_boto_error(boto.ClientError(answer, "GetObject"))


@pytest.mark.mostly_slow(9)
@pytest.mark.parametrize(
    ("error", "retryable"),
    [
        (boto.EndpointConnectionError(endpoint_url=""), True),
        (boto.ConnectionClosedError(endpoint_url=""), True),
        (TimeoutError(), True),
        (refused_with(503, "SlowDown"), True),
        (refused_with(502, "502"), True),
        (refused_with(403, "InvalidAccessKeyId"), False),
        (refused_with(404, "NoSuchBucket"), False),
        (boto.NoCredentialsError(), False),
        (boto.SSLError(endpoint_url="", error="[SSL: CERTIFICATE_VERIFY_FAILED]"), False),
    ],
)
def test_only_outages_are_retryable(error, retryable, tmp_path, monkeypatch):
    def fails(*_: Any) -> None:
        raise error

    monkeypatch.setattr(LocalFileSystem, "pipe_file", fails)
    with pytest.raises(FileError) as raised:
        write(BucketExchange(f"file://{tmp_path}", {"auto_mkdir": True}), 1)
    assert getattr(raised.value, "retryable", False) == retryable
