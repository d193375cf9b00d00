"""Transfer set augmentation and the related warnings."""

from pathlib import Path

import numpy as np
import pytest

import fedkd
from fedkd.aggregation.ensemble import ArrayEnsemble
from fedkd.app.check.classifier_check import dry_run
from fedkd.app.prepare.classifier_data import build_federation
from fedkd.app.prepare.deployed.classifier_setup import server_setup
from fedkd.app.prepare.transfer_set import OFF_DOMAIN_AUC, augment_transfer_set
from fedkd.app.run.task_type import get_task
from fedkd.data.checks.domain_shift import domain_auc
from fedkd.data.samples import Samples
from fedkd.data.split.federated_data import PublicSets
from fedkd.data.types import get_input_type
from fedkd.data.types.text import Texts
from fedkd.errors import ScenarioError
from fedkd.methods.transfer import student_samples
from fedkd.pipeline import fitting as training
from tests.end_to_end.small import run, small, write_server_csv
from tests.errors import codes, raises


def scenario(out=Path("unused"), transfer=(), test_size=0.2, **tables):
    data = {"source": "generated:moods", "max_samples": 400, "test_size": test_size}
    data["transfer"] = {"from": "train", "max_samples": 100, "num_augmented": 400, **dict(transfer)}
    return small(out, data=data, clients={"count": 2}, method=[{"name": "cross-entropy"}], **tables)


def augment(config, size=100, test=()):
    """Augment texts whose words name the index of their text."""
    texts = tuple(" ".join(f"{i}_{j}" for j in range(20)) for i in range(size))
    data = Samples.of(texts, np.zeros(size, np.int64))
    return augment_transfer_set(
        PublicSets(("a",), None, None, data, data, ()), Texts(test), config, 0
    )


def test_augmentation_joins_any_two_spans_of_up_to_half_a_text():
    spans = ["a", "b", "c", "d", "a b", "b c", "c d", "x"]
    texts = Texts(["a b c d", "x"]).augment(5000, np.random.default_rng(0))
    assert set(texts) == {f"{first} {second}" for first in spans for second in spans}


@pytest.mark.parametrize(("test_size", "stop"), [(0.2, 100), (0, 80)])
def test_only_training_samples_are_augmented(test_size, stop):
    config = scenario(test_size=test_size)
    texts = augment(config).transfer.text
    teachers = ArrayEnsemble(500, 2, np.ones(1), probs=np.full((500, 1, 2), 0.5))
    train, val = student_samples(config.data, 500, 400).split(teachers)
    assert val.tolist() == list(range(8))
    assert {int(w.split("_")[0]) for i in train for w in texts[i].split()} == set(range(8, stop))
    assert augment(config, test=texts[-1:]).transfer.text == texts[:-1]


@pytest.mark.parametrize("model", ["bow", "encoder"])
@pytest.mark.parametrize(("transfer", "expected"), [({}, 0), ({"num_augmented": 7}, 7)])
def test_one_shot_transfer_set_is_augmented_only_on_request(model, transfer, expected):
    data = {"source": "generated:moods", "transfer": {"from": "train", **transfer}}
    config = small(
        Path("unused"), public=True, data=data, clients={"count": 2}, teacher={"model": model}
    )
    assert augment(config, 10).num_augmented == expected


def test_subsampled_rounds_are_refused():
    with raises(ScenarioError, key="data.transfer.num_augmented", value=5):
        config = scenario(
            transfer={"num_augmented": 5},
            algorithm={"name": "consensus", "rounds": 2, "samples_per_round": 50},
        )
        get_task(config).check(config)


@pytest.mark.slow
def test_deployment_and_plan_match_the_simulation():
    data, public = build_federation(scenario(), 0), server_setup(scenario(), 0).public
    assert public.transfer.text == data.transfer.text
    on, off = dry_run(scenario()), dry_run(scenario(transfer={"num_augmented": 0}))
    assert len(data.transfer) - on.num_transfer == public.num_augmented > 300
    payload = 2 * len(data.class_names) * data.num_augmented
    assert on.clients[0].sent_bytes - off.clients[0].sent_bytes >= payload


@pytest.mark.slow
@pytest.mark.parametrize(("test_size", "num_held_out"), [(0, 20), (0.2, 0)])
def test_student_trains_on_the_chosen_samples(tmp_path, monkeypatch, test_size, num_held_out):
    histories, fit = [], training.fit
    monkeypatch.setattr(
        training, "fit", lambda *a, **k: histories.append(fit(*a, **k)) or histories[-1]
    )
    config = scenario(tmp_path, test_size=test_size, algorithm={"name": "one-shot"})
    folder = run(config)
    total = folder.read_manifest().num_transfer
    assert [history.num_train for history in histories] == [total - 8 - num_held_out]
    assert histories[0].best_epoch > 0
    inputs = folder.public_inputs("transfer")
    files = folder.transfer_predictions.glob("*/probs.npy")
    teachers = np.mean([np.load(file) for file in files], axis=0, dtype=np.float64)
    student = fedkd.load_student(folder.root).output_probabilities(inputs)
    losses = -(teachers * np.log(student)).sum(axis=1)
    assert losses[:8].mean() < np.log(7) - 0.02  # beats a uniform guess on the validation samples


@pytest.mark.slow
def test_only_an_unrelated_transfer_set_is_off_domain(tmp_path):
    related, other = write_server_csv(tmp_path / "a.csv"), tmp_path / "b.csv"
    related.write_text(related.read_text().replace(" indeed", " !"))
    other.write_text("text\n" + "".join(f"the invoice {i} is due\n" for i in range(100)))
    for file in (related, other):
        warnings = build_federation(scenario(transfer={"source": str(file)}), 0).warnings
        assert ("off_domain_transfer_set" in codes(warnings)) == (file == other)


@pytest.mark.parametrize("kind", ["image", "array", "table"])
def test_foreign_samples_of_every_input_type_are_detected(kind):
    rng = np.random.default_rng(0)

    def draw(*, is_foreign: bool):
        """Draw samples with the same means, whose values are correlated only if foreign."""
        values = rng.integers(256, size=(100, 1 if is_foreign else 64), dtype=np.uint8)
        values = np.broadcast_to(values, (100, 64))
        shaped = values if kind == "table" else values.reshape(100, 8, 8)
        return get_input_type(kind).from_python(shaped.copy(), "samples")

    assert domain_auc(draw(is_foreign=False), draw(is_foreign=True)) > OFF_DOMAIN_AUC
    assert domain_auc(draw(is_foreign=False), draw(is_foreign=False)) < 0.7
