"""Inference with ONNX classifiers of strings, table rows or token IDs."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, softmax
from fedkd._utils.cache.stages import USED_DEVICES
from fedkd._utils.imports import import_optional
from fedkd._utils.runtime import default_device
from fedkd._utils.text import normalize
from fedkd.data.types.spec import InputSpec
from fedkd.errors import ModelError
from fedkd.models.base import (
    CLASS_NAMES_KEY,
    LOWERCASE_KEY,
    MAX_TOKENS_KEY,
    PAIRS_KEY,
    PROMPT_KEY,
    SPEC_KEY,
)
from fedkd.models.bow.ngrams import as_documents
from fedkd.models.hf.allow_list import check_model_dir
from fedkd.models.hf.hub import TOKENIZER_FILES, find_dir_with
from fedkd.models.hf.loading import import_transformers, load_config, load_tokenizer, token_limit
from fedkd.models.hf.tokenization import tokenize, unpadded_batches
from fedkd.models.inputs import eval_batches
from fedkd.models.runtime import explain_out_of_memory, num_threads
from fedkd.models.teachers.base import TOLERANCE, parse_predictions

_TOKEN_INPUTS = {"input_ids", "attention_mask", "token_type_ids"}
_PROBABILITIES = re.compile(r"(?<!log)(?<!log_)prob", re.IGNORECASE)


class OnnxClassifier:
    """An ONNX Runtime session, with the tokenizer and class names that are saved beside it.

    Raises:
        ModelError: If the file is unreadable, or its inputs or outputs are not a classifier's.
    """

    def __init__(self, file: Path, max_tokens: int | None, batch_size: int) -> None:
        self.session = _open_session(file)
        self.metadata = self.session.get_modelmeta().custom_metadata_map  # of fedkd's exporter
        self.names = tuple(json.loads(self.metadata.get(CLASS_NAMES_KEY, "[]"))) or None
        self.inputs = {node.name: node.type[7:-1] for node in self.session.get_inputs()}
        self.shape = [n if isinstance(n, int) else None for n in self.session.get_inputs()[0].shape]
        self.batch_size = (self.shape and self.shape[0]) or batch_size
        self.output = _choose_output(self.session.get_outputs(), file)
        kinds = list(self.inputs.values())
        fields = {name.removeprefix("pair_") for name in self.inputs}
        if "input_ids" in self.inputs and fields <= _TOKEN_INPUTS:
            self._load_tokenizer(file.parent, max_tokens)
        elif kinds not in (["string"], ["uint8"]) and SPEC_KEY not in self.metadata:
            message = f"The ONNX model $value must take text or input_ids, not {list(self.inputs)}."
            hint = "Export the whole pipeline, including text preprocessing."
            raise ModelError(message, key="teacher.name", value=str(file), hint=hint)

    def _load_tokenizer(self, folder: Path, max_tokens: int | None) -> None:
        if MAX_TOKENS_KEY in self.metadata:  # fedkd's exports use tokenizer.json as it is
            check_model_dir(folder, str(folder))
            self.tokenizer = import_transformers().PreTrainedTokenizerFast.from_pretrained(folder)
            self.limit = int(self.metadata[MAX_TOKENS_KEY])
            return
        if folder.name == "onnx" and not find_dir_with(folder, TOKENIZER_FILES):
            folder = folder.parent
        config = import_transformers().PretrainedConfig()
        if (folder / "config.json").is_file():
            config = load_config(folder, str(folder))
            self.names = self.names or tuple(str(n) for _, n in sorted(config.id2label.items()))
        self.tokenizer = load_tokenizer(folder, str(folder))
        fixed_length = self.shape[-1] if self.shape else None
        self.limit = fixed_length or token_limit(self.tokenizer, config, max_tokens)

    @explain_out_of_memory("teacher.batch_size")
    def predict(self, texts: Sequence[str]) -> tuple[tuple[str, ...] | None, Float64Array]:
        """Return the class names, if known, and probabilities, shape (num_texts, num_classes)."""
        USED_DEVICES.get(set()).add(self.session.get_providers()[0])
        outputs: dict[int, Any] = {}
        for rows, batch in self._batches(texts):
            fixed_size = self.shape[0] if self.shape else None
            size = fixed_size or len(rows)  # fills a fixed-size batch
            feed = {name: np.resize(v, (size, *v.shape[1:])) for name, v in batch.items()}
            outputs.update(zip(rows, self.session.run([self.output], feed)[0], strict=False))
        names, scores = parse_predictions([outputs[row] for row in range(len(texts))])
        scores = scores.reshape(len(texts), -1)
        is_normalized = scores.min() >= 0 and np.allclose(scores.sum(axis=1), 1, atol=TOLERANCE)
        is_final = is_normalized or _PROBABILITIES.search(self.output)
        return names or self.names, scores if is_final else softmax(scores)

    def _batches(self, texts: Sequence[str]) -> Iterator[tuple[Any, dict[str, Any]]]:
        width: Any = self.shape[1] if self.shape[1:] else None
        prompt = self.metadata.get(PROMPT_KEY, "")
        if self.metadata.keys() & {PROMPT_KEY, LOWERCASE_KEY}:  # a text model exported by fedkd
            texts = InputSpec("pair" if PAIRS_KEY in self.metadata else "text").read(
                texts, "inputs"
            )
        if "pair_input_ids" in self.inputs:
            for row, pair in enumerate(texts):
                tokens = tokenize(self.tokenizer, [prompt + text for text in pair], self.limit)
                fields = tokens.batch(np.arange(2)).values()
                sides = (x.numpy()[[side]] for side in (0, 1) for x in fields)
                yield [row], dict(zip(self.inputs, sides, strict=True))
            return
        if "input_ids" in self.inputs:
            texts = [prompt + text for text in texts] if prompt else texts
            options: dict[str, Any] = {f"return_{n}": True for n in self.inputs if n != "input_ids"}
            options["max_length"] = width or self.limit
            options["padding"] = "max_length" if width else False
            for rows, batch in unpadded_batches(self.tokenizer, texts, self.batch_size, **options):
                types = ((n, "float32" if t == "float" else t) for n, t in self.inputs.items())
                yield rows, {name: batch[name].astype(kind) for name, kind in types}
            return
        if SPEC_KEY in self.metadata:
            table = InputSpec(**json.loads(self.metadata[SPEC_KEY])).read(texts, "inputs")
            arrays = {name: getattr(table, name) for name in self.inputs}
        elif "uint8" in self.inputs.values():
            images: Any = InputSpec("image").read(texts, "inputs")
            arrays = dict.fromkeys(self.inputs, images.to_array(self.shape[1:]))
        else:  # Models exported from scikit-learn take strings of shape (n, 1) or (n,).
            if LOWERCASE_KEY in self.metadata:
                texts = list(map(normalize, as_documents(texts)))
            values = np.array(texts, object).reshape((-1, 1) if self.shape[1:] else -1)
            arrays = dict.fromkeys(self.inputs, values)
        for indices in eval_batches(np.arange(len(texts)), None, self.batch_size):
            yield indices, {name: array[indices] for name, array in arrays.items()}


def _open_session(file: Path) -> Any:
    runtime = import_optional("onnxruntime")
    options = runtime.SessionOptions()
    options.intra_op_num_threads = num_threads()
    wanted = f"{default_device().type.upper()}ExecutionProvider", "CPUExecutionProvider"
    providers = [name for name in runtime.get_available_providers() if name in wanted]
    try:
        return runtime.InferenceSession(str(file), options, providers=providers)
    except Exception as error:  # ONNX Runtime's exceptions have no common base class
        reason = " ".join(str(error).split())[-160:]  # the cause comes last
        message = f"Cannot load the ONNX model $value given by $key (…{reason}). Export it again."
        raise ModelError(message, key="teacher.name", value=file.name) from error


def _choose_output(nodes: Sequence[Any], file: Path) -> str:
    """Return the name of the class scores, skipping predicted labels and hidden states."""
    nodes = [n for n in nodes if re.search("float|double", n.type) and len(n.shape) in (0, 2)]
    for pattern in (_PROBABILITIES, "(?i)logit", "(?i)score|softmax", ""):
        found = [node.name for node in nodes if re.search(pattern, node.name)]
        if len(found) == 1:
            return str(found[0])
    message = "The ONNX model $value needs one output named 'logits' or 'probabilities'."
    raise ModelError(message, key="teacher.name", value=str(file), code="not_a_classifier")
