"""Tests of the trials and attacks of `fedkd audit` that need a reference model."""

from unittest import mock

import numpy as np
import pandas as pd
import pytest

from fedkd.app.audit import client_audit
from fedkd.app.audit.run import audit_seed
from fedkd.app.audit.trials import simulated_trial
from fedkd.app.engines.workers import stop_fork_server
from fedkd.attacks.queries import TeacherOutputs, chosen_query_scores
from fedkd.attacks.scoring import auc
from fedkd.attacks.statistics import statistic_scores
from fedkd.data.samples import Samples
from fedkd.data.types.text import Texts
from fedkd.generators import EmbeddingKind
from fedkd.models.training.anchored_teacher import AnchoredTask
from tests.app.deploy.reviews import WORDS, reviews, write_csv
from tests.errors import codes

SYNTHETIC = {
    "source": "generated:moods",
    "transfer": {"from": "synthetic", "max_samples": 100},
    "max_samples": 600,
}
ONE_CLIENT = {"count": 1, "partition": {"by": "iid"}}
FOREST = {"model": "sklearn", "estimator": "RandomForestClassifier", "params": {"n_estimators": 5}}
TWO_CLIENTS = {"count": 2, "partition": {"by": "iid"}}


def test_trials_keep_each_person_on_one_side():
    people = [f"p{index // 3}" for index in range(300)]
    texts = Texts(f"{person} visit {index}" for index, person in enumerate(people))
    outsiders = Samples.of(Texts(f"outsider {index}" for index in range(100)), np.arange(100) % 2)
    trial = simulated_trial(Samples.of(texts, np.arange(300) % 2, people), outsiders, 100)
    count = len(trial.challenge.members)
    owners = [text.split()[0] for text in trial.challenge.inputs]
    assert set(owners[:count]) <= set(trial.train.group)
    assert set(owners[count:]) == {"outsider"}
    assert not set(owners) & set(trial.reference.group)
    assert (len(trial.train), len(trial.reference)) == (300, 198)


@pytest.mark.parametrize("is_member", [True, False])
def test_attacks_on_statistics_find_only_real_members(is_member):
    vectors = np.random.default_rng(0).normal(size=(1200, 60))
    labels = np.arange(1200) % 2
    kind = EmbeddingKind(2, 60, 60)
    rows = np.r_[0:600, 600:800] if is_member else np.r_[0:600, 1000:1200]
    total = kind.compute(vectors[rows], labels[rows])
    known, candidates = ((vectors[s], labels[s]) for s in (slice(600), slice(600, 1000)))
    scores = statistic_scores(kind, total, known, candidates)
    assert set(scores) == {"class-sums", "second-moments"}
    for values in scores.values():
        area = auc(values[:200], values[200:])
        assert area > 0.65 if is_member else abs(area - 0.5) < 0.1


def test_combined_attack_finds_what_only_the_embeddings_reveal():
    rng = np.random.default_rng(0)
    outputs = TeacherOutputs(rng.dirichlet([1, 1], 400), np.ones(400))
    label = np.arange(400) % 2
    embeddings = rng.normal(size=(400, 50)) * np.repeat([1.5, 1], 200)[:, None]
    without, leaking = (
        chosen_query_scores(outputs, outputs, label, 200, follow_ups)["combined"]
        for follow_ups in ([], [embeddings])
    )
    assert abs(auc(without[:200], without[200:]) - 0.5) < 0.1
    assert auc(leaking[:200], leaking[200:]) > 0.95


@pytest.mark.slow
def test_audit_attacks_a_run_that_sends_only_statistics(run):
    folder = run(data=SYNTHETIC, clients=TWO_CLIENTS, privacy={"statistics_only": True})
    result = audit_seed(folder)
    assert set(result.pooled) == {"class-sums", "counts"} and len(result.membership) == 2
    assert result.pooled["counts"].low > 0.5


@pytest.mark.slow
def test_workers_attack_the_clients_with_the_same_results(run, monkeypatch):
    folder = run(data=SYNTHETIC, clients=TWO_CLIENTS)
    expected = audit_seed(folder).to_dict()
    assert "reference-model" in expected["membership_pooled"]
    monkeypatch.setenv("FEDKD_N_JOBS", "2")
    try:
        with mock.patch.object(client_audit, "_Attacker", side_effect=AssertionError("driver")):
            assert audit_seed(folder).to_dict() == expected
    finally:
        stop_fork_server()


@pytest.mark.slow
def test_audit_attacks_a_run_on_synthetic_embeddings(run, tmp_path):
    from tests.tiny_bert import write_tiny_bert

    texts = [text for text, _ in reviews(50, 0)]
    encoder = {"model": "encoder", "name": write_tiny_bert(tmp_path / "bert", texts)}
    data = SYNTHETIC | {"max_samples": 240}
    models = {"teacher": encoder, "student": encoder}
    rounds = {"name": "anchored", "rounds": 2}
    result = audit_seed(run(data=data, clients=ONE_CLIENT, algorithm=rounds, **models))
    assert set(result.pooled) == {
        "class-sums",
        "second-moments",
        "distilled-copy",
        "reference-model",
        "anchored-update",
    }


def audit_random_labels(run, folder, hidden_size=0, **tables):
    """Audit one client with random labels, which a teacher can only memorize."""
    rng = np.random.default_rng(0)
    words = [f"w{index}" for index in range(400)]
    rows = [(" ".join(rng.choice(words, 12)), [*WORDS][index % 2]) for index in range(500)]
    write_csv(folder / "random.csv", rows)
    data = {
        "source": str(folder / "random.csv"),
        "transfer": {"from": "train", "max_samples": 100, "num_augmented": 0},
    }
    model = {"model": "bow", "num_features": 4096, "max_steps": 20, "hidden_size": hidden_size}
    tables |= {"teacher": model, "student": model, "algorithm": {"name": "one-shot"}}
    return audit_seed(run(data=data, clients=ONE_CLIENT, labels={}, **tables))


@pytest.mark.slow
@pytest.mark.parametrize("min_frequency", [2, 1000])
def test_chosen_queries_find_records_unless_all_words_are_dropped(run, tmp_path, min_frequency):
    result = audit_random_labels(run, tmp_path, privacy={"min_document_frequency": min_frequency})
    names = "chosen-queries", "reference-model", "combined", "word-probes"
    attacks = [result.pooled[name] for name in names]
    if min_frequency == 2:
        assert max(attack.low for attack in attacks) > 0.85
    else:
        assert max(attack.high for attack in attacks) < 0.8


@pytest.mark.slow
@pytest.mark.parametrize("method", ["embedding-distillation", "lelp"])
def test_audit_covers_embeddings_and_subclasses(run, tmp_path, method):
    changes = {"method": [{"name": method}], "student": {"model": "bow", "hidden_size": 8}}
    result = audit_random_labels(run, tmp_path, hidden_size=8, **changes)
    assert "combined" in result.pooled and "not_attacked" not in codes(result.notes)


@pytest.mark.slow
@pytest.mark.parametrize(("teacher", "num_teachers"), [({"model": "mlp"}, 3), (FOREST, 1)])
def test_audit_of_a_table_attacks_every_round(run, tmp_path, monkeypatch, teacher, num_teachers):
    """A teacher of another architecture starts anew, so one round stands for all."""
    table = pd.DataFrame(np.random.default_rng(0).normal(size=(400, 3)), columns=list("abc"))
    table.assign(label=table["a"] > 0).to_csv(tmp_path / "table.csv", index=False)
    folder = run(
        data=SYNTHETIC | {"source": str(tmp_path / "table.csv"), "input_type": "table"},
        clients=ONE_CLIENT,
        labels={},
        teacher=teacher,
        student={"model": "mlp", "max_steps": 20},
        algorithm={"name": "anchored", "rounds": 3},
    )
    tasks = []
    monkeypatch.setattr(
        "fedkd.app.audit.probes.AnchoredTask",
        lambda *a, **k: tasks.append(a) or AnchoredTask(*a, **k),
    )
    statistics = {"class-sums", "counts", "second-moments"}
    predictions = {"distilled-copy", "reference-model", "anchored-update"}
    assert set(audit_seed(folder).pooled) == statistics | predictions
    assert len(tasks) == num_teachers
