"""Which model a client trains in anchored rounds, and that `check` and `audit` agree with it."""

from pathlib import Path

import numpy as np
import pytest

from fedkd.app.audit import client_audit
from fedkd.app.audit.run import audit_run
from fedkd.app.check.classifier_check import dry_run
from fedkd.app.run.runner import run_scenario
from fedkd.data.types.text import Texts
from fedkd.generators.perturbation import Perturbation
from fedkd.models.architecture import round_model
from fedkd.models.bow.model import BagOfWords
from fedkd.models.hf.transformer import Transformer
from fedkd.models.safe_load import pack_weights
from fedkd.models.training import anchored_teacher
from fedkd.models.training.trainer import predict_logits
from fedkd.pipeline.local_data import LocalData
from tests.cache.tiny import tiny, write_data
from tests.models.conftest import sentences
from tests.tiny_bert import write_tiny_bert

TEXTS, LABELS = sentences(60)


@pytest.fixture(scope="module")
def names(tmp_path_factory):
    folder = tmp_path_factory.mktemp("checkpoints")
    return {name: write_tiny_bert(folder / name, TEXTS) for name in ("large", "small")}


def teach(teacher, settings) -> bool:
    """Take one round, and return whether it trained the student itself."""
    texts = Texts(TEXTS)
    student = settings.build(3, seed=0, public_inputs=texts, fit_inputs=texts)
    before = predict_logits(student, texts)
    data = LocalData(texts, LABELS, Perturbation(), (), 1, holds_out=False)
    data.teach(student, settings, teacher, texts, share=1, temperature=2, seed=0)
    return not np.array_equal(predict_logits(student, texts), before)


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes", [{"name": "large"}, {"dtype": "float16"}, {"max_length": 9}, {"lora_rank": 2}]
)
def test_fine_tuned_teacher_gives_way_to_the_student(names, changes):
    values = {"name": "small", "max_steps": 2} | changes
    teacher = Transformer(**values | {"name": names[values["name"]]})
    assert teach(teacher, Transformer(name=names["small"]))


def test_teacher_that_is_not_fine_tuned_learns_a_correction(names):
    assert not teach(BagOfWords(), Transformer(name=names["small"]))


@pytest.mark.parametrize(
    ("student", "expected"),
    [(BagOfWords(), 16), (Transformer(), 16), (Transformer(name="small", batch_size=500), 64)],
)
def test_teachers_default_batch_grows_only_for_a_fine_tuned_student(student, expected):
    trained = round_model(Transformer(name="large"), student)
    assert trained.with_batches_for(10_000).batch_size == expected


def test_job_cannot_choose_the_length_or_the_batches_of_a_clients_training(names, monkeypatch):
    batches = []
    monkeypatch.setattr(anchored_teacher, "training_step", lambda *a, **_: batches.append(a[3]))
    teacher = Transformer(name=names["large"], batch_size=4)
    teach(teacher, Transformer(name=names["small"], max_steps=1000, batch_size=500))
    assert [len(batch) for batch in batches] == [4] * 30


@pytest.mark.slow
@pytest.mark.parametrize("lora_rank", [None, 2])
def test_check_and_audit_describe_the_rounds_that_run(tmp_path, monkeypatch, lora_rank):
    text = Path(write_data(tmp_path / "data.csv", size=300)).read_text()
    large, small = (write_tiny_bert(tmp_path / name, [text]) for name in ("large", "small"))
    model = {"model": "transformer", "max_steps": 2}
    changes = {
        "teacher": model | {"name": large},
        "student": model | {"name": small, "lora_rank": lora_rank},
        "teacher.num_features": None,
        "student.num_features": None,
        "clients.count": 1,
        "privacy.allow": ["predictions", "unvalidated_rounds"],
        "algorithm.rounds": 3,
        "run.baselines": False,
    }
    scenario = tiny(tmp_path, changes, public=True)
    notices = {getattr(text, "code", ""): text for _, text in dry_run(scenario).releases}
    (run,) = run_scenario(scenario).seeds

    assert large in notices["round_model"] and small in notices["round_model"]
    details = notices["downloads"].details
    assert details["student_bytes"] == len(pack_weights(run.student("cross-entropy")))
    sent = {r["request"] for r in run.records("wire") if "send/student" in r.get("request", "")}
    assert details["num_students"] == len(sent)

    attacked = []
    probe = client_audit.probe_anchored

    def record(start, *arguments, settings, **options):
        attacked.append(settings.name)
        return probe(start, *arguments, settings=settings, **options)

    monkeypatch.setattr(client_audit, "probe_anchored", record)
    ((_, result),) = audit_run(run.root)
    assert set(attacked) == {small} and "anchored-update" in result.pooled
