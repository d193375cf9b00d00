"""``fedkd.distill`` with every type of teacher, transfer set and student."""

from copy import deepcopy

import numpy as np
import pandas as pd
import pytest
import torch
from datasets import Dataset
from safetensors.torch import load_model
from scipy.special import softmax
from sklearn.datasets import load_wine, make_blobs
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from torch import nn

import fedkd
from fedkd._utils import plugins
from fedkd.data.types.embedded import Embedded
from fedkd.errors import FedkdWarning
from fedkd.methods.baselines import SharpenedAverage
from fedkd.methods.knot import KNOT
from tests.errors import codes, raises
from tests.methods.extra import PLUGIN

X, Y = make_blobs(120, centers=5 * np.eye(3, 8), random_state=0)
NAMES = np.array(["low", "mid", "high"])  # not in alphabetical order
TEXTS = [f"a {NAMES[label]} price {index % 7}" for index, label in enumerate(Y)]
PROBS = 0.85 * np.eye(3)[Y] + 0.05
FRAME = pd.DataFrame(PROBS, columns=NAMES)


def uncorrected(teachers, transfer=X, **options):
    options = {"class_names": NAMES, "prior_strength": 0, "epochs": 1} | options
    return pytest.approx(fedkd.distill(teachers, transfer, **options).soft_labels, abs=1e-5)


def network(width=3):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        layers = nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.1), nn.Linear(16, width)
    return nn.Sequential(nn.Flatten(), *layers)


@pytest.mark.parametrize("aggregation", [{}, {"robust": "median", "prior_strength": 0.5}])
@pytest.mark.slow
def test_soft_labels_function_matches_targets_of_a_full_run(aggregation, tmp_path, monkeypatch):
    seen, build = [], KNOT.build_targets

    def record(self, predictions, space):
        seen.append((predictions, build(self, predictions, space)))
        return seen[-1][1]

    monkeypatch.setattr(KNOT, "build_targets", record)
    small = {"data.max_samples": 400, "data.transfer.max_samples": 100, "method": "knot"}
    small |= {"student.epochs": 1, "baseline": None, "run.baselines": False}
    small |= {"data.transfer.from": "train", "algorithm.name": "one-shot"}
    fedkd.run(
        "no-public-data", {**small, "aggregation": aggregation, "run.output_dir": str(tmp_path)}
    )
    stored, targets = next(pair for pair in seen if pair[0].num_samples == 100)
    probs = [stored.read(index, slice(0, 100)) for index in range(stored.num_teachers)]
    options = aggregation | {"odds": stored.odds.T, "class_counts": stored.class_counts}
    result = fedkd.distill(probs, X[:100], sizes=stored.client_sizes, epochs=1, **options)
    assert result.soft_labels == pytest.approx(targets.probs.numpy(), abs=1e-5)


@pytest.mark.parametrize(
    "teachers",
    [
        PROBS,
        [PROBS.tolist(), torch.tensor(PROBS, requires_grad=True), pd.DataFrame(PROBS)],
        np.stack([PROBS, PROBS], axis=1),
        {"a": FRAME[NAMES[::-1]], "b": FRAME[NAMES[::-1]].to_dict("records")},
        np.log(PROBS) + 1,
    ],
)
def test_distill_treats_all_teacher_probability_formats_equivalently(teachers):
    assert uncorrected(teachers) == PROBS


def test_label_maps_rename_reorder_and_merge_classes():
    halves = FRAME.assign(high=FRAME.high / 2, top=FRAME.high / 2)
    teachers = {"upper": FRAME.rename(columns=str.upper), "array": PROBS[:, ::-1], "fine": halves}
    label_maps = {
        "upper": {name.upper(): name for name in NAMES},
        "array": dict(enumerate(NAMES[::-1])),
        "fine": {"top": "high"},
    }
    assert uncorrected(teachers, label_maps=label_maps) == PROBS


@pytest.mark.parametrize(
    ("order", "prior", "expected"),
    [([1, 0, 2], 0, [{0: 1, 1: 0}]), ([0, 1, 2], 0, []), ([0, 1, 2], 2.5, [])],
    ids=["swapped", "same order", "opposite priors"],
)
def test_warns_if_a_guessed_order_contradicts_another_teacher(order, prior, expected, recwarn):
    rng = np.random.default_rng(0)
    logits = 3 * np.eye(3)[Y] + rng.normal(size=(2, *PROBS.shape))
    logits[0, :, 0] += prior
    logits[1, :, 1] += prior
    named, unnamed = softmax(logits, axis=2)
    placeholders = pd.DataFrame(unnamed[:, order], columns=["LABEL_0", "LABEL_1", "LABEL_2"])
    guess = dict(zip(placeholders, NAMES, strict=True))
    uncorrected([pd.DataFrame(named, columns=NAMES), placeholders], label_maps={1: guess})
    uncorrected({"first": named, "bare": unnamed[:, order]})
    notices = [warning.message.args[0] for warning in recwarn]
    found = [n.details["outputs"] for n in notices if codes([n]) == ["permuted_classes"]]
    assert found == 2 * expected


def test_synthetic_embeddings_are_refused_as_queries():
    with raises(TypeError, key="transfer", value="text"):
        fedkd.distill([PROBS], Embedded(X.astype(np.float32)))


def test_training_set_sizes_are_matched_by_teacher_name():
    teachers = {"a": PROBS, "b": PROBS[::-1]}
    assert uncorrected(teachers, sizes={"b": 1, "a": 3}) == (3 * PROBS + PROBS[::-1]) / 4


@pytest.mark.parametrize(("labels", "columns"), [(NAMES[Y], [2, 1]), (Y, [1, 2])])
def test_sklearn_teacher_missing_a_class_is_aligned_to_all_classes(labels, columns):
    teacher = make_pipeline(CountVectorizer(), LogisticRegression())
    teacher.fit(np.array(TEXTS)[Y > 0], labels[Y > 0])
    expected = np.zeros((120, 3))
    expected[:, columns] = teacher.predict_proba(TEXTS)
    teachers = [teacher, teacher.predict_proba]
    label_maps = None
    if labels is Y:  # Class numbers are names too, and not positions in `class_names`.
        with raises(ValueError, key="label_maps[0]", value=["1", "2"]):
            uncorrected(teachers, TEXTS)
        label_maps = {index: {1: "mid", 2: "high"} for index in range(2)}
    assert uncorrected(teachers, TEXTS, label_maps=label_maps) == expected


def test_table_columns_are_selected_by_name(tmp_path):
    table = pd.DataFrame(X, columns=list("abcdefgh"))
    teacher = LogisticRegression().fit(table[list("cba")], Y * 5)
    result = fedkd.distill(teacher, table, input_column=table.columns, epochs=20)
    result.save(tmp_path)
    assert result.class_names == ("0", "5", "10")
    labels = fedkd.load_student(tmp_path).predict(table.iloc[:, ::-1])
    assert (labels == Y * 5).mean() > 0.95


def test_module_teacher_is_evaluated_and_keeps_its_mode():
    teacher, images = network(), torch.tensor(X).view(-1, 2, 4)
    expected = deepcopy(teacher).eval()(images.float()).softmax(dim=1).detach().numpy()
    assert uncorrected(teacher, images, student=network()) == expected
    assert teacher.training


@pytest.mark.slow
def test_transformers_directory_as_student_and_teacher(tmp_path):
    from transformers import pipeline

    from tests.tiny_bert import write_tiny_bert

    student = {"model": "transformer", "name": write_tiny_bert(tmp_path / "base", TEXTS)}
    result = fedkd.distill(FRAME, TEXTS, student, epochs=1, device="cpu")
    result.save(tmp_path / "tuned")
    (tmp_path / "tuned" / "fedkd.json").unlink()
    assert uncorrected(tmp_path / "tuned", TEXTS) == result.output_probabilities(TEXTS)
    classifier = pipeline("text-classification", str(tmp_path / "tuned"))
    assert uncorrected(classifier, TEXTS) == result.output_probabilities(TEXTS)


def test_student_uses_only_the_text_column_of_a_dataframe_row():
    student = fedkd.distill(FRAME, TEXTS).student
    row = pd.Series({"shop": "low", "text": "a high price"})
    assert tuple(student.predict(row)) == ("high",)


@pytest.mark.slow
def test_default_student_learns_from_three_dimensional_arrays():
    images = np.kron(np.eye(3, 8)[Y].reshape(-1, 2, 4), np.full((4, 2), 255)).astype(np.uint8)
    result = fedkd.distill([FRAME, FRAME], images, epochs=20)
    assert (NAMES[Y] == result.predict(images)).mean() > 0.95


@pytest.mark.slow
@pytest.mark.parametrize("method", ["knot", "cross-entropy", "kd", "lelp"])
@pytest.mark.parametrize("inputs", [TEXTS, X], ids=["bow", "mlp"])
def test_student_learns_and_can_be_reloaded_as_a_teacher(method, inputs, tmp_path):
    extra = {"embeddings": [X, -X], "head_weights": [np.eye(3, 8)] * 2} if method == "lelp" else {}
    result = fedkd.distill([FRAME, FRAME], inputs, method=method, epochs=20, **extra)
    assert (NAMES[Y] == result.predict(inputs)).mean() > 0.95
    result.save(tmp_path)
    teachers = [result, result.student, fedkd.load_student(tmp_path), tmp_path]
    assert uncorrected(teachers, inputs) == result.output_probabilities(inputs)


@pytest.mark.slow
@pytest.mark.parametrize("values", [TEXTS, X.tolist()], ids=["texts", "vectors"])
def test_transfer_set_formats_give_the_same_student(values):
    table = pd.DataFrame({"text": "decoy", "x": values}, index=range(120, 0, -1))
    first, *others = (
        fedkd.distill(PROBS, data, input_column="x", epochs=2).predict_proba(data)
        for data in (values, np.array(values), table, table["x"], Dataset.from_pandas(table))
    )
    assert all(np.array_equal(first, other) for other in others)


@pytest.mark.slow
def test_module_student_is_trained_in_place_and_seeded(tmp_path):
    students, state = [network() for _ in range(3)], torch.get_rng_state()
    for student, seed in zip(students, (1, 0, 0), strict=True):
        result = fedkd.distill(PROBS, X, student, epochs=20, batch_size=35, seed=seed)
        assert result.student is student
    assert result.history.num_train % 35 == 1  # batch normalization gets a single sample
    assert torch.equal(state, torch.get_rng_state())
    result.save(tmp_path)
    load_model(restored := network().eval(), tmp_path / "model.safetensors")
    other, same, saved = (model(torch.tensor(X).float()) for model in (*students[:2], restored))
    assert torch.equal(same, saved) and not torch.equal(other, saved)
    assert (saved.argmax(dim=1).numpy() == Y).mean() > 0.95


@pytest.mark.slow
@pytest.mark.parametrize("hidden_sizes", [[], [16]])
def test_mlp_is_invariant_to_feature_units(hidden_sizes):
    first, second = (
        fedkd.distill(PROBS, x, {"hidden_sizes": hidden_sizes}, method="kd", epochs=5)(x)
        for x in (np.c_[X, 0 * Y], np.c_[X * np.logspace(-3, 4, 8), 0 * Y + 7])
    )
    assert first == pytest.approx(second, abs=1e-4)


@pytest.mark.slow
def test_early_stopping_waits_for_batch_norm_statistics_on_small_tables():
    x, y = load_wine(return_X_y=True)
    torch.manual_seed(0)
    student = nn.Sequential(nn.BatchNorm1d(13), nn.Linear(13, 32), nn.ReLU(), nn.Linear(32, 3))
    result = fedkd.distill(np.eye(3)[y[::3]], x[::3], student)
    assert (result.predict_proba(x).argmax(axis=1) == y).mean() > 0.9


def test_warns_if_student_predictions_are_constant():
    with pytest.warns(FedkdWarning):
        result = fedkd.distill(PROBS, 0 * X, {"max_steps": 2})
    assert result.history.best_epoch


def test_knot_minimizes_the_wasserstein_distance_for_a_named_cost():
    cost = pd.DataFrame([[0, 1, 2], [1, 0, 1], [2, 1, 0]], NAMES, NAMES).iloc[[1, 2, 0], [2, 0, 1]]
    student = {"model": network(), "max_steps": 2}
    options = {"cost": cost, "ce_weight": 0, "calibration": "none"}  # It follows the last epoch.
    result = fedkd.distill(FRAME, X, student, class_names=NAMES, **options)
    gaps = (result.output_probabilities(X) - result.soft_labels).cumsum(axis=1)
    assert result.history.val_loss[-1] == pytest.approx(abs(gaps).sum(axis=1).mean() / 2, abs=1e-5)


@pytest.mark.parametrize(
    "arguments",
    [
        {"method": "sharpened-average", "temperature": 0.5},
        {"method": SharpenedAverage, "temperature": 0.5},
        {"method": SharpenedAverage(temperature=0.5)},
        {"method": SharpenedAverage(temperature=9), "temperature": 0.5},
    ],
)
def test_method_is_a_name_class_or_instance_with_options(arguments):
    assert uncorrected(PROBS, **arguments) == torch.tensor(PROBS / 0.5).softmax(dim=1).numpy()


@pytest.mark.slow
@pytest.mark.parametrize(("name", "options"), [("dkd", {}), ("fitnet", {"embeddings": X})])
def test_plugin_method_trains_a_module(name, options, monkeypatch):
    monkeypatch.setattr(plugins, "_plugins", {})
    result = fedkd.distill(PROBS, X, network(), method=name, plugins=[PLUGIN], epochs=30, **options)
    assert (result.predict_proba(X).argmax(axis=1) == Y).mean() > 0.95


def test_tuning_leaves_a_module_as_if_the_choice_had_been_given():
    tuned = fedkd.distill(PROBS, X, network(), method="kd", epochs=3, calibration="none")
    assert tuned.method.temperature in (1, 2, 4, 8)
    fixed = fedkd.distill(PROBS, X, network(), method=tuned.method, epochs=3)
    torch.testing.assert_close(tuned.student[:-1].state_dict(), fixed.student[:-1].state_dict())
    # Temperature scaling then multiplies the output layer by one factor.
    actual, expected = tuned.student[-1].state_dict(), fixed.student[-1].state_dict()
    factor = actual["weight"].norm() / expected["weight"].norm()
    torch.testing.assert_close(actual, {name: factor * value for name, value in expected.items()})


def test_lelp_trains_a_module_with_one_output_per_subclass():
    result = fedkd.distill(PROBS, X, network(3 * 20), method="lelp", embeddings=X, epochs=30)
    assert (result.predict_proba(X).argmax(axis=1) == Y).mean() > 0.95


@pytest.mark.parametrize(("options", "is_augmented"), [({}, False), ({"num_augmented": 200}, True)])
def test_teachers_are_queried_on_augmented_samples_only_on_request(options, is_augmented):
    result = fedkd.distill(LogisticRegression().fit(X, Y), X, epochs=1, **options)
    assert (result.history.num_train > 250) == is_augmented
    assert result.soft_labels.shape == (120, 3)


def test_augmentation_is_refused_if_a_teacher_reads_more_than_the_input_columns():
    table = pd.DataFrame(X[:, :3], columns=["a", "b", "c"])
    teacher = LogisticRegression().fit(table, Y)
    with raises(ValueError, key="num_augmented", value=50, mentions="'c'"):
        fedkd.distill(teacher, table, input_column=["a", "b"], num_augmented=50)


def test_augmented_texts_stay_a_dataframe():
    table = pd.DataFrame({"text": TEXTS, "other": TEXTS[::-1]})
    augmented = fedkd.augment(table, 50)
    assert len(augmented.samples) == 120 + augmented.num_augmented > 140
    pd.testing.assert_frame_equal(augmented.samples[:120], table[["text"]])
    with raises(ValueError, key="transfer"):  # pairs have no augmentation
        fedkd.augment(table, input_column=["text", "other"])


def test_augmented_table_keeps_its_values_and_dtypes():
    table = pd.DataFrame({"a": X[:, 0], "b": Y, "zip": [f"0{y}" for y in Y]}, index=range(5, 125))
    table = table.assign(c=pd.Categorical(NAMES[Y]), d=np.where(Y, X[:, 1], np.nan))
    augmented = fedkd.augment(table)
    assert len(augmented.samples) == 120 + augmented.num_augmented > 300
    pd.testing.assert_frame_equal(augmented.samples[:120], table.reset_index(drop=True))
    assert all(augmented.samples[name].isin(table[name]).all() for name in table)
    assert not augmented.samples.duplicated().any()


@pytest.mark.parametrize(
    ("key", "arguments"),
    [
        ("teachers", {"teachers": []}),
        ("teachers[0]", {"teachers": PROBS * np.inf}),
        ("teachers[0]", {"teachers": PROBS * np.nan}),
        ("teachers[0]", {"teachers": np.stack([PROBS, PROBS])}),
        ("teachers[0]", {"teachers": lambda _: Y}),
        ("teachers[0]", {"teachers": object()}),
        ("label_maps[0]", {"teachers": FRAME, "class_names": ["low", "mid", "top"]}),
        ("teachers[0]", {"teachers": FRAME[::-1], "transfer": pd.Series(TEXTS)}),
        ("teachers[1]", {"teachers": [PROBS, np.full((120, 2), 0.5)]}),
        ("class_names", {"teachers": [FRAME, PROBS]}),
        ("class_names", {"teachers": [FRAME, FRAME.add_prefix("other ")]}),
        ("class_names", {"teachers": FRAME, "cost": 1 - np.eye(3)}),
        ("class_names", {"class_names": ["a", "a", "b"]}),
        ("transfer", {"transfer": pd.DataFrame({"review": TEXTS}), "input_column": "body"}),
        ("transfer[0]", {"transfer": [{"a"}, *TEXTS[1:]]}),
        ("transfer", {"transfer": X * np.nan}),
        ("transfer", {"transfer": "texts.csv"}),
        ("transfer", {"transfer": []}),
        ("student", {"student": "bow"}),
        ("student", {"student": nn.Linear(5, 3)}),
        ("teachers[0]", {"teachers": network(), "transfer": X.astype(int)}),
        ("student", {"student": network(4)}),
        ("student", {"student": network(), "transfer": TEXTS}),
        ("student", {"student": object()}),
        ("student.lr", {"student": {"lr": 0.1}}),
        ("method", {"method": "fedavg"}),
        ("cost", {"cost": 1 - np.eye(4)}),
        ("cost", {"cost": 1 - np.eye(3), "method": "kd"}),
        ("temperature", {"temperature": 0, "method": "kd"}),
        ("embeddings", {"method": "lelp"}),
        ("embeddings", {"method": "lelp", "embeddings": X[:5]}),
        ("sizes", {"sizes": [1, 2]}),
        ("lr", {"lr": 0.1}),
        ("temperature", {"temperature": 2, "method": "cross-entropy"}),
        ("temperature", {"temperature": 2, "objective": "sum"}),
        ("bias", {"weights": "bias"}),
        ("robust", {"robust": "median", "objective": "sum"}),
        ("geometry", {"geometry": "ordinal"}),
        ("cost", {"cost": np.triu(1 - np.eye(3)), "objective": "barycenter"}),
        ("splitter", {"method": "lelp", "splitter": "learned", "embeddings": X}),
        ("head_weights", {"method": "lelp", "embeddings": X, "head_weights": np.eye(3)}),
        ("num_augmented", {"num_augmented": 10}),
        ("num_augmented", {"num_augmented": -1, "teachers": pytest.fail}),
        ("class_names", {"label_maps": {0: {0: "low"}}}),
        ("label_maps", {"label_maps": {"LABEL_0": "low"}, "class_names": NAMES}),
        ("label_maps[0]", {"label_maps": {0: {"top": "high"}}, "class_names": NAMES}),
        ("label_maps[0]", {"label_maps": {0: list(NAMES)}, "class_names": NAMES}),
        ("transfer", {"transfer": None}),
        ("student", {"student": "owner/model"}),
        ("device", {"device": "cuda"}),
        ("robust", {"robust": "krum", "teachers": pytest.fail}),
    ],
)
def test_error_names_the_invalid_argument(key, arguments):
    with raises((ValueError, TypeError), key=key):
        fedkd.distill(**{"teachers": PROBS, "transfer": X} | arguments)
