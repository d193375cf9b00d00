"""The samples behind a student, and which of them a later job lacks."""

import pytest

from fedkd.students.parent.experience import Experience

PARENT = Experience.of({"a": 400, "b": 100}, noise=0, clients={"north": 400, "south": 100})


@pytest.mark.parametrize(
    ("counts", "clients", "gone"),
    [
        ({"a": 400, "b": 100}, ["north", "south"], [0, 0]),
        ({"a": 390, "b": 900}, ["north", "south", "west"], [0, 0]),
        ({"a": 100, "c": 500}, ["north", "south"], [290 / 400, 1]),
        ({"a": 400, "b": 100}, ["north", "west"], [0.2, 0.2]),
    ],
    ids=["same", "grown", "shrunk", "site left"],
)
def test_only_rows_that_must_be_gone_count_as_gone(counts, clients, gone):
    job = Experience.of(counts, noise=0, clients=dict.fromkeys(clients, 1))
    assert PARENT.fraction_gone(job) == pytest.approx(gone, abs=1e-4)


def test_second_release_of_the_same_rows_adds_precision_but_no_samples():
    job = Experience.of({"a": 100}, noise=2.0)  # as precise as 100² / (100 + 400) = 20 samples
    assert job.followed_by(job) == Experience({"a": 100}, {"a": 40})
    exact = Experience.of({"a": 100}, noise=0)
    assert exact.followed_by(exact) == exact
