"""Any algorithm can hand its teachers' outputs to any method."""

import numpy as np
import pytest

import fedkd
from fedkd.algorithms import Algorithm, Input, Predictions, Step, softmax, teacher_steps
from fedkd.algorithms.one_shot import OneShot
from fedkd.errors import FedkdError, ReleaseError, ScenarioError
from fedkd.models.training.trainer import predict_logits
from fedkd.results.seed_result import read_result
from tests.algorithms.copies import PUBLIC, ledger_totals, settings, write_copy
from tests.errors import raises

pytestmark = pytest.mark.usefixtures("small_clusters")

PLAIN = PUBLIC | {"aggregation": {"instance_weights": "none", "prior_correction": "none"}}
OWN_STEPS = PUBLIC | {"teacher.max_steps": None, "aggregation.prior_correction": "none"}


def top_class(teacher):
    probs = teacher.probabilities()
    return {"probs": np.eye(probs.shape[1])[probs.argmax(axis=1)]}


class Observed(OneShot):
    depends_on_method = True
    votes: bool = False

    def schedule(self, facts):
        return teacher_steps(facts, predict=top_class) if self.votes else teacher_steps(facts)

    def run(self, federation):
        probabilities = federation.teachers.predict()
        teachers = federation.students.aggregate(probabilities)
        federation.students.distill(teachers)
        each = np.stack([arrays["probs"] for arrays in probabilities.values()])
        return {"each": each, "mean": teachers.soft_labels()}


def own_class(site, own):
    return {"probs": np.tile(own["probs"], (len(site.queries), 1))}


class Gathered(Algorithm):
    student_source = "predictions"

    def schedule(self, facts):
        rows = Predictions(range(facts.num_queries))
        inputs = {"own": Input("own", 1, {"probs": (2,)}, per_client=True)}
        yield Step("label", 1, own_class, rows, reveals="nothing", inputs=inputs, individual=True)

    def run(self, federation):
        for index, client in enumerate(federation.clients):
            federation.send("own", 1, {"probs": [index == 0, index > 0]}, to=client)
        teachers = federation.students.aggregate(federation.gather("label", 1))
        federation.students.distill(teachers)
        sizes = [member.num_samples for member in federation.members.values()]
        return {"mean": teachers.soft_labels(), "sizes": np.array(sizes)}


class Constant(OneShot):
    def run(self, federation):
        federation.students.aggregate(federation.teachers.predict())
        labels = np.zeros((federation.facts.num_queries, federation.facts.num_classes))
        labels[:, 1] = 7
        federation.students.distill(labels)


def run(folder, algorithm, changes):
    return fedkd.run(settings(folder), changes | {"algorithm": algorithm})


@pytest.mark.slow
def test_own_function_decides_what_leaves_a_client_with_and_without_masks(tmp_path):
    uniform = PLAIN | {"method": {"name": "cross-entropy", "weights": "uniform"}}
    soft = run(tmp_path, Observed(), uniform).arrays
    expected = np.eye(soft["each"].shape[2])[soft["each"].argmax(axis=2)].mean(axis=0)
    assert np.abs(soft["mean"] - expected).max() > 0.1
    for is_masked in (False, True):
        changes = uniform | {"privacy.secure_aggregation": is_masked, "run.chunk_size": 50}
        hard = run(tmp_path, Observed(votes=True), changes).arrays
        np.testing.assert_allclose(hard["mean"], expected, atol=1e-3)
        assert len(hard["each"]) == (1 if is_masked else 3)


@pytest.mark.slow
@pytest.mark.whole_run
def test_own_function_cannot_read_private_test_data(tmp_path):
    class Peeking(OneShot):
        def schedule(self, facts):
            return teacher_steps(facts, predict=lambda t: t.evaluate() and top_class(t))

    with pytest.raises(FedkdError):
        run(tmp_path, Peeking, PUBLIC)


@pytest.mark.slow
@pytest.mark.parametrize("weights", ["size", "uniform"])
def test_method_weights_the_predictions_of_own_steps(weights, tmp_path):
    method = {"name": "symmetric-kl", "weights": weights}  # It needs each teacher.
    arrays = run(tmp_path, Gathered, OWN_STEPS | {"method": method}).arrays
    shares = arrays["sizes"] if weights == "size" else np.ones(3)
    assert abs(arrays["sizes"][0] - arrays["sizes"].mean()) > 5
    np.testing.assert_allclose(arrays["mean"][:, 0], shares[0] / shares.sum(), atol=1e-3)


@pytest.mark.parametrize(
    ("method", "key"),
    [({"name": "lelp"}, "name"), ({"name": "knot", "weights": "bias"}, "weights")],
)
def test_check_refuses_a_method_that_needs_more_than_those_predictions(method, key, tmp_path):
    with raises(ScenarioError, key=f"method.0.{key}", code="conflict"):
        fedkd.plan(settings(tmp_path), OWN_STEPS | {"algorithm": Gathered, "method": method})


@pytest.mark.slow
def test_own_soft_labels_replace_those_of_the_teachers(tmp_path):
    result = run(tmp_path, Constant, PUBLIC | {"student.max_steps": 100, "method": "cross-entropy"})
    probs = np.load(result.seeds[0].student("Constant") / "predictions.npz")["test"]
    assert (probs.argmax(axis=1) == 1).mean() > 0.95


@pytest.mark.slow
def test_methods_cannot_share_a_run_that_reads_one_of_them(tmp_path):
    class Shared(Observed):
        depends_on_method = False

    with raises(ReleaseError, key="depends_on_method"):
        run(tmp_path, Shared, PUBLIC | {"method": ["knot", "cross-entropy"]})


@pytest.mark.slow
def test_algorithms_do_not_share_the_cached_outputs_of_their_own_functions(tmp_path):
    class Tempered(Observed):
        temperature: float

        def schedule(self, facts):
            return teacher_steps(facts, predict=self.predict)

        def predict(self, teacher):
            def compute(model):
                return softmax(predict_logits(model, teacher.queries), self.temperature)

            return {"probs": teacher.outputs("tempered", compute)}  # rounded to float16

    flat, sharp = (run(tmp_path, Tempered(temperature=t), PLAIN).arrays["each"] for t in (1e4, 1))
    assert np.ptp(flat) < 0.01 and np.ptp(sharp) > 0.1


@pytest.mark.slow
def test_reading_the_teacher_before_it_learns_trains_no_second_one(tmp_path):
    changes = PUBLIC | {"algorithm": {"name": "consensus", "rounds": 2, "revisit_epochs": 0}}
    changes["privacy"] = {"epsilon": 2, "mechanism": {"name": "dp-sgd", "steps": 5}}
    changes["clients.count"] = 2
    reads = "teacher.fit(), teacher.probabilities(), teacher.bias()"
    copy = write_copy(tmp_path, "consensus", ("teacher.learn(", f"{reads}; teacher.learn("))
    original = fedkd.run(settings(tmp_path / "original"), changes).seeds[0]
    reading = fedkd.run(settings(tmp_path / "copy"), changes | copy).seeds[0]
    hashes = [list(read_result(run).fingerprints.values()) for run in (reading, original)]
    assert hashes[0] == hashes[1]
    assert ledger_totals(reading) == ledger_totals(original)


def test_check_refuses_an_own_function_that_would_never_run(tmp_path):
    changes = PUBLIC | {"privacy.statistics_only": True}
    fedkd.plan(settings(tmp_path), changes | {"algorithm": Observed()})
    with raises(ScenarioError, key="privacy", code="conflict"):
        fedkd.plan(settings(tmp_path), changes | {"algorithm": Observed(votes=True)})


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.full_clusters
def test_instance_of_an_algorithm_runs_on_ray(tmp_path):
    class Local(OneShot):
        def schedule(self, facts):
            return teacher_steps(facts, predict=lambda t: {"probs": t.probabilities()[:, ::-1]})

    backends = ("inline", "ray")
    results = [run(tmp_path / name, Local(), PUBLIC | {"run.backend": name}) for name in backends]
    inline, on_ray = (read_result(result.seeds[0]).hashes for result in results)
    assert inline == on_ray
