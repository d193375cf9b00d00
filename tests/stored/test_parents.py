"""What an earlier release stored can be the parent of a run."""

import shutil

import pandas as pd
import pytest

import fedkd
from fedkd.errors import PolicyError
from fedkd.federation.ancestors import read_ancestors
from fedkd.models.serialization import read_card
from tests.errors import raises
from tests.patients import patients
from tests.stored import archives

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("blank_charts")]


@pytest.mark.parametrize("release", archives.RELEASES)
@pytest.mark.parametrize(
    ("part", "name"), [("runs", "runs/dp"), ("students", "students/forest")], ids=["run", "student"]
)
def test_stored_student_gains_a_class(stored, tmp_path, part, name):
    parent = stored(part) / name
    old = pd.read_csv(stored("runs") / "north.csv")
    new = old.assign(glucose=old.glucose + 200, outcome="diabetic")
    overrides = {
        "data.transfer.max_samples": 400,
        "run.baselines": False,
        "run.output_dir": str(tmp_path),
    }
    rows = pd.concat([old, new])
    child = fedkd.fit([rows[::2], rows[1::2]], "outcome", parent=parent, overrides=overrides)
    assert child.student.classes_.tolist() == ["diabetic", "ill", "well"]
    assert child.student.score(new.drop(columns="outcome"), new.outcome) > 0.9
    scores = child.comparison.loc["all sites", "old"]
    assert scores.child >= scores.parent - 0.1


@pytest.mark.parametrize(("release", "name"), archives.cases("runs", "children"))
def test_stored_child_passes_on_its_classes_samples_and_spending(release, name, stored, tmp_path):
    before = archives.expected(release, "runs")["children"][name]
    overrides = {
        "data.transfer.max_samples": 100,
        "run.baselines": False,
        "run.output_dir": str(tmp_path),
    }
    sites = [patients(100, seed) for seed in (5, 6)]
    options = {"parent": stored("runs") / name, "epsilon": 1, **archives.UPDATE}
    result = fedkd.fit(sites, "outcome", **options, overrides=overrides)
    after = archives.lineage(result.seeds[0])
    assert result.student.classes_.tolist() == ["diabetic", "ill", "well"]
    assert after["ancestor_sizes"][1:] == before["ancestor_sizes"]
    assert before["epsilon"] < after["epsilon"] < before["epsilon"] + 1
    for label, count in before["experience"]["counts"].items():
        assert after["experience"]["counts"][label] >= 0.99 * count


def saved_without_its_run(run, folder):
    (student,) = run.glob("*/0/students/*/")
    return shutil.copytree(student, folder / "saved")


@pytest.mark.parametrize("release", ["0.12.0"])
def test_child_of_a_saved_student_with_seeded_noise_claims_no_guarantee(stored, tmp_path):
    parent = saved_without_its_run(stored("runs") / "runs/dp", tmp_path)
    overrides = {"data.transfer.max_samples": 100, "run.baselines": False}
    overrides["run.output_dir"] = str(tmp_path)
    child = fedkd.fit([patients(100, 5)], parent=parent, overrides=overrides)
    assert fedkd.load_scenario(child.seeds[0].scenario).privacy.epsilon == 3
    assert read_ancestors(child.seeds[0])[0].has_seeded_noise
    card = read_card(child.seeds[0].main_student)[0]
    assert card["seeded_noise"] and "differential_privacy" not in card


@pytest.mark.parametrize("release", ["0.13.0"])
@pytest.mark.parametrize("is_saved", [False, True])
def test_stored_student_of_probabilities_asks_for_no_statistics(stored, tmp_path, is_saved):
    parent = stored("updates") / "runs/probabilities"
    parent = saved_without_its_run(parent, tmp_path) if is_saved else parent
    rows = pd.DataFrame({"review": ["goal team", "ripe plum"] * 9, "label": ["sport", "fruit"] * 9})
    with raises(PolicyError, code="no_statistics"):
        fedkd.fit([rows], parent=parent, overrides={"run.output_dir": str(tmp_path)})
