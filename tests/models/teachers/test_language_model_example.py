"""The example that turns a language model into a teacher."""

from importlib import import_module
from pathlib import Path

import numpy as np
import pytest
import torch
from scipy.special import softmax

from fedkd.models.teachers.callable import CallableTeacher
from tests.tiny_llama import write_tiny_llama

TEXTS = ["a fine film", "slow, and {far} too long"]


@pytest.mark.parametrize("labels", [("negative", "positive"), ("a dull mess", "fine")])
def test_probabilities_match_the_loss_of_transformers(labels, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "examples")
    example = import_module("language_model_teacher")
    monkeypatch.setattr(example, "MODEL", write_tiny_llama(tmp_path, [example.PROMPT, *TEXTS]))
    monkeypatch.setattr(example, "LABELS", labels)
    model, tokenizer = example.load(example.MODEL)

    def score(text, label):
        prompt = tokenizer.encode(example.PROMPT.format(text=text))
        answer = tokenizer.encode(f" {label}", add_special_tokens=False)
        targets = torch.tensor([[-100] * len(prompt) + answer])
        return -len(answer) * model(torch.tensor([prompt + answer]), labels=targets).loss.item()

    names, probs = CallableTeacher(function=f"{example.__name__}:predict").predict_raw(TEXTS)
    assert names == labels
    expected = softmax([[score(text, label) for label in labels] for text in TEXTS], axis=1)
    np.testing.assert_allclose(probs, expected, rtol=1e-4)
