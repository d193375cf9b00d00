"""Each kind of existing model gives the same probabilities in ``distill``, ``run`` and ``fit``."""

from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch
from peft import LoraConfig, get_peft_model
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    TextClassificationPipeline,
    pipeline,
)

import fedkd
from fedkd.errors import ModelError, StructuredError
from fedkd.models.teachers import base
from fedkd.models.teachers.pipeline_settings import stock_settings
from tests.errors import raises
from tests.tiny_bert import write_tiny_bert

CLASSES = ["high", "low", "mid"]
OWN_ORDER = ["low", "mid", "high"]  # a cycle, so that the inverse permutation would be wrong too
TEXTS = [f"a {OWN_ORDER[i % 3]} price {i}" for i in range(30)]
PLACEHOLDERS = {f"LABEL_{index}": name for index, name in enumerate(OWN_ORDER)}


@pytest.fixture(autouse=True)
def _in_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def load(names=OWN_ORDER):
    """Save a classifier whose outputs vary a lot in "model", and return it in training mode."""
    write_tiny_bert(Path("model"), TEXTS)
    labels = {"id2label": dict(enumerate(names)), "label2id": {n: i for i, n in enumerate(names)}}
    model = AutoModelForSequenceClassification.from_pretrained("model", **labels)
    for weight in model.parameters():
        torch.nn.init.normal_(weight, std=0.5)
    model.save_pretrained("model")
    return AutoModelForSequenceClassification.from_pretrained("model").train()


def forward(model, texts=TEXTS):
    """Return the probabilities as the Transformers documentation computes them."""
    tokenizer = AutoTokenizer.from_pretrained("model")
    batch = tokenizer(texts, padding=True, truncation=True, max_length=64, return_tensors="pt")
    probs = model.eval()(**batch).logits.softmax(dim=1).detach().float().numpy()
    model.train()
    return pd.DataFrame(probs, texts, OWN_ORDER)


def adapter(model, *, trained=True):
    config = LoraConfig(task_type="SEQ_CLS", init_lora_weights=not trained)
    return get_peft_model(model, config).train()


def zero_shot(**options):
    load(["entailment", "neutral", "contradiction"])
    options |= {"candidate_labels": OWN_ORDER, "hypothesis_template": "a {} price"}
    teacher = pipeline("zero-shot-classification", "model", **options)
    rows = [dict(zip(row["labels"], row["scores"], strict=True)) for row in teacher(TEXTS)]
    scores = pd.DataFrame(rows, TEXTS)
    teacher.model.train()
    return teacher, scores.div(scores.sum(axis=1), axis=0)


class LikeSetFit:
    def __init__(self, table, labels, head_classes):
        self.table = table
        self.labels = labels
        self.model_head = SimpleNamespace(**head_classes)

    def predict_proba(self, inputs):
        return torch.tensor(self.table.reindex(inputs, fill_value=0).to_numpy())

    def __call__(self, inputs):
        raise AssertionError("This returns labels.")


class Shouting(TextClassificationPipeline):
    def preprocess(self, inputs, **options):
        return super().preprocess(f"{inputs}!", **options)


def make(kind):
    """Return a teacher, its ``label_map``, and its probabilities by text and class."""
    if kind.startswith("zero-shot"):
        teacher, expected = zero_shot(multi_label=kind.endswith("multi-label"))
        return teacher, {}, expected
    model = load(list(PLACEHOLDERS) if kind == "adapter directory" else OWN_ORDER)
    model = adapter(model) if "adapter" in kind else model
    expected = forward(model)
    if kind == "adapter directory":
        model.save_pretrained("adapter")
        return Path("adapter"), PLACEHOLDERS, expected
    if "pipeline" in kind:
        options = {"pipeline_class": Shouting} if "subclass" in kind else {}
        teacher = pipeline("text-classification", model, tokenizer="model", **options)
        if options:
            expected = forward(model, [f"{text}!" for text in TEXTS]).set_axis(TEXTS)
        return teacher, {}, expected
    teachers = {
        "directory": "model",
        "adapter": model,
        "setfit": LikeSetFit(expected, OWN_ORDER, {}),
        "setfit on indices": LikeSetFit(expected, ["?", *OWN_ORDER], {"classes_": [1, 2, 3]}),
        "setfit on strings": LikeSetFit(expected, CLASSES, {"classes_": np.array(OWN_ORDER)}),
        "function": lambda texts: expected.reindex(texts, fill_value=0),
    }
    return teachers[kind], {}, expected


def soft_labels(teacher, label_map=None, texts=TEXTS):
    options = {"class_names": CLASSES, "label_maps": {0: label_map or {}}, "prior_strength": 0}
    return fedkd.distill([teacher], texts, epochs=1, **options).soft_labels


KINDS = [
    *("directory", "pipeline", "pipeline subclass", "zero-shot", "zero-shot multi-label"),
    *("adapter", "adapter directory", "adapter pipeline", "function"),
    *("setfit", "setfit on indices", "setfit on strings"),
]
SLOW_KINDS = ("pipeline", "zero-shot", "zero-shot multi-label", "adapter", "adapter pipeline")


@pytest.mark.parametrize(
    "kind", [pytest.param(k, marks=pytest.mark.slow if k in SLOW_KINDS else ()) for k in KINDS]
)
def test_distill_matches_the_classes_of_every_kind_of_teacher_by_name(kind):
    teacher, label_map, expected = make(kind)
    assert expected.std().min() > 1e-3
    if label_map:
        with raises(ValueError, key="label_maps[0]", code="unmapped_classes"):
            soft_labels(teacher)
    np.testing.assert_allclose(soft_labels(teacher, label_map), expected[CLASSES], atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("entry_point", ["run", "fit"])
@pytest.mark.parametrize(
    "kind", [k if k == "directory" else pytest.param(k, marks=pytest.mark.slow) for k in KINDS]
)
def test_clients_match_the_classes_of_every_kind_of_teacher_by_name(kind, entry_point, monkeypatch):
    teacher, label_map, expected = make(kind)
    answers = {}

    def record(teacher, inputs, class_names, private):
        probs, mass = base.query_teacher(teacher, inputs, class_names, private=private)
        answers.update(pd.DataFrame(probs, list(inputs), class_names).to_dict("index"))
        return probs, mass

    monkeypatch.setattr("clients.teachers.pretrained.query_teacher", record)
    settings = {"student.epochs": 1, "run.baselines": False, "data.transfer.num_augmented": 0}
    if entry_point == "run":
        data = {"source": pd.DataFrame({"text": TEXTS}), "labeled": False}
        start = partial(fedkd.run, {"data": data, "labels.keep": CLASSES}, settings)
    else:
        site = pd.DataFrame({"text": [f"my {text}" for text in TEXTS], "label": OWN_ORDER * 10})
        settings["data.transfer.source"] = TEXTS
        start = partial(fedkd.fit, [site[:15], site[15:]], text="text", overrides=settings)
    if label_map:
        with raises(ModelError, key="teacher.label_map", code="unmapped_classes"):
            start(teachers=teacher)
        teacher = {"model": teacher, "label_map": label_map}
    start(teachers=teacher)
    actual = pd.DataFrame(answers).T.loc[TEXTS, CLASSES]
    np.testing.assert_allclose(actual, expected[CLASSES], atol=1e-5)


@pytest.mark.slow
def test_pipeline_truncates_to_the_positions_of_its_model_and_keeps_its_mode():
    model = load()
    teacher = pipeline("text-classification", model, tokenizer="model")
    teacher.tokenizer.model_max_length = 10**30
    texts = [*TEXTS, " ".join(TEXTS)]
    expected = forward(model, texts)[CLASSES]
    np.testing.assert_allclose(soft_labels(teacher, texts=texts), expected, atol=1e-5)
    assert model.training


@pytest.mark.slow
def test_pipeline_uses_its_own_tokenizer_arguments():
    load()
    teacher = pipeline("text-classification", "model", max_length=4, truncation=True, top_k=None)
    rows = [{item["label"]: item["score"] for item in row} for row in teacher(TEXTS)]
    np.testing.assert_allclose(soft_labels(teacher), pd.DataFrame(rows)[CLASSES], atol=1e-5)


def test_pipeline_settings_are_found_without_running_the_model():
    teacher = pipeline("text-classification", load(), tokenizer="model", batch_size=5, max_length=3)
    teacher.model.register_forward_pre_hook(lambda *_: pytest.fail("The model was called."))
    assert stock_settings(teacher).batch_size == 5
    assert stock_settings(teacher).preprocess == {"max_length": 3}
    assert "get_iterator" not in vars(teacher)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pipeline", "zero-shot", "zero-shot multi-label"])
def test_pipeline_with_unknown_internals_is_called_itself(kind, monkeypatch):
    teacher, _, expected = make(kind)

    def call(self, inputs, **options):
        steps = self._sanitize_parameters(**options)
        own = self._preprocess_params, {}, self._postprocess_params
        return [self.run_single(x, *map(dict.__or__, own, steps, strict=True)) for x in inputs]

    monkeypatch.setattr("transformers.Pipeline.__call__", call)
    assert stock_settings(teacher) is None
    np.testing.assert_allclose(soft_labels(teacher), expected[CLASSES], atol=1e-5)


@pytest.mark.slow
def test_zero_shot_pipeline_needs_candidate_labels():
    load(["entailment", "neutral", "contradiction"])
    create = partial(pipeline, "zero-shot-classification", "model")
    with raises(ModelError, key="teachers[0]", code="no_candidate_labels"):
        soft_labels(create())
    soft_labels(create(candidate_labels=CLASSES))


@pytest.mark.slow
def test_untrained_adapter_is_refused():
    with raises(ModelError, key="teachers[0]", code="untrained_adapter"):
        soft_labels(adapter(load(), trained=False))
    soft_labels(adapter(load()))


@pytest.mark.slow
def test_adapter_with_new_tokens_needs_its_tokenizer():
    model = load()
    tokenizer = AutoTokenizer.from_pretrained("model")
    tokenizer.add_tokens(["a low"])
    model.resize_token_embeddings(len(tokenizer), mean_resizing=False)
    model = adapter(model)
    with raises(StructuredError, code="unknown_tokenizer"):
        soft_labels(model)
    soft_labels(pipeline("text-classification", model=model, tokenizer=tokenizer))


def test_run_accepts_the_rounding_errors_of_bfloat16():
    probs = torch.tensor([[0.335, 0.335, 0.335]], dtype=torch.bfloat16)
    teacher = {"model": lambda texts: probs.expand(len(texts), 3), "class_names": CLASSES}
    data = {"source": pd.DataFrame({"text": TEXTS}), "labeled": False}
    fedkd.run({"data": data, "student.epochs": 1}, teachers=teacher)
