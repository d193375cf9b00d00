"""Releases of a classification teacher's outputs on public samples."""

from collections.abc import Mapping
from typing import ClassVar

from fedkd.errors import ReleaseError
from fedkd.federation.protocol.encoding import check_quantized, is_quantized, prediction_mask
from fedkd.federation.releases.base import (
    FLOATS,
    WITHOUT_MECHANISM,
    ArrayRelease,
    Arrays,
    ArraySpec,
    Protections,
)

MAX_EMBEDDING_DIM = 4096
_PROBS = ArraySpec(FLOATS, ("num_rows", "num_classes"), is_distribution=True)
# These outputs use the teacher's layers, which only DP training protects.
_WITH_TEACHER_LAYERS: Protections = frozenset({None, "dp-training"})


class Probabilities(ArrayRelease):
    """Class probabilities, where an all-zero row marks a missing prediction.

    They may be quantized as described in :mod:`fedkd.federation.protocol.encoding`. The optional
    arrays are for merging different classes, and for instance weights. DP does not cover them.
    """

    kind = "probabilities"
    content = "probabilities"
    reveals = "class probabilities for public samples"
    protected_by = frozenset({None, "heuristic", "dp-training", "noisy-labels"})
    specs: Mapping[str, ArraySpec] = {
        "probs": _PROBS,
        "classes": ArraySpec(
            ("uint8",),
            ("num_classes",),
            protected_by=WITHOUT_MECHANISM,
            is_optional=True,
            reveals="which classes the teacher has",
            content="probabilities",  # It lists the columns that a teacher has any of.
        ),
        # For each class, 1 plus its entry in the teacher's row of a nesting.
        "nesting": ArraySpec(
            ("uint32",),
            ("num_classes",),
            protected_by=WITHOUT_MECHANISM,
            is_optional=True,
            reveals="which classes its `label_map` puts together",
            content="probabilities",  # Such classes have equal columns.
        ),
        "class_prior": ArraySpec(
            FLOATS,
            ("num_classes",),
            is_distribution=True,
            protected_by=WITHOUT_MECHANISM,
            is_optional=True,
            reveals="the client's class frequencies (noise hides small counts, but no class)",
        ),
        "log_odds": ArraySpec(
            FLOATS,
            ("num_rows",),
            protected_by=WITHOUT_MECHANISM,
            is_optional=True,
            reveals="open-set odds (how much each query resembles the client's data)",
        ),
    }

    def layout(self, sent: Arrays) -> Mapping[str, ArraySpec]:
        """Return the arrays of the encoding in use: floats, 8-bit codes or the top k codes."""
        layout = dict(super().layout(sent))
        if "top" in sent:
            layout["probs"] = ArraySpec(("uint8",), ("num_rows", "top_k"))
            layout["top"] = ArraySpec(("uint16",), ("num_rows", "top_k"))
        elif is_quantized(sent):
            layout["probs"] = ArraySpec(("uint8",), _PROBS.shape)
        return layout

    def check_values(self, arrays: Arrays) -> None:
        """Raise ``ReleaseError`` unless every row with a prediction encodes a distribution."""
        probs = arrays["probs"]
        if "classes" in arrays and arrays["classes"].max() != 1:
            raise ReleaseError("$key must mark at least one class with 1.", key="classes")
        if "nesting" in arrays and int(arrays["nesting"].max()) > 2 * len(arrays["nesting"]):
            raise ReleaseError("$key must number the teacher's outputs.", key="nesting")
        if is_quantized(arrays):
            check_quantized(arrays, self.sizes["num_classes"])
        super().check_values({**arrays, "probs": probs[prediction_mask(probs)]})


class Bias(ArrayRelease):
    """The teacher's class distribution on random inputs. Noisy voting does not apply to it."""

    kind = "bias"
    content = "probabilities"
    reveals = "bias vector on random inputs, which reflects the client's class distribution"
    protected_by = frozenset({None, "heuristic", "dp-training"})
    specs: Mapping[str, ArraySpec] = {
        "bias": ArraySpec(FLOATS, ("num_classes",), is_distribution=True)
    }


class Subclasses(ArrayRelease):
    """For each class, a distribution over its LELP pseudo-subclasses."""

    kind = "subclasses"
    content = "embeddings"  # They are projections of embeddings, and need the same consent.
    reveals = "subclass probabilities for public samples"
    protected_by = _WITH_TEACHER_LAYERS
    specs: Mapping[str, ArraySpec] = {
        "subclasses": ArraySpec(
            FLOATS, ("num_rows", "num_classes", "num_subclasses"), is_distribution=True
        )
    }


class Embeddings(ArrayRelease):
    """The input of the teacher's last layer, with its class probabilities."""

    kind = "embeddings"
    content = "embeddings"
    reveals = "embeddings of public samples"
    protected_by = _WITH_TEACHER_LAYERS
    max_sizes: ClassVar[Mapping[str, int]] = {"dim": MAX_EMBEDDING_DIM}
    specs: Mapping[str, ArraySpec] = {
        "embeddings": ArraySpec(FLOATS, ("num_rows", "dim")),
        "probs": _PROBS,
    }


class Masked(ArrayRelease):
    """The wire format of any additive release under secure aggregation: integers modulo 2³²."""

    specs: Mapping[str, ArraySpec] = {"masked": ArraySpec(("uint32",), ("num_rows", "width"))}

    def __init__(self, kind: str, **sizes: int) -> None:
        super().__init__(**sizes)
        self.kind = kind


class MaskedPredictions(ArrayRelease):
    """Weighted class probabilities in fixed point, and a column each for weight and coverage."""

    kind = "masked"
    content = "probabilities"
    reveals = "weighted class probabilities for public samples, masked for secure aggregation"
    protected_by = Probabilities.protected_by
    additive = True
    specs = Masked.specs
