"""A saved student as an ONNX file, which other programs ask for label probabilities."""

from __future__ import annotations

import json
import logging
import shutil
import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedkd._utils.imports import import_optional
from fedkd._utils.seeds import make_rng
from fedkd.errors import ModelError, expected
from fedkd.models import classifier
from fedkd.models.base import (
    CLASS_NAMES_KEY,
    OUTPUT_NAME,
    Classifier,
    ExportableClassifier,
    ExportSpec,
)
from fedkd.models.determinism import single_thread
from fedkd.models.hf.loading import quiet_transformers
from fedkd.models.subclass_head import DEFAULT_LAYOUT, MarginalizedClassifier, OutputLayout
from fedkd.teachers.frozen import FrozenTeacher
from fedkd.training import trainer

OPSET = 20
NUM_PROBE_SAMPLES = 60
SAMPLE_TEXTS = (
    "The service was slow, but the food is very good and I would go there again.",
    "DÉJÀ VU: the naïve café of Ξένος is closed; привет, 漢字! It's re-read_this no. 42½.",
    "a",
    "",
)
TOLERANCE = 1e-4  # how far a probability may be from the student's own


@dataclass(frozen=True)
class ExportResult:
    """An exported student.

    Attributes:
        file: path of the ONNX graph.
        num_samples: on how many rows it was compared with the student.
        max_abs_error: the largest between two probabilities there.
        class_names: in the order of the graph's outputs.
        reads: description of the graph's inputs.
        snippet: example code that builds the inputs.
    """

    file: Path
    num_samples: int
    max_abs_error: float
    class_names: tuple[str, ...]
    reads: str
    snippet: str


def export_onnx(student: Path, file: Path) -> ExportResult:
    """Write a saved classifier as an ONNX graph that gives label probabilities.

    It is there once it has answered as the student does, asked like any finished teacher.

    Args:
        student: its folder.
        file: output path. The model's tokenizer, if any, is saved in the same directory.

    Raises:
        ModelError: the kind of model cannot be exported, a package is missing, answers differ, or
            another model's tokenizer lies there.
    """
    if file.suffix != ".onnx":
        name = file.with_suffix(".onnx").name
        raise ModelError(expected("file", str(file), "be called .onnx at its end", name))
    for package in ("onnxruntime", "onnx", "onnxscript"):
        import_optional(package, "export")
    model, names = classifier.load_classifier(student), classifier.load_class_names(student)
    inner, layout = model, DEFAULT_LAYOUT
    if isinstance(model, MarginalizedClassifier):
        inner, layout = model.inner, model.layout
    if not isinstance(inner, ExportableClassifier):
        relation = "be of a kind that tells its network on tensors"
        remedy = "a student of model = 'bow', 'mlp', 'static', 'encoder' or 'transformer'"
        raise ModelError(expected("student", str(student), relation, remedy))
    network = inner.export_spec()
    with TemporaryDirectory(prefix="fedkd-export-") as folder:
        draft = Path(folder) / file.name
        if network.tokenizer is not None:
            network.tokenizer.save_pretrained(folder)
            _check_place(draft.parent, file)
        draft.write_bytes(
            _graph(network, layout, {CLASS_NAMES_KEY: json.dumps(names), **network.metadata})
        )
        texts = network.probe_texts or probe_texts()
        difference = _compare(model, draft, texts)
        _copy(Path(folder), file)
    return ExportResult(
        file, len(texts), difference, names, network.input_description, network.snippet
    )


class ProbabilityWrapper(nn.Module):
    """A network of logits that answers for labels, whatever outputs it has."""

    def __init__(self, network: nn.Module, layout: OutputLayout) -> None:
        super().__init__()
        self.network, self.layout = network, layout

    def forward(self, *inputs: Tensor) -> Tensor:
        """Return probabilities (rows, labels)."""
        outputs = self.network(*inputs)
        logits = outputs if self.layout == DEFAULT_LAYOUT else self.layout.class_logits(outputs)
        return torch.softmax(logits, dim=1)


def _graph(network: ExportSpec, layout: OutputLayout, facts: dict[str, str]) -> bytes:
    """Return the graph of a network, and before it what makes its inputs of texts, if that is one.

    Args:
        network: from tensors to logits.
        layout: which outputs belong to which label.
        facts: what the file tells about itself.
    """
    axes = ("rows", "tokens")[: network.num_dynamic_axes]
    logging.getLogger("torch.onnx").setLevel(logging.ERROR)  # it misses torchvision
    free = {number: torch.export.Dim(axis) for number, axis in enumerate(axes)}
    try:
        with warnings.catch_warnings(), quiet_transformers():
            warnings.simplefilter("ignore")
            program: Any = torch.onnx.export(
                ProbabilityWrapper(network.module.cpu().eval(), layout),
                tuple(network.example_inputs.values()),
                input_names=list(network.example_inputs),
                output_names=[OUTPUT_NAME],
                dynamic_shapes=(tuple(free for _ in network.example_inputs),),
                opset_version=OPSET,
                dynamo=True,
                verbose=False,
            )
            graph = program.model_proto
    except Exception as error:  # torch has many, for whatever a graph cannot hold
        reason = " ".join(str(error).split())[:160]
        relation = f"be a network that torch exports ({reason})"
        remedy = "a student of another architecture"
        kind = type(network.module).__name__
        raise ModelError(expected("student", kind, relation, remedy)) from error
    onnx = import_optional("onnx", "export")
    if network.preprocessor is not None:
        names = [(name, name) for name in network.example_inputs]
        graph = onnx.compose.merge_models(network.preprocessor(), graph, names)
    onnx.helper.set_model_props(graph, facts)
    content: bytes = graph.SerializeToString()
    return content


def probe_texts() -> list[str]:
    """Return texts in which every kind of model finds something: prose, and made-up words."""
    letters = np.array(list("aeiourstlnmdkp"))
    draw = make_rng(0, "", 0, "probe")
    sizes = draw.integers(1, 9, (NUM_PROBE_SAMPLES, 40))
    made_up = [" ".join("".join(draw.choice(letters, size)) for size in row) for row in sizes]
    return [*SAMPLE_TEXTS, *made_up]


def _compare(model: Classifier, staging_dir: Path, texts: Sequence[str]) -> float:
    """Return the largest difference between two probabilities of student and graph.

    Raises :class:`ModelError` where that is more than rounding.
    """
    with single_thread():
        own = trainer.predict_proba(model, texts)
    _, exported = FrozenTeacher(name=str(staging_dir)).predict_raw(texts)
    difference = float(np.abs(exported - own).max())
    if not difference <= TOLERANCE:
        relation = f"be at most {TOLERANCE:g} away from the student's own"
        remedy = "the releases of torch, onnxscript and onnxruntime that fedkd names"
        raise ModelError(expected("probabilities of the graph", difference, relation, remedy))
    return difference


def _check_place(staging_dir: Path, file: Path) -> None:
    """Raise :class:`ModelError` where the tokenizer of another model lies in the file's folder."""
    for source in staging_dir.iterdir():
        target = file.with_name(source.name)
        if target.is_file() and target.read_bytes() != source.read_bytes():
            relation = f"lie apart from the {target.name} of another model"
            raise ModelError(expected("file", str(file), relation, "a folder of its own"))


def _copy(staging_dir: Path, file: Path) -> None:
    """Put graph, page and tokenizer where they belong."""
    file.parent.mkdir(parents=True, exist_ok=True)
    for source in staging_dir.iterdir():
        shutil.copyfile(source, file.with_name(source.name))
