"""What a teacher answers to a follow-up question, for all transfer rows at once."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float16Array, Float64Array
from fedkd._utils.files import read_json_or_none
from fedkd._utils.seeds import derive_seed
from fedkd.errors import PolicyError, expected, rejected
from fedkd.models.base import Classifier
from fedkd.protocol.client_config import ClientConfig
from fedkd.protocol.messages import Fields
from fedkd.subclass.assignment import project_embeddings, subclass_conditionals
from fedkd.subclass.query import ALLOWED_QUERIES_FILE, FollowUpQuery, decode_membership
from fedkd.training.embeddings import embed, head_weights
from fedkd.training.subclass_distillation import learned_conditionals

from ..client import Client
from ..public_sets import store_array_chunk

MAX_CONSENSUS_VERSIONS = (
    3  # on each question, at a real client: a run that lost clients has another one
)


def compute_follow_up(
    teacher: Classifier, texts: Sequence[str], query: FollowUpQuery, config: ClientConfig
) -> Float64Array:
    """Answer a follow-up question; the teacher's last weights are read and no part of the answer.

    Args:
        teacher: the client's own.
        texts: the transfer set.
        query: what is asked, and the consensus of all teachers on the texts' labels.
        config: gives the name and the seed from which the client draws.
    Returns:
        Subclass probabilities (rows, labels, S) or embeddings (rows, D).
    """
    split, membership = query.split, query.membership.astype(np.float64)
    if query.kind == "subclasses" and split.splitter == "learned":
        return learned_conditionals(teacher, texts, split.subclasses, split.beta)
    embeddings, head = embed(teacher, texts), head_weights(teacher)
    if query.kind == "embeddings":
        return project_embeddings(embeddings, head, split)
    seeded = replace(split, seed=derive_seed(config.seed, "", 0, "subclasses"))
    return subclass_conditionals(embeddings, head, membership, seeded, config.name)


def store_consensus(client: Client, fields: Fields) -> int:
    """Store a block of the consensus on the transfer rows; return its rows. Blocks may repeat.

    Args:
        client: who is asked.
        fields: the question's ``name``, ``membership`` of the block and ``start``, its first row.
    Raises:
        PolicyError: a real client has taken several for each question that its scenario asks.
        ReleaseError: these are no rows of a consensus on the transfer set.
    """
    folder = _consensus_folder(client.folder, str(fields["name"]))
    if client.config.deployed:
        kind, _, _ = folder.name.partition("-")
        agreed = [
            question["kind"]
            for question in read_json_or_none(client.folder / ALLOWED_QUERIES_FILE) or ()
        ]
        most = MAX_CONSENSUS_VERSIONS * agreed.count(kind)
        if len({folder, *folder.parent.glob(f"{kind}-*")}) > most:
            relation, remedy = f"be one of the first {most}", "another seed or configuration"
            raise PolicyError(expected("consensus", "another", relation, remedy))
    block = decode_membership(str(fields["membership"]), len(client.config.class_names))
    rows = 0, len(client.public_texts("transfer"))
    store_array_chunk(folder, block, int(fields["start"]), rows)
    return len(block)


def read_consensus(folder: Path, name: str) -> Float16Array:
    """Return what has come for a question (rows, labels), in the order of the rows."""
    files = sorted(_consensus_folder(folder, name).glob("*.npy"))
    return np.concatenate([np.load(file) for file in files] or [np.empty((0, 0), np.float16)])


def _consensus_folder(folder: Path, name: str) -> Path:
    if not re.fullmatch(r"[a-z]+-[0-9a-f]{12}", name):
        raise rejected("name", name, "name a question")
    return folder / "consensus" / name
