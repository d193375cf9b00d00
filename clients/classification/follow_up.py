"""Handle server requests for a teacher's embeddings or LELP pseudo-subclass probabilities."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float16Array, Float64Array
from fedkd._utils.files import read_json_or_none, write_json
from fedkd.errors import PolicyError, ReleaseError
from fedkd.federation.protocol.client_config import ClientConfig, read_allowed_queries
from fedkd.federation.protocol.fields import Fields
from fedkd.methods.subclass.query import (
    FollowUpQuery,
    decode_membership,
    follow_up_response,
)
from fedkd.models.base import Classifier
from fedkd.models.training.embeddings import embed, head_weights
from fedkd.models.training.subclass_distillation import learned_conditionals

from ..client import Client
from ..public_sets import store_array_chunk

MAX_CONSENSUS_VERSIONS = 3  # Per query in a deployment. Client dropouts change the consensus.
SERVED_QUERIES_FILE = "answered.json"


def compute_follow_up(
    teacher: Classifier, inputs: Sequence[Any], query: FollowUpQuery, config: ClientConfig
) -> Float64Array:
    """Compute a teacher's LELP pseudo-subclass probabilities or embeddings for the server.

    Args:
        teacher: The trained teacher.
        inputs: Samples of the transfer set.
        query: The kind of output, its settings and the consensus soft labels.
        config: The client's settings, for its name and seed.

    Returns:
        Subclass probabilities of shape (num_samples, num_classes, num_subclasses), or embeddings
        of shape (num_samples, embedding_dim).
    """
    split = query.split
    if query.kind == "subclasses" and split.splitter == "learned":
        return learned_conditionals(teacher, inputs, split.subclasses, split.beta)
    embeddings = embed(teacher, inputs)
    head = head_weights(teacher)
    return follow_up_response(query, embeddings, head, config.name, config.seed)


def store_consensus(client: Client, fields: Fields) -> int:
    """Store soft labels for a LELP pseudo-subclass or embedding request; return their count.

    Raises:
        PolicyError: If a deployed client has received too many versions of the consensus.
        ReleaseError: If the query name or the chunk is invalid.
    """
    folder = _consensus_folder(client.folder, str(fields["name"]))
    if client.config.deployed:
        kind, _, _ = folder.name.partition("-")
        allowed = read_allowed_queries(client.folder)
        limit = MAX_CONSENSUS_VERSIONS * sum(query["kind"] == kind for query in allowed)
        if len({folder, *folder.parent.glob(f"{kind}-*")}) > limit:
            raise PolicyError(
                f"This client accepts at most {limit} sets of ensemble soft labels per query.",
                key="consensus",
                hint="Submit a new job.",
            )
    chunk = decode_membership(str(fields["membership"]), len(client.config.class_names))
    row_range = 0, len(client.public_inputs("transfer"))
    store_array_chunk(folder, chunk, int(fields["start"]), row_range)
    return len(chunk)


def admit_query(client: Client, query: FollowUpQuery) -> None:
    """Count a deployed client's consensus against the one approved query that it is used for.

    A stored consensus does not name its split, so :func:`store_consensus` only limits their total.

    Raises:
        PolicyError: If this split was already served for too many versions of the consensus.
    """
    fields = {"kind": query.kind, **query.split.to_fields()}
    limit = MAX_CONSENSUS_VERSIONS * read_allowed_queries(client.folder).count(fields)
    file = client.folder / "consensus" / SERVED_QUERIES_FILE
    served = read_json_or_none(file) or {}
    if query.name in served:
        return
    if list(served.values()).count(fields) >= limit:
        message = f"This client serves a query for at most {limit} sets of ensemble soft labels."
        raise PolicyError(message, key="consensus", hint="Submit a new job.")
    write_json(file, served | {query.name: fields})


def read_consensus(folder: Path, name: str) -> Float16Array:
    """Return the soft labels received so far for a LELP pseudo-subclass or embedding request."""
    files = sorted(_consensus_folder(folder, name).glob("*.npy"))
    return np.concatenate([np.load(file) for file in files] or [np.empty((0, 0), np.float16)])


def _consensus_folder(folder: Path, name: str) -> Path:
    if not re.fullmatch(r"[a-z]+-[0-9a-f]{12}", name):
        raise ReleaseError("Invalid embedding or LELP request name $value.", key="name", value=name)
    return folder / "consensus" / name
