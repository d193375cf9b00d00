"""A new privacy budget leaves out known people, however the next export spells their IDs."""

import pytest

from fedkd._utils.files import write_text
from fedkd.federation.privacy.budget import open_budget, start_new_budget
from fedkd.federation.privacy.cohorts import HASH_DIR, compare_cohort, hash_people, keyed_hashes
from fedkd.federation.privacy.keystream import load_noise_secret


@pytest.mark.parametrize(
    ("before", "after", "is_known"),
    [
        ("0017", "17", True),
        ("17", "0017", True),
        ("P017", "p17", True),
        ("000", "0", True),
        ("107", "17", False),
        ("170", "17", False),
    ],
)
def test_case_and_leading_zeros_do_not_make_a_new_person(tmp_path, before, after, is_known):
    write_text(tmp_path / HASH_DIR / "0-data.txt", hash_people(tmp_path, [before])[0])
    assert bool(compare_cohort(tmp_path, ["a new visit"], [after]).known) == is_known


def test_ids_that_were_hashed_as_written_stay_known(tmp_path):
    start_new_budget(tmp_path, "a", "", ["first visit"])
    (stored,) = keyed_hashes(load_noise_secret(tmp_path), "person", ["P017"])
    write_text(tmp_path / HASH_DIR / "0-data.txt", stored)
    people = ["P017", "P018"]
    assert start_new_budget(tmp_path, "a", "", ["second visit", "another visit"], people)
    assert open_budget(tmp_path, "").cohort_rows(people) == [1]
