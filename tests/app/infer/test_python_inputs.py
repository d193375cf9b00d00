"""``fedkd.run`` and ``fedkd.plan`` with dicts, in-memory data and code."""

import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from datasets import ClassLabel, Dataset, DatasetDict
from flwr_datasets import partitioner as flwr
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.naive_bayes import MultinomialNB
from sklearn.pipeline import make_pipeline

import fedkd
from fedkd._utils.files import read_json
from fedkd.app.binding.python_inputs import open_scenario
from fedkd.app.prepare.classifier_data import build_federation
from fedkd.methods import METHODS
from fedkd.methods.base import Method, Targets, concat_chunks
from fedkd.methods.baselines import CrossEntropy
from tests.errors import raises

LABELS = ["bad", "good"] * 40
FRAME = pd.DataFrame(
    {
        "review": [f"item {i} is {label}" for i, label in enumerate(LABELS)],
        "label": LABELS,
        "age": [20] * 40 + [100] * 40,
        "unused": [object()] * 80,
    }
)
BASE = {
    "data": {"source": FRAME, "text_column": "review"},
    "data.transfer": [f"thing {i} is {label}" for i, label in enumerate(LABELS)],
    "clients.count": 2,
    "method": "cross-entropy",
    "run.baselines": False,
    "aggregation.instance_weights": "none",
}


class Signed(CrossEntropy):
    sign: float = 1.0

    def loss(self, logits, targets, indices):
        return super().loss(self.sign * logits, targets, indices)


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def resolve(source, overrides=None):
    with open_scenario(source, overrides) as scenario:
        return scenario


def federation(overrides):
    with open_scenario(BASE, overrides) as scenario:
        return build_federation(scenario, 0)


def test_dotted_and_nested_overrides_match_the_command_line():
    expected = fedkd.load_scenario("generated-emotions", ["data.transfer.max_samples=9"])
    assert resolve("generated-emotions", {"data.transfer.max_samples": np.int64(9)}) == expected
    assert resolve("generated-emotions", {"data": {"transfer": {"max_samples": 9}}}) == expected
    assert resolve(expected) == expected
    assert resolve(expected, {"data.transfer.max_samples": None}).data.transfer.max_samples is None


@pytest.mark.slow
def test_results_are_reused_only_for_equal_data(capsys):
    first = fedkd.run(BASE, {"seeds": [0, 1]})
    capsys.readouterr()
    again = fedkd.run(BASE, {"data.source": FRAME.copy(), "seeds": [1]})
    assert (first.reused_seeds, again.reused_seeds) == ((), (1,))
    assert str(first.folder.relative_to(Path.cwd())) in capsys.readouterr().err
    nll = [read_json(seed.result)["methods"]["cross-entropy"]["nll"] for seed in first.seeds]
    assert first.metrics.nll["cross-entropy"] == pytest.approx(np.mean(nll))
    assert again.metrics.nll["cross-entropy"] == nll[1]
    assert f"{again.metrics.accuracy['cross-entropy']:.3f}" in str(again)
    assert "2 seeds" in str(first) and "2 seeds" not in str(again)
    assert resolve(BASE, {"data.source": FRAME.assign(label=LABELS[::-1])}).folder() != first.folder
    for table in (FRAME.assign(text="bad"), FRAME.review, Dataset.from_pandas(FRAME[["review"]])):
        assert list(first.student.predict(table)) == LABELS
    with raises(ValueError, key="inputs"):
        first.student.predict(FRAME[["label"]])


def test_dataset_dict_keeps_splits_selection_and_class_order():
    dataset = Dataset.from_dict({"review": list(FRAME.review), "label": [1, 0] * 40})
    dataset = dataset.cast_column("label", ClassLabel(names=["good", "bad"]))
    splits = DatasetDict(train=dataset.select(range(60)), test=dataset.select([79, 70]))
    result = federation({"data.source": splits})
    assert result.class_names == ("good", "bad")
    assert {t for c in result.clients for t in c.test.text} == set(FRAME.review[[70, 79]])


def test_each_dataframe_becomes_one_client():
    frames = {"south": FRAME[:30], "north": {"train": FRAME[30:70], "test": FRAME[70:]}}
    south, north = federation({"data.source": frames, "clients": None}).clients
    assert (south.name, north.name) == ("south", "north")
    assert {*south.train.text, *south.test.text} == set(FRAME.review[:30])
    assert set(north.test.text) == set(FRAME.review[70:])


@pytest.mark.parametrize(
    ("partitioner", "column"),
    [
        (flwr.PathologicalPartitioner(2, "label", 1, "deterministic"), "label"),
        (flwr.NaturalIdPartitioner("age"), "age"),
    ],
)
def test_partitioner_separates_clients_by_its_column(partitioner, column):
    for client in federation({"clients.partition": partitioner}).clients:
        assert FRAME[FRAME.review.isin(client.train.text)][column].nunique() == 1
    assert not partitioner.is_dataset_assigned()


def test_changing_the_flower_partitioner_invalidates_cached_client_splits():
    for sizes in ([24, 40], [44, 20]):
        clients = federation({"clients.partition": flwr.SizePartitioner(sizes)}).clients
        assert [len(client.train) for client in clients] == sizes


def test_continuous_partitioner_orders_values_numerically():
    young, old = federation({"clients.partition": flwr.ContinuousPartitioner(2, "age", 1)}).clients
    assert max(map(int, young.train.domain)) <= min(map(int, old.train.domain))


@pytest.mark.slow
@pytest.mark.parametrize("by_name", [False, True])
def test_student_is_retrained_after_teacher_is_refitted_in_place(by_name, monkeypatch):
    model = make_pipeline(CountVectorizer(), MultinomialNB())
    monkeypatch.setattr(sys.modules["__main__"], "teach", model.predict_proba, raising=False)
    teacher = {"model": "callable", "function": "__main__:teach"}
    for labels in (LABELS, LABELS[::-1]):
        model.fit(FRAME.review, labels)
        result = fedkd.run(BASE, {"teacher": teacher if by_name else model})
        assert list(result.student.predict(FRAME)) == labels


def test_plugin_edited_after_import_is_refused(monkeypatch):
    monkeypatch.setattr("fedkd._utils.plugins._plugins", {})  # It would enter later cache keys.
    Path("plugin.py").write_text("")
    resolve(BASE, {"plugins": ["plugin.py"]})
    Path("plugin.py").write_text("edited = True")
    with raises(ValueError, key="plugins"):
        resolve(BASE, {"plugins": ["plugin.py"]})


def test_setting_code_version_lets_runs_with_custom_code_reuse_cached_results():
    def folder(version):
        with open_scenario(BASE, {"method": Signed, "run.code_version": version}) as scenario:
            return scenario.folder()

    assert folder("1") == folder("1") != folder("2")
    assert folder(None) != folder(None)


@pytest.mark.slow
def test_method_subclass_does_not_resolve_to_its_built_in_parent():
    methods = [Signed, Signed(sign=-1, display_name="flipped"), CrossEntropy()]
    accuracy = fedkd.run(BASE, {"method": methods, "algorithm.name": "one-shot"}).metrics.accuracy
    assert accuracy["Signed"] == accuracy["cross-entropy"] > accuracy["flipped"]
    assert METHODS.find("Signed") is None


@pytest.mark.parametrize("function", [fedkd.plan, fedkd.run])
@pytest.mark.parametrize(
    ("overrides", "error", "key"),
    [
        (["seeds=[1]"], TypeError, "overrides"),
        ({"method.3.name": "kd"}, ValueError, "overrides"),
        ({"student": torch.nn.Linear(1, 1)}, ValueError, "student"),
        ({"teacher": torch.nn.Linear(1, 1)}, TypeError, "teacher"),
        ({"data.source": FRAME[["label"]]}, ValueError, "data.source"),
        ({"data.source": FRAME.assign(label=[np.nan, *LABELS[1:]])}, ValueError, "data.source"),
        ({"data.source": FRAME.assign(label=[{1}, *LABELS[1:]])}, ValueError, "data.source"),
        ({"data.source": {"test": FRAME}}, ValueError, "data.source"),
        ({"data.source": {"train": FRAME, "../a": FRAME}}, ValueError, "data.source"),
        ({"data.source": iter([])}, TypeError, "data.source"),
        ({"data.transfer": FRAME[["label"]]}, ValueError, "data.transfer.source"),
        ({"clients.partition": flwr.IidPartitioner(3)}, ValueError, "clients.count"),
        ({"teacher": lambda x: torch.ones(len(x), 2, 2)}, ValueError, "teacher"),
        ({"teacher": lambda x: [object()] * len(x)}, ValueError, "teacher"),
        ({"teacher": lambda x: ["good"]}, ValueError, "teacher"),
        ({"teacher": len, "run.backend": "ray"}, ValueError, "teacher.function"),
        ({"method": Signed, "run.backend": "remote"}, ValueError, "method"),
    ],
)
def test_python_api_errors_name_the_invalid_argument(function, overrides, error, key):
    with raises(error, key=key):
        function(BASE, overrides)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "tolerance"),
    # In rounds, float16 replies would amplify the rounding errors in which the two sums differ.
    [({"algorithm.name": "one-shot"}, 1e-5), ({"release.encoding": "float32"}, 1e-4)],
)
def test_custom_methods_receive_predictions_shaped_samples_by_teachers_by_classes(
    changes, tolerance
):
    class Mean(Method):
        def build_targets(self, predictions, space):
            chunks = self.iter_chunks(predictions)
            return Targets(concat_chunks(np.einsum("stc,st->sc", *chunk) for chunk in chunks))

    weighted = {"aggregation.instance_weights": None}  # the default
    nll = fedkd.run(BASE, weighted | changes | {"method": [Mean, "cross-entropy"]}).metrics.nll
    assert nll["Mean"] == pytest.approx(nll["cross-entropy"], abs=tolerance)


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [{"algorithm.name": "one-shot"}, {"privacy.secure_aggregation": True, "clients.count": 3}],
)
def test_method_that_only_overrides_its_loss_learns_the_weighted_mean(changes):
    class Same(Method):
        def loss(self, logits, targets, indices):
            return -(targets.probs[indices] * logits.log_softmax(dim=1)).sum(dim=1).mean()

    class Flipped(Method):
        def loss(self, logits, targets, indices):
            return Same.loss(self, -logits, targets, indices)

    nll = fedkd.run(BASE, changes | {"method": [Same, Flipped, "cross-entropy"]}).metrics.nll
    assert nll["Same"] == pytest.approx(nll["cross-entropy"], abs=1e-3)
    assert nll["Flipped"] > nll["Same"] + 0.01


@pytest.mark.slow
@pytest.mark.parametrize(
    "targets", [torch.ones(80, 2), Targets(torch.ones(2, 2)), Targets(-torch.ones(80, 2))]
)
def test_error_for_invalid_distillation_targets_names_the_method(targets):
    class Broken(Method):
        def build_targets(self, predictions, space):
            return targets

    with raises(ValueError, key="method", value="Broken"):
        fedkd.run(BASE, {"method": Broken})


def test_plan_accepts_pandas_arrays_and_displays_its_summary():
    plan = fedkd.plan(BASE, {"data.transfer": pd.array(BASE["data.transfer"])})
    assert (plan.num_transfer, repr(plan)) == (80, str(plan))


def test_hub_id_is_not_mistaken_for_a_missing_plugin():
    with raises(fedkd.errors.ArgumentError, key="student", value="org/model"):
        resolve(BASE, {"student": "org/model"})
