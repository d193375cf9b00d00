"""Compute a client's class sums for DP class prototypes."""

from __future__ import annotations

import base64
from functools import partial

import numpy as np

from fedkd._utils.arrays import Float32Array
from fedkd._utils.files import write_json
from fedkd.app.tasks.classification.prototypes import NUM_REFERENCES, frozen_features
from fedkd.errors import PolicyError
from fedkd.federation.privacy.config import get_mechanism
from fedkd.federation.privacy.mechanisms.prototypes import Prototypes
from fedkd.federation.privacy.prototypes import Projection, class_sums
from fedkd.federation.protocol.messages import Fields
from fedkd.federation.protocol.release import Release

from ..client import Client

_ENCODER_TOLERANCE = 0.05  # relative; allows for other hardware and half precision


def exact_sums(client: Client, fields: Fields) -> Release:
    """Return the flattened class sums as one row. The gate or a masked sum must add the noise."""
    mechanism, config = get_mechanism(client.policy), client.config
    if not isinstance(mechanism, Prototypes):
        raise PolicyError("$key $value cannot protect sums.", key="mechanism", value=mechanism.name)
    public = client.check_public_set("transfer", public_id := str(fields["transfer_id"]))
    embed = partial(frozen_features, config.teacher, public)
    projection = _parse_projection(fields, embed(public[:NUM_REFERENCES], client.public_cache_dir))
    data = client.load_private_data("private")
    features, labels = embed(data["inputs"], client.cache_dir), np.asarray(data["label"], np.int64)
    client_level = mechanism.unit == "client"
    sums = class_sums(
        features, labels, len(config.class_names), projection, client_level=client_level
    )
    write_json(client.teacher_dir / "teacher.json", {})  # Later jobs then plan for a replay.
    return Release("class_sums", {"sums": sums.reshape(1, -1)}, public_id, client.label_id, (0, 1))


def _parse_projection(fields: Fields, own: Float32Array) -> Projection:
    """Decode the reference features, mean and components. Refusals use only public data."""
    count, dim = own.shape
    try:
        values = np.frombuffer(base64.b64decode(str(fields["projection"])), "<f4")
        rows = values.reshape(-1, int(fields["num_features"])).astype(np.float64)
    except ValueError:
        rows = np.empty((0, dim))
    if not (0 < len(rows) - count - 1 <= rows.shape[1] and np.isfinite(rows).all()):
        raise PolicyError("$key must be a finite matrix that adds no dimensions.", key="projection")
    tolerance = _ENCODER_TOLERANCE * np.linalg.norm(own)
    if rows.shape[1] != dim or np.linalg.norm(rows[:count] - own) > tolerance:
        message = "This client's $key computes other features than the server's."
        hint = "Use the scenario's [teacher] settings in client.toml."
        raise PolicyError(message, key="teacher", code="encoder_mismatch", hint=hint)
    return Projection(rows[count], rows[count + 1 :].T)
