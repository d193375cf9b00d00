"""A student's privacy statement covers the runs that it descends from."""

import pytest
from dp_accounting import get_epsilon_gaussian, get_sigma_gaussian

from fedkd.app.report.model_cards import describe_saved_ancestor, privacy_metadata
from fedkd.federation.ancestors import (
    Ancestor,
    RunPrivacy,
    epsilon_under_collusion,
    lineage_guarantee,
)
from fedkd.federation.privacy.guarantee import Guarantee

DELTA = 1e-5


def composed(*epsilons):
    precision = sum(get_sigma_gaussian(epsilon, DELTA) ** -2 for epsilon in epsilons)
    return pytest.approx(get_epsilon_gaussian(precision**-0.5, DELTA))


def run(epsilon, *, deployed=False, unit="record", client="a", **values):
    guarantee = Guarantee(unit, DELTA, epsilon) if epsilon else Guarantee()
    values = {"is_gaussian": True} | values
    return RunPrivacy(guarantees={client: guarantee}, has_running_totals=deployed, **values)


@pytest.mark.parametrize(
    ("lineage", "expected"),
    [
        ([run(1.3), run(3)], composed(1.3, 3)),
        ([run(1), run(1, client="renamed"), run(2)], composed(1, 1, 2)),
        ([run(3.4, deployed=True), run(3, deployed=True)], 3.4),
        ([run(1, deployed=True), run(3, deployed=True)], 3),  # a new cohort
        ([run(1), run(3.4, deployed=True), run(3, deployed=True)], composed(1, 3.4)),
        ([run(1, deployed=True), run(3)], composed(1, 3)),
    ],
)
def test_epsilon_composes_unless_it_is_a_running_total(lineage, expected):
    assert lineage_guarantee(lineage) == Guarantee("record", DELTA, expected)


def test_other_noise_adds_up_and_the_weakest_unit_holds():
    lineage = [run(1, unit="person"), run(3, is_gaussian=False)]
    assert lineage_guarantee(lineage) == Guarantee("record", 2 * DELTA, 4)


@pytest.mark.parametrize("parent", [run(None), run(None, deployed=True), run(1, unit="client")])
def test_parent_without_a_comparable_guarantee_voids_the_childs(parent):
    assert lineage_guarantee([run(1), run(1), parent]) == Guarantee()
    assert privacy_metadata([run(1), parent]) == {"unprotected_clients": ["a"]}


def test_worst_case_of_shared_noise_composes_too():
    assert epsilon_under_collusion([run(1), run(3)]) is None
    assert epsilon_under_collusion([run(1), run(3, unmasked_epsilon=6)]) == composed(1, 6)


def test_ancestor_stored_by_0_12_is_a_job_of_the_same_deployment():
    guarantees = {"a": {"unit": "record", "delta": DELTA, "epsilon": 3}}
    stored = {"job": "0" * 16, "num_samples": 9, "released": {"a": "votes"}, "caveats": []}
    lineage = [run(3.4, deployed=True), Ancestor(**stored, guarantees=guarantees)]
    assert lineage_guarantee(lineage).epsilon == 3.4


STATED = "differential_privacy: {unit: record, delta: 1.0e-05, epsilon: 3}"


@pytest.mark.parametrize(
    ("front_matter", "expected"),
    [
        (f"{STATED}\ngaussian_noise: true", composed(1, 3)),
        (STATED, 4),
        ("differential_privacy: {unprotected_clients: [a]}", None),
        (STATED.replace("3", "-3"), None),
        ("seeded_noise: true", None),
        ("license: [", None),
        (None, None),
    ],
)
def test_saved_student_counts_as_its_card_states(front_matter, expected, tmp_path):
    if front_matter:
        (tmp_path / "README.md").write_text(f"---\n{front_matter}\n---\n# Student\n")
    parent = describe_saved_ancestor("student", tmp_path, 100)
    assert lineage_guarantee([run(1), parent]).epsilon == expected
