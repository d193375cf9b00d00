"""Run an exported student with ONNX Runtime, to verify the export.

This reads only the exported files, so it also checks their metadata and tokenizer.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.imports import import_optional
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.table import TableRows
from fedkd.errors import ModelError
from fedkd.models.base import (
    LOWERCASE_KEY,
    MAX_TOKENS_KEY,
    OUTPUT_NAME,
    PAIRS_KEY,
    PROMPT_KEY,
    SPEC_KEY,
)
from fedkd.models.bow.ngrams import as_documents
from fedkd.models.featurized import eval_batches
from fedkd.models.hardware import num_threads
from fedkd.models.hf.allow_list import check_model_dir
from fedkd.models.hf.loading import import_transformers
from fedkd.models.hf.tokenization import tokenize, unpadded_batches
from fedkd.text import normalize

BATCH_SIZE = 16
_Batches = Iterator[tuple[Any, dict[str, Any]]]  # sample indices, and arrays by input name


def predict_onnx(file: Path, samples: Sequence[Any]) -> Float64Array:
    """Return an exported student's probabilities, shape (num_samples, num_classes).

    Raises:
        ModelError: If ONNX Runtime cannot load the file.
    """
    session = _open_session(file)
    if MAX_TOKENS_KEY in session.get_modelmeta().custom_metadata_map:
        batches = _token_batches(session, samples, file.parent)
    else:
        batches = _array_batches(session, samples)
    outputs: dict[int, Any] = {}
    for rows, batch in batches:
        outputs.update(zip(rows, session.run([OUTPUT_NAME], batch)[0], strict=True))
    return np.array([outputs[row] for row in range(len(samples))], np.float64)


def _open_session(file: Path) -> Any:
    runtime = import_optional("onnxruntime")
    options = runtime.SessionOptions()
    options.intra_op_num_threads = num_threads()
    try:
        return runtime.InferenceSession(str(file), options, providers=["CPUExecutionProvider"])
    except Exception as error:  # ONNX Runtime's exceptions have no common base class
        reason = " ".join(str(error).split())[-160:]  # the cause comes last
        message = f"ONNX Runtime cannot load the export $value (…{reason})."
        raise ModelError(message, key="file", value=file.name) from error


def _token_batches(session: Any, samples: Sequence[Any], folder: Path) -> _Batches:
    """Tokenize texts or text pairs with the tokenizer that was exported to ``folder``."""
    metadata = session.get_modelmeta().custom_metadata_map
    names = [node.name for node in session.get_inputs()]
    check_model_dir(folder, str(folder))
    tokenizer = import_transformers().PreTrainedTokenizerFast.from_pretrained(folder)
    limit = int(metadata[MAX_TOKENS_KEY])
    prompt = metadata[PROMPT_KEY]
    texts = _read_texts(metadata, samples)
    if "pair_input_ids" in names:
        for row, pair in enumerate(texts):
            tokens = tokenize(tokenizer, [prompt + text for text in pair], limit)
            fields = tokens.batch(np.arange(2)).values()
            sides = (x.numpy()[[side]] for side in (0, 1) for x in fields)
            yield [row], dict(zip(names, sides, strict=True))
        return
    texts = [prompt + text for text in texts] if prompt else texts
    options = {f"return_{name}": True for name in names if name != "input_ids"}
    for rows, batch in unpadded_batches(tokenizer, texts, BATCH_SIZE, max_length=limit, **options):
        yield rows, {name: batch[name] for name in names}


def _array_batches(session: Any, samples: Sequence[Any]) -> _Batches:
    """Convert table rows, texts or images for a graph that includes their preprocessing."""
    metadata = session.get_modelmeta().custom_metadata_map
    first = session.get_inputs()[0]
    if SPEC_KEY in metadata:
        table = InputSpec(**json.loads(metadata[SPEC_KEY])).read(samples, "inputs")
        assert isinstance(table, TableRows)
        table = table.with_special_numbers(words=True)
        arrays = {node.name: getattr(table, node.name) for node in session.get_inputs()}
    elif LOWERCASE_KEY in metadata:
        texts = list(map(normalize, as_documents(_read_texts(metadata, samples))))
        arrays = {first.name: np.array(texts, object).reshape(-1, *first.shape[1:])}
    else:
        images: Any = InputSpec("image").read(samples, "inputs")
        arrays = {first.name: images.to_array(first.shape[1:])}
    for indices in eval_batches(np.arange(len(samples)), None, BATCH_SIZE):
        yield indices, {name: array[indices] for name, array in arrays.items()}


def _read_texts(metadata: Mapping[str, str], samples: Sequence[Any]) -> Sequence[Any]:
    return InputSpec("pair" if PAIRS_KEY in metadata else "text").read(samples, "inputs")
