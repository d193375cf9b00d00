"""A causal language model on disk that reads private examples before each text."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest
import torch

from fedkd._utils.files import read_json, write_json
from fedkd.errors import ModelError
from fedkd.teachers import prompt
from fedkd.teachers.base import TeacherContext, query_teacher, sample_few_shot
from fedkd.teachers.prompt import CausalLMTeacher
from tests.tiny_gguf import write_gguf
from tests.tiny_llama import write_tiny_llama

from .conftest import LABELS, sentences

TEXTS, TRUTH = sentences(40)


def home(each: int, seed: int = 3) -> TeacherContext:
    """A client that shows its teacher so many of its rows of each label."""
    rows = sample_few_shot(each, TRUTH, len(LABELS), seed)
    return TeacherContext(LABELS, tuple((TEXTS[row], int(TRUTH[row])) for row in rows))


HOME = home(1)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A llama with random weights that reads 256 tokens."""
    texts = [*TEXTS, *LABELS, "Text: Label:"] * 3
    return write_tiny_llama(tmp_path_factory.mktemp("llama"), texts)


def teacher(folder: str, **settings: Any) -> CausalLMTeacher:
    return CausalLMTeacher(**{"name": folder, "shots_per_class": 1, "calibrate": False} | settings)


def test_it_says_what_the_model_says_of_the_whole_prompt(folder: str) -> None:
    asked, shown = teacher(folder, shots_per_class=2, batch_size=3), home(2).examples
    answers, _ = query_teacher(asked, TEXTS[:7], home(asked.num_shots))
    reader = prompt.load_causal_lm(Path(folder), Path(folder).stat().st_mtime_ns, folder)
    assert sorted(label for _, label in shown) == [0, 0, 1, 1, 2, 2]
    examples = "".join(f"Text: {text}\nLabel: {LABELS[label]}\n\n" for text, label in shown)
    head = f"Choose the label of each text: {', '.join(LABELS)}.\n\n{examples}"
    words = [reader.encode(f" {label}")[0] for label in LABELS]
    for text, answer in zip(TEXTS, answers, strict=False):
        ids = torch.tensor([reader.encode(head) + reader.encode(f"Text: {text}\nLabel:")])
        with torch.inference_mode():
            logits = reader.module(ids).logits[0, -1, words]
        np.testing.assert_allclose(answer, torch.softmax(logits.double(), 0), atol=1e-5)


def test_calibration_takes_out_what_it_says_of_no_text(folder: str) -> None:
    plain, calibrated = teacher(folder), teacher(folder, calibrate=True)
    neutral = query_teacher(plain, ["N/A", "", "[MASK]"], HOME)[0].mean(axis=0)
    expected = query_teacher(plain, TEXTS[:5], HOME)[0] / (neutral + 1e-4)
    expected /= expected.sum(axis=1, keepdims=True)
    np.testing.assert_allclose(query_teacher(calibrated, TEXTS[:5], HOME)[0], expected, atol=1e-5)


def test_another_seed_shows_other_examples_and_has_another_digest(folder: str) -> None:
    asked, other = teacher(folder), home(1, seed=4)
    assert (
        asked.content_hash(HOME) == teacher(folder).content_hash(HOME) != asked.content_hash(other)
    )
    assert not np.allclose(*(query_teacher(asked, TEXTS[:2], own)[0] for own in (HOME, other)))


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"max_length": 250}, ["tokens of the prompt", "fit the 256", "fewer examples"]),
        (
            {"verbalizer": {"fine": "good"}},
            ["begin with different tokens", "verbalizer = { 'good'"],
        ),
        ({"verbalizer": {"great": "x"}}, ["teacher.verbalizer='great'", "bad, fine, good"]),
        ({"name": "no/such/folder/model.gguf"}, ["be a file that exists"]),
    ],
)
def test_a_prompt_that_cannot_be_is_an_error_before_any_work(
    settings: dict[str, Any], words: list[str], folder: str
) -> None:
    with pytest.raises(ModelError) as caught:
        teacher(folder, **settings).check([*TEXTS, " ".join(TEXTS)], HOME)
    for word in words:
        assert word in str(caught.value)


def test_examples_need_private_rows(folder: str) -> None:
    with pytest.raises(
        ModelError, match=r"shots_per_class=1 to be private rows .* Try shots_per_class = 0"
    ):
        teacher(folder).check(TEXTS, TeacherContext(LABELS))
    assert teacher(folder, shots_per_class=0).check(TEXTS, TeacherContext(LABELS)) == ()


@pytest.mark.parametrize(
    ("kind", "architecture"), [("t5", "T5ForConditionalGeneration"), ("bert", "BertForMaskedLM")]
)
def test_a_model_that_does_not_say_what_comes_next_is_refused(
    kind: str, architecture: str, folder: str, tmp_path: Path
) -> None:
    other = Path(shutil.copytree(folder, tmp_path / "other"))
    write_json(other / "config.json", {"model_type": kind, "architectures": [architecture]})
    with pytest.raises(ModelError, match=rf"other' to be a causal .* \(it is a {architecture}\)"):
        teacher(str(other)).check(TEXTS, HOME)


@pytest.mark.parametrize("kind", ["safetensors", "gguf"])
def test_a_model_larger_than_memory_is_refused(
    kind: str, folder: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = Path(folder, "model.safetensors")
    if kind == "gguf":  # whose numbers take four times as much once they are read
        file = Path(write_gguf(folder, tmp_path / "tiny.gguf", "Q8_0"))

    class Memory:
        total = (2 if kind == "gguf" else 0.9) * file.stat().st_size

    prompt.load_causal_lm.cache_clear()
    monkeypatch.setattr(psutil, "virtual_memory", Memory)
    with pytest.raises(ModelError, match="to fit into 0"):
        teacher(str(file) if kind == "gguf" else folder).check(TEXTS, HOME)


@pytest.mark.parametrize(("kind", "tolerance"), [("F32", 1e-5), ("Q8_0", 5e-4)])
def test_a_gguf_file_answers_as_the_folder_does(
    kind: str, tolerance: float, folder: str, tmp_path: Path
) -> None:
    plain = Path(shutil.copytree(folder, tmp_path / "plain"))
    tokenizer = read_json(plain / "tokenizer.json")
    tokenizer["normalizer"] = None  # GGUF knows none
    tokenizer["pre_tokenizer"]["add_prefix_space"] = False
    write_json(plain / "tokenizer.json", tokenizer)
    file = write_gguf(str(plain), tmp_path / "tiny.gguf", kind)
    expected, answers = (
        query_teacher(teacher(name), TEXTS, HOME)[0] for name in (str(plain), file)
    )
    np.testing.assert_allclose(answers, expected, atol=tolerance)
    assert np.ptp(expected, axis=0).max() > 5 * tolerance
