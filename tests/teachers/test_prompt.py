"""Tests of the few-shot prompted causal language model teacher."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest

from fedkd._utils.files import read_json, write_json
from fedkd.errors import ModelError
from fedkd.models.hf.loading import InferenceConfig
from fedkd.models.teachers import prompt
from fedkd.models.teachers.base import TeacherContext, query_teacher, sample_few_shot
from fedkd.models.teachers.prompt import CausalLMTeacher
from tests.errors import codes, raises
from tests.models.conftest import LABELS, sentences
from tests.teachers.likelihood import probability
from tests.tiny_gguf import write_gguf
from tests.tiny_llama import write_tiny_llama

TEXTS, Y_TRUE = sentences(40)


def make_context(shots_per_class: int, seed: int = 3) -> TeacherContext:
    """Return a teacher context with the given number of few-shot examples per class."""
    indices = sample_few_shot(shots_per_class, Y_TRUE, len(LABELS), seed)
    return TeacherContext(LABELS, tuple((TEXTS[index], int(Y_TRUE[index])) for index in indices))


CONTEXT = make_context(1)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The directory of a randomly initialized Llama with a context length of 256."""
    texts = [*TEXTS, *LABELS, "Text: Label:"] * 3
    return write_tiny_llama(tmp_path_factory.mktemp("llama"), texts)


def teacher(folder: str, **settings: Any) -> CausalLMTeacher:
    return CausalLMTeacher(**{"name": folder, "shots_per_class": 1, "calibrate": False} | settings)


def test_prompt_teacher_matches_forward_pass_on_full_prompt(folder: str) -> None:
    model, shots = teacher(folder, shots_per_class=2, batch_size=3), make_context(2).examples
    predictions, _ = query_teacher(model, TEXTS[:7], make_context(model.num_shots))
    lm = prompt.load_causal_lm(
        Path(folder), Path(folder).stat().st_mtime_ns, folder, InferenceConfig()
    )
    assert sorted(label for _, label in shots) == [0, 0, 1, 1, 2, 2]
    examples = "".join(f"Text: {text}\nLabel: {LABELS[label]}\n\n" for text, label in shots)
    prefix = f"Choose the label of each text: {', '.join(LABELS)}.\n\n{examples}"
    for text, probs in zip(TEXTS, predictions, strict=False):
        ids = lm.tokenizer.encode(f"{prefix}Text: {text}\nLabel:")
        ids = ids[:-1] if ids[-1] in lm.tokenizer.all_special_ids else ids
        mass = np.array([probability(lm.module, ids, lm.encode(f" {word}")) for word in LABELS])
        np.testing.assert_allclose(probs, mass / mass.sum(), atol=1e-5)


def test_contextual_calibration_divides_by_content_free_prediction(folder: str) -> None:
    plain, calibrated = teacher(folder), teacher(folder, calibrate=True)
    neutral = query_teacher(plain, ["N/A", "", "[MASK]"], CONTEXT)[0].mean(axis=0)
    expected = query_teacher(plain, TEXTS[:5], CONTEXT)[0] / (neutral + 1e-4)
    expected /= expected.sum(axis=1, keepdims=True)
    np.testing.assert_allclose(
        query_teacher(calibrated, TEXTS[:5], CONTEXT)[0], expected, atol=1e-5
    )


def test_few_shot_examples_affect_predictions(folder: str) -> None:
    model, other = teacher(folder), make_context(1, seed=4)
    assert not np.allclose(
        *(query_teacher(model, TEXTS[:2], context)[0] for context in (CONTEXT, other))
    )


@pytest.mark.parametrize(
    ("settings", "fields"),
    [
        ({"chat": True}, {"key": "teacher.chat"}),
        ({"max_length": 250}, {"code": "prompt_too_long"}),
        ({"verbalizer": {"fine": "good"}}, {"key": "teacher.verbalizer"}),
        ({"verbalizer": {"great": "x"}}, {"key": "teacher.verbalizer", "value": "great"}),
        ({"name": "no/such/folder/model.gguf"}, {"key": "teacher.name", "code": "missing_file"}),
    ],
)
def test_prompt_teacher_check_rejects_invalid_settings(
    settings: dict[str, Any], fields: dict[str, str], folder: str
) -> None:
    with raises(ModelError, **fields):
        teacher(folder, **settings).check([*TEXTS, " ".join(TEXTS)], CONTEXT)


def test_few_shot_prompting_requires_private_samples(folder: str) -> None:
    with raises(ModelError, key="teacher.shots_per_class", value=1):
        teacher(folder).check(TEXTS, TeacherContext(LABELS))
    warnings = teacher(folder, shots_per_class=0).check(TEXTS, TeacherContext(LABELS))
    assert codes(warnings) == ["low_label_mass"]  # the weights are random


def test_long_texts_and_examples_are_cut_to_fit_with_a_warning(folder: str) -> None:
    long = " ".join(TEXTS * 2)
    context = TeacherContext(LABELS, ((long, 0), (long, 1)))
    mass, warnings = teacher(folder).score([long, long + " more", "awful " + long], context)
    assert codes(warnings) == ["truncated_prompt"]
    assert np.allclose(mass[0], mass[1], atol=0) and not np.allclose(mass[0], mass[2], atol=0)


@pytest.mark.parametrize(
    ("kind", "architecture"), [("t5", "T5EncoderModel"), ("bert", "BertForMaskedLM")]
)
def test_prompt_teacher_rejects_non_causal_model(
    kind: str, architecture: str, folder: str, tmp_path: Path
) -> None:
    other = Path(shutil.copytree(folder, tmp_path / "other"))
    write_json(other / "config.json", {"model_type": kind, "architectures": [architecture]})
    with raises(ModelError, key="teacher.name", code="not_causal_lm"):
        teacher(str(other)).check(TEXTS, CONTEXT)


@pytest.mark.parametrize("kind", ["safetensors", "gguf"])
def test_prompt_teacher_rejects_model_larger_than_memory(
    kind: str, folder: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = Path(folder, "model.safetensors")
    if kind == "gguf":  # Dequantized weights take four times the file size.
        file = Path(write_gguf(folder, tmp_path / "tiny.gguf", "Q8_0"))

    class Memory:
        total = (2 if kind == "gguf" else 0.9) * file.stat().st_size

    prompt.load_causal_lm.cache_clear()
    monkeypatch.setattr(psutil, "virtual_memory", Memory)
    with raises(ModelError, code="insufficient_memory"):
        teacher(str(file) if kind == "gguf" else folder).check(TEXTS, CONTEXT)


@pytest.mark.parametrize(("kind", "tolerance"), [("F32", 1e-5), ("Q8_0", 5e-4)])
@pytest.mark.slow
def test_gguf_predictions_match_safetensors(
    kind: str, tolerance: float, folder: str, tmp_path: Path
) -> None:
    plain = Path(shutil.copytree(folder, tmp_path / "plain"))
    tokenizer = read_json(plain / "tokenizer.json")
    tokenizer["normalizer"] = None  # GGUF does not store normalizers.
    tokenizer["pre_tokenizer"]["add_prefix_space"] = False
    write_json(plain / "tokenizer.json", tokenizer)
    file = write_gguf(str(plain), tmp_path / "tiny.gguf", kind)
    expected, predictions = (
        query_teacher(teacher(name), TEXTS, CONTEXT)[0] for name in (str(plain), file)
    )
    np.testing.assert_allclose(predictions, expected, atol=tolerance)
    assert np.ptp(expected, axis=0).max() > 5 * tolerance
