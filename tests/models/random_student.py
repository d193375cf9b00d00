"""Standalone students with random weights."""

from pathlib import Path

import torch

from fedkd.models import standalone
from fedkd.models.output_layout import DEFAULT_LAYOUT, OutputLayout
from fedkd.models.subclass_head import MarginalizedClassifier

from .conftest import LABELS, sentences

TEXTS, Y_TRUE = sentences(60)


def save_random(folder: Path, model, layout: OutputLayout = DEFAULT_LAYOUT) -> Path:
    student = model.build(layout.num_outputs(3), seed=0, public_inputs=TEXTS, fit_inputs=TEXTS)
    generator = torch.Generator().manual_seed(0)
    for weight in student.module.parameters():
        weight.data += 0.3 * torch.randn(weight.shape, generator=generator)
    if layout != DEFAULT_LAYOUT:
        student = MarginalizedClassifier(3, student, layout)
    student.save(folder, LABELS)
    standalone.make_standalone(folder)
    return folder
