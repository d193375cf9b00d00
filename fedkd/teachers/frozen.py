"""A finished classifier as a teacher: from transformers, ONNX, scikit-learn (skops) or fedkd."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Literal

import numpy as np
from pydantic import Field

from fedkd._utils.arrays import Float64Array, softmax
from fedkd._utils.imports import import_optional
from fedkd.errors import ModelError, expected
from fedkd.models import classifier
from fedkd.models.base import (
    CLASS_NAMES_KEY,
    EMPTY_INPUT_KEY,
    LOWERCASE_KEY,
    MAX_TOKENS_KEY,
    OUTPUT_NAME,
)
from fedkd.models.determinism import default_device
from fedkd.models.hf import tokenization, transformer_network
from fedkd.models.hf.loading import (
    load_config,
    load_model,
    load_tokenizer,
    resolve_model_dir,
    token_limit,
)
from fedkd.models.mlp import network
from fedkd.models.serialization import METADATA_FILE
from fedkd.scenario.base import PositiveInt
from fedkd.teachers.base import LabelMappedTeacher, parse_predictions
from fedkd.training import trainer

NamedProbs = tuple[tuple[str, ...] | None, Float64Array]
PredictFunction = Callable[[Sequence[str]], NamedProbs]


class FrozenTeacher(LabelMappedTeacher):
    """A finished classifier: a folder of transformers or fedkd, an ONNX or a skops file."""

    relative_cost = 1

    model: Literal["frozen"] = "frozen"
    name: str = Field(
        description="folder or hub name of a classifier of transformers, a student of fedkd, or an "
        "onnx or skops file"
    )
    max_length: PositiveInt = Field(
        128, description="longest input in tokens, where it reads tokens"
    )
    trusted_types: tuple[str, ...] = Field(
        (), description="types beyond scikit-learn's own that a skops file may load"
    )

    def files(self) -> Iterable[Path]:
        """Return the file or folder."""
        return (_locate(self.name),)

    def predict_raw(self, texts: Sequence[str]) -> NamedProbs:
        """Return its label names and their probabilities, (texts, its labels)."""
        place = _locate(self.name)
        changed = place.stat().st_mtime_ns
        return _open(place, changed, self.name, self.max_length, self.trusted_types)(texts)


def _locate(name: str) -> Path:
    """Return the file or folder of a classifier, or that of a name on the hub."""
    path = Path(name).expanduser()
    if path.suffix in _FILES:
        if path.is_file():
            return path
        raise ModelError(expected("teacher.name", name, "be a file that exists", "its whole path"))
    if path.is_file():
        kinds = "be an onnx or skops file, for a pickle can run any code"
        remedy = "skops.io.dump(model, 'model.skops'), or an export to ONNX"
        raise ModelError(expected("teacher.name", name, kinds, remedy))
    return path if (path / METADATA_FILE).is_file() else resolve_model_dir(name)


@lru_cache(maxsize=2)
def _open(
    place: Path, changed: int, name: str, max_tokens: int, trusted: tuple[str, ...]
) -> PredictFunction:
    """Return what asks the classifier in a file or folder; the last two stay open.

    Args:
        place: the file or folder.
        changed: when that was, so that a new version is opened anew.
        name: what messages call it.
        max_tokens: longest input in tokens.
        trusted: types beyond scikit-learn's own that a skops file may load.
    """
    if place.suffix in _FILES:
        return _FILES[place.suffix](place, max_tokens, trusted)
    if (place / METADATA_FILE).is_file():
        student, names = classifier.load_classifier(place), classifier.load_class_names(place)
        return lambda texts: (names, trainer.predict_proba(student, texts))
    return _open_transformer(place, name, max_tokens)


def _open_transformer(folder: Path, name: str, max_tokens: int) -> PredictFunction:
    config, tokenizer = load_config(folder, name), load_tokenizer(folder, name)
    kinds = config.architectures or ["no architecture"]
    if not kinds[0].endswith("ForSequenceClassification") or config.num_labels < 2:
        relation = f"be a classifier of two labels or more (its {kinds[0]} has none)"
        remedy = "model = 'encoder' or 'transformer', which train a head"
        raise ModelError(expected("teacher.name", name, relation, remedy))
    config.pad_token_id = tokenizer.pad_token_id
    module = load_model(transformer_network.AUTO_CLASS, folder, name, config).to(default_device())
    limit = token_limit(tokenizer, config, max_tokens)
    model = transformer_network.TransformerClassifier(config.num_labels, tokenizer, module, limit)
    names = tuple(str(config.id2label[number]) for number in range(config.num_labels))
    return lambda texts: (names, trainer.predict_proba(model, texts))


def _open_onnx(file: Path, max_tokens: int, trusted: tuple[str, ...]) -> PredictFunction:
    """Return what asks an ONNX model of texts, or of tokens with its tokenizer beside it."""
    runtime = import_optional("onnxruntime", "onnx")
    options = runtime.SessionOptions()
    options.intra_op_num_threads = options.inter_op_num_threads = 1
    try:
        session = runtime.InferenceSession(str(file), options, providers=["CPUExecutionProvider"])
    except Exception as error:  # the runtime has errors of its own for each fault
        reason = " ".join(str(error).split())[-160:]  # the fault stands at the end
        raise ModelError(
            expected(
                "teacher.name", file.name, f"be a usable ONNX model (…{reason})", "an export anew"
            )
        ) from error
    inputs = session.get_inputs()
    facts = session.get_modelmeta().custom_metadata_map  # an exported student tells what it needs
    names = tuple(json.loads(facts[CLASS_NAMES_KEY])) if CLASS_NAMES_KEY in facts else None
    if [put.type for put in inputs] == ["tensor(string)"]:
        # scikit-learn's exports read a column of texts, (n, 1), or a plain list, (n,).
        shape = (-1, 1) if len(inputs[0].shape) == 2 else (-1,)

        def ask(texts: Sequence[str]) -> NamedProbs:
            texts = [text.lower() for text in texts] if LOWERCASE_KEY in facts else texts
            column = np.array(texts, object).reshape(shape)
            told, probs = parse_predictions(session.run(None, {inputs[0].name: column})[-1])
            return told or names, probs

        return ask
    if [put.name for put in inputs] == ["vectors"]:

        def ask_vectors(texts: Sequence[str]) -> NamedProbs:
            vectors = network.parse_vectors(texts, inputs[0].shape[1])
            return names, np.asarray(session.run(None, {"vectors": vectors})[0], np.float64)

        return ask_vectors
    if "input_ids" not in {put.name for put in inputs}:
        relation = f"read texts or input_ids, not {', '.join(put.name for put in inputs)}"
        remedy = "an export of the whole pipeline, from texts on"
        raise ModelError(expected("teacher.name", str(file), relation, remedy))
    tokenizer, limit = load_tokenizer(file.parent, str(file.parent)), max_tokens
    if MAX_TOKENS_KEY in facts:
        limit = int(facts[MAX_TOKENS_KEY])
    if names is None and (file.parent / "config.json").is_file():
        labels = load_config(file.parent, str(file.parent)).id2label
        names = tuple(str(labels[number]) for number in range(len(labels)))

    def ask_tokens(texts: Sequence[str]) -> NamedProbs:
        tokens, rows = tokenization.tokenize(tokenizer, texts, limit), []
        for row in range(len(texts)):
            batch = {k: v.numpy() for k, v in tokens.batch(np.array([row])).items()}
            if EMPTY_INPUT_KEY in facts and not tokens.lengths[row]:
                batch["attention_mask"] = np.zeros_like(batch["input_ids"])
            batch["token_type_ids"] = np.zeros_like(batch["input_ids"])
            feed = {put.name: batch[put.name] for put in inputs}
            rows.append(session.run(None, feed)[0][0])
        answers = np.array(rows, np.float64).reshape(len(texts), -1)
        gives_probabilities = session.get_outputs()[0].name == OUTPUT_NAME
        return names, answers if gives_probabilities else softmax(answers)

    return ask_tokens


def _open_skops(file: Path, max_tokens: int, trusted: tuple[str, ...]) -> PredictFunction:
    """Return what asks a pipeline of scikit-learn; nothing is loaded that nobody trusts."""
    skops = import_optional("skops.io", "skops")
    unknown = sorted(set(skops.get_untrusted_types(file=file)) - set(trusted))
    if unknown:
        relation = "be only those that skops or this table trusts"
        remedy = f"trusted_types = {unknown}, if you know who made the file"
        raise ModelError(expected("types in the file", unknown, relation, remedy))
    pipeline = skops.load(file, trusted=list(trusted))
    if not hasattr(pipeline, "predict_proba"):
        relation = "give probabilities (it has no predict_proba)"
        remedy = "CalibratedClassifierCV around it"
        raise ModelError(expected("teacher.name", str(file), relation, remedy))
    names = tuple(str(name) for name in pipeline.classes_)
    return lambda texts: (names, np.asarray(pipeline.predict_proba(list(texts)), np.float64))


_FILES: dict[str, Callable[[Path, int, tuple[str, ...]], PredictFunction]] = {
    ".onnx": _open_onnx,
    ".skops": _open_skops,
}
