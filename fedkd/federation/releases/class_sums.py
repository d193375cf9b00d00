"""Per-class sums of frozen features, from which the server fits class prototypes."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import ClassVar, Literal

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array, FloatArray
from fedkd.errors import PolicyError
from fedkd.federation.privacy.public_features import frozen_features
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.releases.base import FRAMING_BYTES, Arrays, Protections
from fedkd.federation.releases.statistic import PrivateData, Query, Shapes, Statistic
from fedkd.generators.prototypes import SENSITIVITY, Projection, class_sums

NUM_REFERENCES = 4  # Leading transfer samples, on which two encoders must agree.
_ENCODER_TOLERANCE = 0.05  # relative; allows for other hardware and half precision


class ClassSums(Statistic):
    """Class sizes and per-class sums of projected features, which replace the teachers."""

    name: Literal["class_sums"] = "class_sums"

    reveals: ClassVar[str] = "class sizes and per-class sums of private samples' features"
    protected_by: ClassVar[Protections] = frozenset({None, "noisy-sums"})
    parameter_names = ("projection", "num_features")

    def shapes(self, query: Query) -> Shapes:
        """Declare one row per class, with its scaled size in the first column."""
        dim = len(_decode_rows(query.parameters)) - NUM_REFERENCES - 1
        return {"sums": (query.num_classes, 1 + dim)}

    def sensitivity(self, query: Query) -> float:
        """Return the norm to which each sample is scaled after the projection."""
        return SENSITIVITY

    def compute(self, data: PrivateData, query: Query) -> Mapping[str, AnyArray]:
        """Project and sum the features. Refusals depend only on public data.

        Raises:
            PolicyError: If the projection is invalid, or the server computes other features.
        """
        public = query.public
        rows = _decode_rows(query.parameters)
        own = frozen_features(data.teacher, public, public[:NUM_REFERENCES], data.public_cache_dir)
        own = np.resize(own, (NUM_REFERENCES, own.shape[1]))  # Tiny public sets repeat.
        references = rows[:NUM_REFERENCES]
        tolerance = _ENCODER_TOLERANCE * np.linalg.norm(own)
        if references.shape != own.shape or np.linalg.norm(references - own) > tolerance:
            message = "This client's $key computes other features than the server's."
            hint = "Use the scenario's [teacher] settings in client.toml."
            raise PolicyError(message, key="teacher", code="encoder_mismatch", hint=hint)
        projection = Projection(rows[NUM_REFERENCES], rows[NUM_REFERENCES + 1 :].T)
        features = frozen_features(data.teacher, public, data.inputs, data.cache_dir)
        return {"sums": class_sums(features, data.labels, query.num_classes, projection)}

    def replay_key(self, query: Query) -> str:
        """Ignore the projection, whose last bits differ between jobs on the same transfer set."""
        return ""

    def conform(self, arrays: Arrays, query: Query) -> Arrays:
        """Crop or pad a replay from an earlier job, with more or fewer of the same components."""
        sums = arrays.get("sums")
        if sums is None or sums.ndim != 2 or len(sums) != query.num_classes:
            return arrays
        _, width = self.shapes(query)["sums"]
        padding = max(0, width - sums.shape[1])
        return {**arrays, "sums": np.pad(sums[:, :width], ((0, 0), (0, padding)))}

    def max_reply_bytes(self, query: Query) -> int:
        """Allow for a replay with all components."""
        return FRAMING_BYTES + 8 * query.num_classes * (1 + int(query.parameters["num_features"]))


def projection_parameters(public: FloatArray, projection: Projection) -> Fields:
    """Encode a projection and the first few public features as request fields.

    Args:
        public: Features of the transfer set, shape (num_samples, num_features).
        projection: The projection that was fitted to them.
    """
    references = np.resize(public[:NUM_REFERENCES], (NUM_REFERENCES, public.shape[1]))
    rows = np.vstack([references, projection.mean, projection.matrix.T], dtype="<f4")
    return {"num_features": rows.shape[1], "projection": base64.b64encode(rows.tobytes()).decode()}


def _decode_rows(parameters: Fields) -> Float64Array:
    """Decode the reference features, mean and components, shape (num_rows, num_features)."""
    try:
        values = np.frombuffer(base64.b64decode(str(parameters["projection"])), "<f4")
        rows = values.reshape(-1, int(parameters["num_features"])).astype(np.float64)
    except (KeyError, ValueError):
        rows = np.empty((0, 0))
    dim = len(rows) - NUM_REFERENCES - 1
    if not (0 < dim <= rows.shape[1] and np.isfinite(rows).all()):
        raise PolicyError("$key must be a finite matrix that adds no dimensions.", key="projection")
    return rows
