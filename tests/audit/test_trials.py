"""Tests of the trials and attacks that `fedkd audit` shares with `fedkd deploy review`."""

from __future__ import annotations

import numpy as np
import pytest

from fedkd.app.audit.attacks.queries import TeacherOutputs, chosen_query_scores
from fedkd.app.audit.attacks.scoring import auc
from fedkd.app.audit.attacks.statistics import statistic_scores
from fedkd.app.audit.run import audit_seed
from fedkd.app.audit.trials import holdout_trials
from fedkd.data.samples import Samples
from fedkd.data.types.text import Texts
from fedkd.generators import EmbeddingKind
from tests.deploy.reviews import reviews

SYNTHETIC = {
    "source": "generated:moods",
    "transfer": {"from": "synthetic", "max_samples": 100},
    "max_samples": 600,
}
TWO_CLIENTS = {"count": 2, "partition": {"by": "iid"}}


def test_trials_keep_each_person_on_one_side():
    people = [f"p{index // 3}" for index in range(300)]
    texts = Texts(f"{person} visit {index}" for index, person in enumerate(people))
    trials = holdout_trials(Samples.of(texts, np.arange(300) % 2, people))
    for trial in trials:
        count = len(trial.challenge.members)
        owners = [text.split()[0] for text in trial.challenge.inputs]
        assert set(owners[:count]) <= set(trial.train.group)
        assert not set(owners[count:]) & set(trial.train.group)
        assert not set(owners) & set(trial.reference.group)
        assert len(trial.train) == 225
    outsiders = [
        t for trial in trials for t in trial.challenge.inputs[len(trial.challenge.members) :]
    ]
    assert len(set(outsiders)) == len(outsiders) > 250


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


def test_audit_attacks_a_run_that_sends_only_statistics(run):
    folder = run(data=SYNTHETIC, clients=TWO_CLIENTS, privacy={"statistics_only": True})
    result = audit_seed(folder)
    assert set(result.pooled) == {"class-sums", "counts"} and len(result.membership) == 2
    assert result.pooled["counts"].low > 0.5


@pytest.mark.slow
def test_audit_attacks_a_run_on_synthetic_embeddings(run, tmp_path):
    from tests.tiny_bert import write_tiny_bert

    texts = [text for text, _ in reviews(50, 0)]
    encoder = {"model": "encoder", "name": write_tiny_bert(tmp_path / "bert", texts)}
    one_client = {"count": 1, "partition": {"by": "iid"}}
    data = SYNTHETIC | {"max_samples": 240}
    models = {"teacher": encoder, "student": encoder}
    rounds = {"protocol": "anchored", "count": 2}
    result = audit_seed(run(data=data, clients=one_client, rounds=rounds, **models))
    assert set(result.pooled) == {
        "class-sums",
        "second-moments",
        "distilled-copy",
        "reference-model",
        "anchored-update",
    }
