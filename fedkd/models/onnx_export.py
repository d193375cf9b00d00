"""Export of a saved student to ONNX."""

import json
import logging
import shutil
import warnings
from dataclasses import asdict, dataclass, replace
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedkd._utils.arrays import FloatArray
from fedkd._utils.compute_settings import RuntimeConfig, use_runtime
from fedkd._utils.file_access import check_writable, foreign_file_error
from fedkd._utils.files import atomic_open
from fedkd._utils.imports import import_optional, require
from fedkd._utils.seeds import make_rng
from fedkd.calibration import Calibration, DecisionRule
from fedkd.data.types.table import TableRows, to_data_schema
from fedkd.data.types.text import TextPairs
from fedkd.errors import ModelError
from fedkd.models import saved_classifier
from fedkd.models.base import (
    CLASS_NAMES_KEY,
    OUTPUT_NAME,
    PAIRS_KEY,
    ExportableClassifier,
    ExportSpec,
)
from fedkd.models.combined import CombinedClassifier
from fedkd.models.determinism import single_thread
from fedkd.models.hardware import full_precision
from fedkd.models.hf.loading import quiet_transformers
from fedkd.models.model_directory import is_private_model, make_model_dir
from fedkd.models.onnx_inference import predict_onnx
from fedkd.models.output_layout import DEFAULT_LAYOUT, OutputLayout
from fedkd.models.personalization.blend import Blend
from fedkd.models.personalization.blended_module import log_probs
from fedkd.models.personalization.classifier import PersonalizedClassifier
from fedkd.models.subclass_head import MarginalizedClassifier
from fedkd.models.training import trainer

OPSET = 20
MAX_EMBEDDED_BYTES = 2**31 - 2**28  # Protobuf's limit is 2 GiB, and the graph needs room too.
MIN_EXTERNAL_BYTES = 256  # Smaller tensors can be shapes, which a runtime needs in the graph.
NUM_PROBE_SAMPLES = 60
SAMPLE_TEXTS = (
    "The service was slow, but the food is very good and I would go there again.",
    "DÉJÀ VU: the naïve café of Ξένος is closed; привет, 漢字! It's re-read_this no. 42½.",
    "a",
    "",
)
TOLERANCE = 1e-4  # maximum absolute error of an exported probability


@dataclass(frozen=True)
class ExportResult:
    """Summary of a verified ONNX export.

    Attributes:
        num_samples: Number of samples on which the export was compared with the student.
        max_abs_error: Largest absolute difference between their probabilities.
        class_names: Class names in output order.
        input_description: Human-readable description of the inputs.
        snippet: Example code that builds the inputs.
    """

    file: Path
    num_samples: int
    max_abs_error: float
    class_names: tuple[str, ...]
    input_description: str
    snippet: str

    def __str__(self) -> str:
        deviation = f"max absolute error {self.max_abs_error:.1g} on {self.num_samples} samples"
        return f"onnx     {self.file}  ({deviation})"


@use_runtime(RuntimeConfig(device="cpu"))
def export_onnx(student: Path, file: Path) -> ExportResult:
    """Export a saved classifier as an ONNX model that outputs class probabilities.

    The file is only written after its predictions have been verified against the student's.
    Both are computed in float32, whatever the student's ``dtype``.

    Args:
        student: Directory of the saved student.
        file: Output path. The model's tokenizer, if any, is saved in the same directory, and so
            are weights that are too large for one ONNX file.

    Raises:
        ModelError: If the model cannot be exported, a package is missing, the predictions differ,
            or another model's tokenizer would be overwritten.
        FedkdError: If ``file`` is not an earlier export.
    """
    check_writable(file)
    check_export_target(file)
    if file.exists() and file.stat().st_size and not _is_exported_student(file):
        raise foreign_file_error(file, "Export to another name or directory.")
    model = saved_classifier.load_classifier(student)
    names = saved_classifier.load_class_names(student)
    inner = model
    layout = DEFAULT_LAYOUT
    blend = None
    if isinstance(model, PersonalizedClassifier) and model.own is None:
        inner = model.student
        blend = model.blend
    if isinstance(inner, MarginalizedClassifier):
        layout = inner.layout
        inner = inner.inner
    if isinstance(inner, CombinedClassifier):
        raise ModelError(
            "The student $value reads both words and an encoder, which has no ONNX export.",
            key="student",
            value=str(student),
            hint="Serve it with `fedkd.load_student` or `fedkd predict`. For ONNX, train it "
            "without `student.encoder`, or with `model = 'encoder'` and that `name`.",
        )
    if not isinstance(inner, ExportableClassifier):
        raise ModelError(
            "The model type of the student $value does not support ONNX export.",
            key="student",
            value=str(student),
            hint="Use a 'bow', 'mlp', 'cnn', 'encoder' or 'transformer' student. To personalize it "
            "without a second model, pass `teacher=None` to `fedkd.personalize`.",
        )
    spec = inner.export_spec()
    texts = spec.probe_texts or probe_texts()
    if getattr(inner, "pairs", False):
        texts = TextPairs(pairwise(filter(None, texts)))
        spec = replace(spec, metadata={**spec.metadata, PAIRS_KEY: "yes"})
    with TemporaryDirectory(prefix="fedkd-export-") as folder:
        staged = Path(folder) / file.name
        if spec.tokenizer is not None:
            spec.tokenizer.save_pretrained(folder)
            _check_no_overwrite(staged.parent, file)
        metadata = {
            CLASS_NAMES_KEY: json.dumps(names),
            "calibration": Calibration.load(student).describe(),
            "decision_rule": json.dumps(asdict(DecisionRule.load(student))),
        }
        write_graph(staged, spec, layout, {**metadata, **spec.metadata}, blend)
        parsed = texts
        if isinstance(texts, TableRows):  # The graph must read raw cells as `predict` does.
            parsed, _ = texts.apply(to_data_schema(texts.schema))
        with single_thread(), full_precision():
            original = trainer.predict_proba(model, parsed)
        exported = predict_onnx(staged, texts)
        difference = check_outputs(exported, original)
        _copy_files(Path(folder), file.parent, private=is_private_model(student))
    return ExportResult(file, len(texts), difference, names, spec.input_description, spec.snippet)


def _is_exported_student(file: Path) -> bool:
    """Return whether a file is an ONNX model with the metadata that every export has."""
    try:
        model = import_optional("onnx").load(file, load_external_data=False)
    except Exception:  # Protobuf has its own exceptions.
        return False
    return {CLASS_NAMES_KEY, "calibration"} <= {entry.key for entry in model.metadata_props}


def _copy_files(source: Path, target: Path, *, private: bool) -> None:
    """Copy a directory's files, for their owner only or else following the umask."""
    make_model_dir(target, private=private)
    permissions = 0o600 if private else 0o666
    for file in source.iterdir():
        with file.open("rb") as original, atomic_open(target / file.name, permissions) as copy:
            shutil.copyfileobj(original, copy)


def check_export_target(file: Path) -> None:
    """Raise :class:`ModelError` if the extension is wrong or an ONNX package is missing."""
    if file.suffix != ".onnx":
        name = file.with_suffix(".onnx").name
        message = "The output file $value must have the extension .onnx."
        raise ModelError(message, key="file", value=str(file), suggestion=name)
    for package in ("onnxscript", "onnx", "onnxruntime"):
        require(package)


class ProbabilityWrapper(nn.Module):
    """Convert logits of classes or subclasses to probabilities, with any site's ``blend``."""

    def __init__(self, network: nn.Module, layout: OutputLayout, blend: Blend | None) -> None:
        super().__init__()
        self.network = network
        self.layout = layout
        self.blend = blend

    def forward(self, *inputs: Tensor) -> Tensor:
        """Return probabilities, shape (batch_size, num_classes)."""
        outputs = self.network(*inputs)
        logits = outputs if self.layout == DEFAULT_LAYOUT else self.layout.class_logits(outputs)
        if self.blend and self.blend.intercept:
            logits = log_probs(logits) + logits.new_tensor(self.blend.intercept)
            logits = logits / (self.blend.temperature or 1.0)
        return torch.softmax(logits, dim=1)


def write_graph(
    file: Path,
    spec: ExportSpec,
    layout: OutputLayout,
    metadata: dict[str, str],
    blend: Blend | None = None,
) -> None:
    """Write the network, its optional preprocessor and the metadata as one ONNX model.

    Args:
        file: The output. Weights that do not fit into it go to its :func:`weights_file`.
        spec: The network and its inputs.
        layout: The arrangement of its outputs.
        metadata: Texts to store in the model, by key.
        blend: A site's intercept and temperature, if any.

    Raises:
        ModelError: If PyTorch cannot export the architecture.
    """
    axes = ("rows", "tokens")[: spec.num_dynamic_axes]
    logging.getLogger("torch.onnx").setLevel(logging.ERROR)  # warns if torchvision is missing
    # A named `Dim` must suit every size, which older PyTorch cannot prove. They are named below.
    dims = dict.fromkeys(range(len(axes)), torch.export.Dim.DYNAMIC)
    try:
        with warnings.catch_warnings(), quiet_transformers():
            warnings.simplefilter("ignore")
            program: Any = torch.onnx.export(
                ProbabilityWrapper(spec.module.cpu().eval(), layout, blend),
                tuple(spec.example_inputs.values()),
                input_names=list(spec.example_inputs),
                output_names=[OUTPUT_NAME],
                dynamic_shapes=(tuple(dims for _ in spec.example_inputs),),
                opset_version=OPSET,
                dynamo=True,
                verbose=False,
            )
            # The nodes' metadata has stack traces, with local paths.
            passes = import_optional("onnxscript.ir.passes.common")
            passes.ClearMetadataAndDocStringPass()(program.model)
    except Exception as error:  # unsupported operations raise many exception types
        reason = " ".join(str(error).split())[:160]
        message = f"PyTorch cannot export the student ({reason}). Try another architecture."
        raise ModelError(message, key="student", value=type(spec.module).__name__) from error
    weights = (value.const_value for value in program.model.graph.initializers.values())
    if sum(weight.nbytes for weight in weights) > MAX_EMBEDDED_BYTES:
        external_data = import_optional("onnxscript.ir").external_data
        external_data.unload_from_model(
            program.model,
            file.parent,
            weights_file(file).name,
            size_threshold_bytes=MIN_EXTERNAL_BYTES,
        )
    graph = program.model_proto
    onnx = import_optional("onnx")
    for value in graph.graph.input:
        for dim, axis in zip(value.type.tensor_type.shape.dim, axes, strict=False):
            dim.dim_param = axis
    graph.graph.output[0].type.tensor_type.shape.dim[0].dim_param = axes[0]
    if spec.preprocessor is not None:
        names = [(name, name) for name in spec.example_inputs]
        first = spec.preprocessor()
        # `merge_models` would look for the weights' file in the working directory.
        graph.graph.CopyFrom(onnx.compose.merge_graphs(first.graph, graph.graph, names))
        domains = {opset.domain for opset in graph.opset_import}
        graph.opset_import.extend(o for o in first.opset_import if o.domain not in domains)
    onnx.helper.set_model_props(graph, metadata)
    file.write_bytes(graph.SerializeToString())


def weights_file(file: Path) -> Path:
    """Return the file beside an ONNX model that holds its weights if they are too large for it."""
    return file.with_name(f"{file.name}.data")


def probe_texts() -> list[str]:
    """Return texts for verifying an export: prose, Unicode edge cases and random words."""
    letters = np.array(list("aeiourstlnmdkp"))
    rng = make_rng(0, "", 0, "probe")
    sizes = rng.integers(1, 9, (NUM_PROBE_SAMPLES, 40))
    synthetic = [" ".join("".join(rng.choice(letters, size)) for size in row) for row in sizes]
    return [*SAMPLE_TEXTS, *synthetic]


def check_outputs(exported: FloatArray, original: FloatArray) -> float:
    """Return the maximum absolute error of an exported model.

    Args:
        exported: The ONNX model's probabilities, shape (num_samples, num_outputs).
        original: The student's probabilities, shape (num_samples, num_outputs).

    Raises:
        ModelError: If the error exceeds the tolerance or is NaN.
    """
    difference = float(np.abs(exported - original).max())
    if not difference <= TOLERANCE:
        raise ModelError(
            f"The ONNX probabilities differ from the student's by $value (limit {TOLERANCE:g}).",
            value=difference,
            code="export_mismatch",
            hint="Install the versions of torch, onnxscript and onnxruntime that fedkd requires.",
        )
    return difference


def _check_no_overwrite(staging_dir: Path, file: Path) -> None:
    for source in staging_dir.iterdir():
        target = file.with_name(source.name)
        if target.is_file() and target.read_bytes() != source.read_bytes():
            raise ModelError(
                f"Exporting to $value would overwrite another model's {target.name}.",
                key="file",
                value=str(file),
                hint="Export to a separate directory.",
            )
