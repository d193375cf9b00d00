"""What an earlier release stored can be the parent of a run."""

import pandas as pd
import pytest

import fedkd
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
