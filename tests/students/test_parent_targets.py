"""The labels of the samples that an update replays."""

from types import SimpleNamespace

import numpy as np
import pytest

from fedkd.data.types.text import Texts
from fedkd.students.parent.experience import Experience
from fedkd.students.parent.memory import Memory
from fedkd.students.parent.teacher import Update

OLD = ["kept", "absent"]


def predict_old(texts):
    return np.array([[0.0, 1.0] if "absent" in text else [1.0, 0.0] for text in texts])


def opinion(texts):
    return np.array([[0, 0, 1.0] if "like new" in text else [1.0, 0, 0] for text in texts])


@pytest.mark.parametrize("stage", ["round", "final"])
def test_job_decides_the_new_class_only_beside_the_classes_that_it_has(stage):
    parent = SimpleNamespace(
        classes=np.arange(2),
        class_names=[*OLD, "new"],
        student=SimpleNamespace(class_names=OLD, spec=None),
        predict=predict_old,
    )
    job = Experience.of({"kept": 20, "absent": 0, "new": 100}, 0, {"east": 120})
    queries = Texts(["kept", "like new"] * 30)
    probs = opinion(queries)
    kept = Texts(["kept", "kept, like new", "absent, like new"])
    before = Experience.of(dict.fromkeys(OLD, 200), 0, {"north": 400})
    own = predict_old(kept)
    memory = Memory(before, job, kept, False, own, own.argmax(axis=1), np.ones(3, bool))
    update = Update(parent, memory, queries, probs, seed=0)

    if stage == "round":
        targets = update.round_targets(probs, len(probs), opinion)
    else:
        targets = update.final_targets(probs, opinion, only_calibrates=True)
    replayed = targets.probs[len(queries) :][:3]
    assert replayed.argmax(axis=1).tolist() == [0, 2, 1] and replayed.max(axis=1).min() > 0.9
