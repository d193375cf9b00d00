"""Teachers that load a trained Transformers, ONNX, scikit-learn or fedkd classifier."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, Literal

import numpy as np
from pydantic import Field

from fedkd._utils.arrays import Float64Array, softmax
from fedkd._utils.files import modification_stamp
from fedkd._utils.imports import import_optional
from fedkd._utils.remote_files import fetch, fetch_input
from fedkd._utils.text import normalize
from fedkd.cache.stages import USED_DEVICES
from fedkd.errors import ModelError, rescope_error_key
from fedkd.models import classifier
from fedkd.models.base import (
    CLASS_NAMES_KEY,
    EMPTY_INPUT_KEY,
    LOWERCASE_KEY,
    MAX_TOKENS_KEY,
    OUTPUT_NAME,
    MaxLength,
)
from fedkd.models.hf import tokenization, transformer_network
from fedkd.models.hf.hub import TOKENIZER_FILES
from fedkd.models.hf.loading import (
    InferenceConfig,
    load_config,
    load_tokenizer,
    resolve_model_dir,
    token_limit,
)
from fedkd.models.mlp import network
from fedkd.models.runtime import default_device, explain_out_of_memory, num_threads
from fedkd.models.serialization import METADATA_FILE
from fedkd.teachers.base import LabelMappedTeacher, parse_predictions
from fedkd.training import trainer

NamedProbs = tuple[tuple[str, ...] | None, Float64Array]
PredictFunction = Callable[[Sequence[str]], NamedProbs]
_ONNX_FILES = (
    *TOKENIZER_FILES,
    "config.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "merges.txt",
)


class FrozenTeacher(InferenceConfig, LabelMappedTeacher):
    """A trained classifier from a Transformers or fedkd directory, or an ONNX or skops file."""

    relative_cost = 1
    is_self_contained = True

    model: Literal["frozen"] = "frozen"
    name: str = Field(
        description="Hugging Face Hub ID or directory of a Transformers classifier, directory of a "
        "fedkd student, or path of an .onnx or .skops file."
    )
    max_length: MaxLength = 128
    trusted_types: tuple[str, ...] = Field(
        (), description="Additional Python types to trust when loading a skops file."
    )

    def files(self) -> Iterable[Path]:
        """Return the model's file or directory, with an ONNX model's tokenizer and weights."""
        path = _locate(self.name)
        patterns = (f"{path.name}?*", "*token*.json", "*config.json", "*.txt", "*.model")
        beside = (file for pattern in patterns for file in sorted(path.parent.glob(pattern)))
        return (path, *beside) if path.suffix == ".onnx" else (path,)

    def predict_raw(self, texts: Sequence[str]) -> NamedProbs:
        """Return the model's class names and its probabilities for each text."""
        path = _locate(self.name)
        version = modification_stamp(path), default_device(), num_threads()
        with rescope_error_key("model.eval_batch_size", "teacher.batch_size"):
            return _open(path, version, self.model_dump_json())(texts)


def _locate(name: str) -> Path:
    path = fetch_input(name)
    if path.suffix == ".onnx":  # Its tokenizer and external weights are in separate files.
        for file in (*_ONNX_FILES, f"{path.name}.data", f"{path.name}_data"):
            fetch(Path(name).with_name(file))
    if path.suffix in (".onnx", ".skops"):
        if path.is_file():
            return path
        raise ModelError(
            "The file $value in $key does not exist.",
            key="teacher.name",
            value=name,
            code="missing_file",
        )
    if path.is_file():
        raise ModelError(
            "$key is $value, but only .onnx and .skops files are loaded: pickles can run any code.",
            key="teacher.name",
            value=name,
            hint="Save the model with `skops.io.dump(model, 'model.skops')` or export it to ONNX.",
            code="unsupported_format",
        )
    return path if (path / METADATA_FILE).is_file() else resolve_model_dir(name)


@lru_cache(maxsize=2)
def _open(path: Path, version: object, settings: str) -> PredictFunction:
    """Load a classifier as a prediction function. ``version`` only invalidates the cache."""
    teacher = FrozenTeacher.model_validate_json(settings)
    if path.suffix == ".onnx":
        return _open_onnx(path, teacher.max_length, teacher.batch_size)
    if path.suffix == ".skops":
        return _open_skops(path, teacher.trusted_types)
    if (path / METADATA_FILE).is_file():
        student, names = classifier.load_classifier(path), classifier.load_class_names(path)
        return lambda texts: (names, trainer.predict_proba(student, texts, teacher.batch_size))
    return _open_transformer(path, teacher.name, teacher)


def _open_transformer(folder: Path, name: str, teacher: FrozenTeacher) -> PredictFunction:
    config, tokenizer = load_config(folder, name), load_tokenizer(folder, name)
    kinds = config.architectures or ["no architecture"]
    if not kinds[0].endswith("ForSequenceClassification") or config.num_labels < 2:
        raise ModelError(
            f"$key must be a classifier with at least two classes, but $value ({kinds[0]}) is not.",
            key="teacher.name",
            value=name,
            hint="Set `model` to 'encoder' or 'transformer' to train a classification head.",
            code="not_a_classifier",
        )
    config.pad_token_id = tokenizer.pad_token_id
    module = teacher.load_on_device(transformer_network.AUTO_CLASS, folder, name, config)
    limit = token_limit(tokenizer, config, teacher.max_length)
    model = transformer_network.TransformerClassifier(
        config.num_labels, tokenizer, module, limit, teacher.dtype, teacher.batch_size
    )
    names = tuple(str(config.id2label[i]) for i in range(config.num_labels))
    return lambda texts: (names, trainer.predict_proba(model, texts))


def _open_onnx(file: Path, max_tokens: int, batch_size: int) -> PredictFunction:
    """Load an ONNX model of strings, vectors or token IDs (with a tokenizer in its directory)."""
    runtime = import_optional("onnxruntime", "onnx")
    options = runtime.SessionOptions()
    options.intra_op_num_threads = num_threads()
    wanted = f"{default_device().type.upper()}ExecutionProvider", "CPUExecutionProvider"
    providers = [name for name in runtime.get_available_providers() if name in wanted]
    try:
        session = runtime.InferenceSession(str(file), options, providers=providers)
    except Exception as error:  # ONNX Runtime's exceptions have no common base class
        reason = " ".join(str(error).split())[-160:]  # the cause comes last
        message = f"Cannot load the ONNX model $value given by $key (…{reason}). Export it again."
        raise ModelError(message, key="teacher.name", value=file.name) from error
    inputs = session.get_inputs()
    size = 1 if inputs[0].shape[:1] == [1] else batch_size

    @explain_out_of_memory("teacher.batch_size")
    def run(feed: dict[str, Any], output: int = 0) -> list[Any]:
        USED_DEVICES.get(set()).add(session.get_providers()[0])
        starts = range(0, len(feed[inputs[0].name]), size)
        batches = ({name: rows[i : i + size] for name, rows in feed.items()} for i in starts)
        return [row for batch in batches for row in session.run(None, batch)[output]]

    metadata = session.get_modelmeta().custom_metadata_map  # written by fedkd's exporter
    names = tuple(json.loads(metadata[CLASS_NAMES_KEY])) if CLASS_NAMES_KEY in metadata else None
    if [node.type for node in inputs] == ["tensor(string)"]:
        # Models exported from scikit-learn take strings of shape (n, 1) or (n,).
        shape = (-1, 1) if len(inputs[0].shape) == 2 else (-1,)

        def predict_texts(texts: Sequence[str]) -> NamedProbs:
            texts = [normalize(text) for text in texts] if LOWERCASE_KEY in metadata else texts
            column = np.array(texts, object).reshape(shape)
            output_names, probs = parse_predictions(run({inputs[0].name: column}, -1))
            return output_names or names, probs

        return predict_texts
    if [node.name for node in inputs] == ["vectors"]:
        parse, width = network.parse_vectors, inputs[0].shape[1]
        return lambda texts: (names, np.array(run({"vectors": parse(texts, width)}), np.float64))
    if "input_ids" not in {node.name for node in inputs}:
        raise ModelError(
            f"The ONNX model $value must take text or input_ids, not {[i.name for i in inputs]}.",
            key="teacher.name",
            value=str(file),
            hint="Export the whole pipeline, including text preprocessing.",
        )
    tokenizer = load_tokenizer(file.parent, str(file.parent))
    limit = int(metadata.get(MAX_TOKENS_KEY, max_tokens))
    if names is None and (file.parent / "config.json").is_file():
        labels = load_config(file.parent, str(file.parent)).id2label
        names = tuple(str(labels[i]) for i in range(len(labels)))

    def predict_tokens(texts: Sequence[str]) -> NamedProbs:
        tokens, rows = tokenization.tokenize(tokenizer, texts, limit), dict[int, object]()
        lengths = tokens.lengths
        # Equally long texts need no padding, which an arbitrary graph may not ignore.
        for indices in (np.flatnonzero(lengths == length) for length in np.unique(lengths)):
            batch = {k: v.numpy() for k, v in tokens.batch(indices).items()}
            if EMPTY_INPUT_KEY in metadata and not lengths[indices[0]]:
                batch["attention_mask"] = np.zeros_like(batch["input_ids"])
            batch["token_type_ids"] = np.zeros_like(batch["input_ids"])
            feed = {node.name: batch[node.name] for node in inputs}
            rows.update(zip(indices, run(feed), strict=True))
        outputs = np.array([rows[i] for i in sorted(rows)], np.float64).reshape(len(texts), -1)
        gives_probabilities = session.get_outputs()[0].name == OUTPUT_NAME
        return names, outputs if gives_probabilities else softmax(outputs)

    return predict_tokens


def _open_skops(file: Path, trusted: tuple[str, ...]) -> PredictFunction:
    """Load a scikit-learn pipeline from a skops file, refusing untrusted types."""
    skops = import_optional("skops.io", "skops")
    unknown = sorted(set(skops.get_untrusted_types(file=file)) - set(trusted))
    if unknown:
        message = "The skops file has untrusted types $value. If you trust it, add them to $key."
        raise ModelError(message, key="teacher.trusted_types", value=unknown)
    pipeline = skops.load(file, trusted=list(trusted))
    if not hasattr(pipeline, "predict_proba"):
        message = "The model $value has no `predict_proba`. Wrap it in `CalibratedClassifierCV`."
        raise ModelError(message, key="teacher.name", value=str(file))
    names = tuple(str(name) for name in pipeline.classes_)
    return lambda texts: (names, np.asarray(pipeline.predict_proba(list(texts)), np.float64))
