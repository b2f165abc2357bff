"""Tests the person index's storage, lookups, and expiry against plain sets."""

import random
from array import array

import pytest

from comity.libraries.data_subjects.person_hashes import compute_difference, hash_person
from comity.libraries.data_subjects.subject_index import SubjectSet, build_subject_index, hash_subject
from comity.node.node_dir.data_keys import derive_data_key, ensure_data_secret
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.person_index import IndexedColumn, VersionToIndex, expire_people, save_version
from comity.node.node_dir.person_search import PersonFinding, compare_with_list, search_person
from comity.protocol.serialization.identifiers import sha256

pytestmark = pytest.mark.slow

KIND = "north/opt_outs"
FOUND = PersonFinding(("id",))


@pytest.fixture
def home(tmp_path):
    directory = NodeDirectory(tmp_path)
    directory.create()
    ensure_data_secret(directory)
    return directory


def save(home, day, people, partition="", salt="salt"):
    key = derive_data_key(home, salt)
    hashes = array("Q", sorted(hash_person(key, str(person)) for person in people))
    record = f"{day} {partition}".encode()
    column = IndexedColumn("id", KIND, salt, hash_subject(key, "").hex())
    save_version(home, VersionToIndex([record], "north/feed", partition, day), [(column, hashes)])
    return record


def test_difference_equals_that_of_sets():
    generator = random.Random(1)
    for size in (0, 1, 65, 1_000):
        first = set(generator.sample(range(2_000), size))
        for second in (first, set(), first ^ {0, 700, 5_000}, set(generator.sample(range(2_000), 300))):
            difference = compute_difference(array("Q", sorted(first)), array("Q", sorted(second)))
            assert list(difference) == sorted(first ^ second)


def test_lookups_and_expiry_match_the_saved_sets(home):
    generator = random.Random(2)
    members = {"east": set(range(30)), "west": set(range(25, 60))}
    versions = {}
    for day in range(24):
        for partition, people in members.items():
            people.symmetric_difference_update(generator.sample(range(60), 40 if day == 9 else 2))
            sent = () if day == 5 else people - set(range(day // 2))
            versions[save(home, day, sent, partition)] = (day, set(sent))
        expire_people(home, day, 10)
        retained = set().union(*(people for at, people in versions.values() if at >= day - 10))
        for _, people in versions.values():
            people.intersection_update(retained)

    assert 0 not in retained
    assert versions[b"0 east"][1]
    for person in range(61):
        expected = {
            record: FOUND if person in people else PersonFinding(problem="expired" if day < 13 else None)
            for record, (day, people) in versions.items()
        }
        assert search_person(home, versions, KIND, str(person)) == expected


def test_similar_versions_are_stored_as_differences(home):
    for day in range(20):
        save(home, day, range(day, day + 5_000))
    assert home.person_index.stat().st_size < 4 * 5_000 * 8


def test_changed_keys_never_show_that_a_person_is_absent(home):
    old = save(home, 1, [1, 2], salt="old")
    new = save(home, 2, [1, 3], salt="new")
    assert search_person(home, [old, new], KIND, "1") == {old: FOUND, new: FOUND}

    index = build_subject_index(SubjectSet("id", {"2"}), "new", derive_data_key(home, "new"))
    path = home.get_subject_index_path(sha256(index))
    assert compare_with_list(home, [new], KIND, sha256(index)) == {new: "unreadable"}
    path.parent.mkdir()
    path.write_bytes(index)
    assert compare_with_list(home, [old, new], KIND, sha256(index)) == {old: "key_changed", new: "clear"}

    home.data_secret.unlink()
    ensure_data_secret(home)
    assert search_person(home, [new], KIND, "1") == {new: PersonFinding(problem="key_missing")}
