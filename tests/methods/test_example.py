"""Executes the custom method example in the docstring of ``fedkd.methods.base``."""

import tomllib
from pathlib import Path

import numpy as np
import torch

from fedkd._utils.plugins import load_plugins
from fedkd.data.config import LabelsConfig
from fedkd.data.label_space import build_label_space
from fedkd.data.types import to_inputs
from fedkd.methods import base, parse_methods
from fedkd.methods.spec import MethodSpec
from fedkd.models.tabular.mlp import MLP
from fedkd.models.training.trainer import fit
from tests.snippets import code_blocks


def test_docstring_example_method_trains_a_student(tmp_path: Path, make_predictions) -> None:
    code, scenario = code_blocks(base)
    file = tmp_path / "majority.py"
    file.write_text(code, encoding="utf-8")
    tables = tomllib.loads(scenario)
    assert tables["plugins"] == [file.name]
    load_plugins([file])
    (method,) = parse_methods([MethodSpec(**table) for table in tables["method"]])
    assert method.key == "majority"

    rng = np.random.default_rng(0)
    inputs = rng.normal(size=(80, 2)).round(3)
    confident = np.where(inputs[:, :1] > 0, [0.1, 0.9], [0.9, 0.1])
    predictions = make_predictions(np.stack([confident, confident, 1 - confident]))
    targets = method.build_targets(predictions, build_label_space(LabelsConfig(), ("no", "yes")))
    votes = (confident > 0.5) * 2 / 3 + (confident < 0.5) / 3
    np.testing.assert_allclose(targets.probs, 0.8 * votes + 0.1, rtol=1e-6)

    model = MLP(hidden_sizes=(8,), epochs=5, patience=5)
    rows = to_inputs(inputs)
    student = model.build(2, seed=0, public_inputs=rows, fit_inputs=rows)
    history = fit(student, rows, lambda z, indices: method.loss(z, targets, indices), model, seed=0)
    assert min(history.val_loss) < history.val_loss[0]
    assert all(torch.isfinite(weight).all() for weight in student.module.parameters())
