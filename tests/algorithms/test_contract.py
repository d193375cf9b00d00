"""Correct algorithms pass ``check_algorithm``, and each of its checks can fail."""

from functools import partial
from itertools import count

import numpy as np
import pytest

from fedkd.algorithms import ALGORITHMS, ClippedSums
from fedkd.app.engines import ray_cluster
from fedkd.app.scenario.load import parse_scenario
from fedkd.errors import ArgumentError
from fedkd.federation.schedule import Schedule
from fedkd.testing import check_algorithm
from server.classifier_server import ClassificationServer
from tests.end_to_end.small import brief, small
from tests.errors import raises
from tests.federation.toy import toy, with_student
from tests.topics.small_run import clustered_topics, small_topics

pytestmark = pytest.mark.usefixtures("small_clusters")

WITHOUT_RAY = ["ledger", "masked", "resumed", "bound"]
ONE_METHOD = {"method": [{"name": "cross-entropy"}]}
TWO_ROUNDS = {"algorithm": {"rounds": 2}}
PLAIN_MEAN = ONE_METHOD | {"aggregation": {"prior_correction": "none", "instance_weights": "none"}}
HIDDEN = {"model": "bow", "hidden_size": 16, "epochs": 2}
LELP = {"name": "lelp", "splitter": "pca", "num_subclasses": 2}


def without_student(name, out):
    return parse_scenario({"name": name} | toy(out, name, rounds=2, epochs=1))


def published(name, out):
    algorithm = {"name": name, "rounds": 2, "digest_epochs": 1, "revisit_epochs": 1}
    # Calibration weights the teachers by size, which an unweighted masked sum only can if all are
    # equally large.
    return small(out, public=True, method=[], algorithm=algorithm, clients={"count": 4})


# Each scenario, and the checks that apply to it besides "ledger" and "resumed"
BUILT_IN = [
    (partial(small, public=True, **PLAIN_MEAN), {"masked"}),
    (partial(small, public=True, method=[LELP], teacher=HIDDEN, student=HIDDEN), set()),
    (partial(small, public=True, **PLAIN_MEAN, **TWO_ROUNDS), {"masked"}),
    (partial(brief, **ONE_METHOD), {"masked"}),
    (partial(small, privacy={"epsilon": 8}, **ONE_METHOD, **TWO_ROUNDS), {"bound"}),
    (small_topics, set()),
    (clustered_topics, {"masked"}),
    (partial(published, "fedmd"), set()),
    (partial(published, "ds-fl"), {"masked"}),
    (partial(without_student, "fd"), {"masked"}),
    (partial(without_student, "fedproto"), {"masked"}),
    (partial(without_student, "no-exchange"), {"masked"}),
]


def passed(outcomes):
    return [name for name, outcome in outcomes.items() if outcome == "passed"]


@pytest.fixture(scope="class")
def shared_ray():
    with ray_cluster.connect("local"):
        yield


@pytest.mark.slow
@pytest.mark.usefixtures("shared_ray")
@pytest.mark.full_clusters
class TestWithRay:
    def test_fd_passes(self, tmp_path):
        outcomes = check_algorithm(toy(tmp_path, "fd", rounds=2))
        assert passed(outcomes) == ["ledger", "masked", "resumed", "ray"]

    def test_algorithm_with_a_student_passes(self, tmp_path):
        outcomes = check_algorithm(with_student(tmp_path))
        assert passed(outcomes) == ["ledger", "masked", "resumed", "ray"]

    @pytest.mark.parametrize("scenario", [clustered_topics, small_topics])
    def test_topic_algorithm_passes(self, tmp_path, scenario):
        assert passed(check_algorithm(scenario(tmp_path), checks=["ray"])) == ["ray"]

    def test_algorithm_that_depends_on_its_process_fails(self, tmp_path):
        with pytest.raises(AssertionError, match=r"^ray:"):
            check_algorithm(toy(tmp_path, mistake="process"), checks=["ray"])


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(("scenario", "checks"), BUILT_IN)
def test_built_in_algorithm_passes(tmp_path, scenario, checks):
    outcomes = check_algorithm(scenario(tmp_path), checks=WITHOUT_RAY)
    assert set(passed(outcomes)) == {"ledger", "resumed", *checks}


def test_every_built_in_algorithm_is_checked(tmp_path):
    names = {scenario(tmp_path).plan.algorithm.name for scenario, _ in BUILT_IN}
    assert names == set(ALGORITHMS.builtin_paths)


@pytest.mark.slow
@pytest.mark.parametrize(("check", "part"), [("resumed", "the student"), ("masked", "soft labels")])
def test_student_that_differs_between_runs_fails(tmp_path, monkeypatch, check, part):
    powers = count()
    distill = ClassificationServer.distill
    monkeypatch.setattr(
        ClassificationServer, "distill", lambda s, ones: distill(s, ones.cumsum(1) ** next(powers))
    )
    with pytest.raises(AssertionError, match=f"(?s)^{check}:.*{part}"):
        check_algorithm(with_student(tmp_path, "teach"), {"clients.count": 3}, checks=[check])


@pytest.mark.slow
@pytest.mark.parametrize("unit", ["record", "person", "client"])
def test_clipped_sums_pass_under_dp(tmp_path, unit):
    file = tmp_path / "visits.csv"
    rows = (f"visit {index},{'ab'[index % 2]},{index // 5}" for index in range(100))
    file.write_text("\n".join(["text,label,person", *rows]))
    privacy = {"epsilon": 2, "unit": unit, "secure_aggregation": unit == "person"}
    changes = {"data": {"source": file, "group_column": "person"}, "privacy": privacy}
    outcomes = check_algorithm(toy(tmp_path, "class-shares"), changes, checks=WITHOUT_RAY)
    assert passed(outcomes) == WITHOUT_RAY


@pytest.mark.slow
@pytest.mark.parametrize(
    ("check", "settings"),
    [
        ("masked", {"mistake": "parts"}),
        ("resumed", {"mistake": "unseeded"}),
        ("bound", {"name": "count", "remembers": True}),
    ],
)
def test_faulty_algorithm_fails(tmp_path, check, settings):
    with pytest.raises(AssertionError, match=f"^{check}:"):
        check_algorithm(toy(tmp_path, **settings), checks=[check])


@pytest.mark.slow
@pytest.mark.whole_run
def test_runtime_that_trusts_the_bound_fails(tmp_path, monkeypatch):
    monkeypatch.setattr(ClippedSums, "clip", lambda self, x: (self.scale * x).astype(np.int64))
    with pytest.raises(AssertionError, match=r"^bound:"):
        check_algorithm(toy(tmp_path, "class-shares"), checks=["bound"])


@pytest.mark.slow
def test_ledger_with_more_than_the_schedule_fails(tmp_path, monkeypatch):
    monkeypatch.setattr("fedkd.testing.Usage._asked", lambda _, s, name: Schedule(s.steps[:1]))
    with pytest.raises(AssertionError, match=r"^ledger:"):
        check_algorithm(toy(tmp_path), checks=["ledger"])


@pytest.mark.slow
def test_individual_steps_are_not_masked(tmp_path):
    assert not passed(check_algorithm(toy(tmp_path, individual=True), checks=["masked"]))


def test_unknown_check_is_refused(tmp_path):
    with raises(ArgumentError, key="checks"):
        check_algorithm(toy(tmp_path), checks=["typo"])
