"""The example that ``fedkd/methods/base.py`` opens with runs as it stands."""

from __future__ import annotations

import tomllib
from pathlib import Path

import numpy as np
import torch

from fedkd.methods import base, parse_methods
from fedkd.models.mlp.config import MLP
from fedkd.registry import load_plugins
from fedkd.scenario.config import LabelsConfig, MethodSpec
from fedkd.training.trainer import fit
from fedkd.transport.ground_cost import build_label_space
from tests.snippets import code_blocks


def test_pasted_example_is_a_method_that_trains(tmp_path: Path, make_intake) -> None:
    code, scenario = code_blocks(base)
    file = tmp_path / "majority.py"
    file.write_text(code, encoding="utf-8")
    tables = tomllib.loads(scenario)
    assert tables["plugins"] == [file.name]
    load_plugins([file])
    (method,) = parse_methods([MethodSpec(**table) for table in tables["method"]])
    assert method.key == "majority"

    draw = np.random.default_rng(0)
    inputs = draw.normal(size=(80, 2)).round(3)
    sure = np.where(inputs[:, :1] > 0, [0.1, 0.9], [0.9, 0.1])
    intake = make_intake(np.stack([sure, sure, 1 - sure]))
    targets = method.build_targets(intake, build_label_space(LabelsConfig(), ("no", "yes")))
    votes = (sure > 0.5) * 2 / 3 + (sure < 0.5) / 3
    np.testing.assert_allclose(targets.probs, 0.8 * votes + 0.1, rtol=1e-6)

    model = MLP(hidden_sizes=(8,), epochs=5, patience=5)
    texts = [" ".join(map(str, row)) for row in inputs]
    student = model.build(2, seed=0, public_texts=texts, fit_texts=texts)
    history = fit(student, texts, lambda z, rows: method.loss(z, targets, rows), model, seed=0)
    assert min(history.val_loss) < history.val_loss[0]
    assert all(torch.isfinite(weight).all() for weight in student.module.parameters())
