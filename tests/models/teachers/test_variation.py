"""The warning about teachers whose predictions barely vary."""

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd.aggregation.ensemble import ArrayEnsemble
from fedkd.aggregation.robust import check_variation
from fedkd.errors import FedkdWarning
from fedkd.federation.run_directory import RunDirectory
from tests.errors import events
from tests.models.conftest import sentences

TEXTS, Y_TRUE = sentences(80)


def test_rare_classes_and_one_class_clients_are_not_reported():
    names = ["noisy", "rare class", "abstains", "one class", "few samples"]
    probs, mask, counts = np.tile([0.9, 0.1], (500, 5, 1)), np.ones((5, 500), bool), np.ones((5, 2))
    probs[::2, 0], probs[-1, 1], probs[0, 2] = [0.88, 0.12], [0.2, 0.8], 0
    mask[2, 0] = mask[4, 5:] = counts[3, 1] = 0
    ensemble = ArrayEnsemble(500, 2, np.ones(5), probs=probs, mask=mask, class_counts=counts)
    (notice,) = check_variation(ensemble, names)
    assert notice.details == {"teachers": ["noisy", "abstains"]}


def test_distill_warns_about_a_constant_teacher():
    teachers = {"good": np.eye(3)[Y_TRUE], "flat": np.full((80, 3), 1 / 3)}
    with pytest.warns(FedkdWarning, match="flat"):
        fedkd.distill(teachers=teachers, transfer=TEXTS, student="bow")


def predict_constant(texts):
    return [{"bad": 0.6, "good": 0.4}] * len(texts)


def test_run_warns_about_a_constant_teacher(tmp_path):
    data = {"source": pd.DataFrame({"text": TEXTS}), "labeled": False}
    fedkd.run({"data": data, "teacher": predict_constant, "run": {"output_dir": str(tmp_path)}})
    (file,) = tmp_path.glob("*/*/0/events.jsonl")
    assert events(RunDirectory(file.parent), code="constant_predictions")
