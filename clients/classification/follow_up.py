"""What a teacher answers to a follow-up question, for all transfer rows at once."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from fedkd.arrays import Float16Array, Float64Array
from fedkd.errors import PolicyError, expected, rejected
from fedkd.files import read_json_or_none
from fedkd.models.base import Classifier
from fedkd.models.embeddings import embed, head_weights
from fedkd.models.subclass_distillation import learned_conditionals
from fedkd.protocol.messages import Fields
from fedkd.protocol.party_config import PartyConfig
from fedkd.seeds import seed_for
from fedkd.subclass.assignment import conditionals, project_embeddings
from fedkd.subclass.question import AGREED, Question, decode_membership

from ..party import Party
from ..public_sets import store_values

MOST_CONSENSUSES = 3  # on each question, at a real party: a run that lost parties has another one


def follow_up_values(
    teacher: Classifier, texts: Sequence[str], question: Question, config: PartyConfig
) -> Float64Array:
    """Answer a follow-up question; the teacher's last weights are read and no part of the answer.

    Args:
        teacher: the party's own.
        texts: the transfer set.
        question: what is asked, and the consensus of all teachers on the texts' labels.
        config: gives the name and the seed from which the party draws.
    Returns:
        Subclass probabilities (rows, labels, S) or embeddings (rows, D).
    """
    split, membership = question.split, question.membership.astype(np.float64)
    if question.kind == "subclasses" and split.splitter == "learned":
        return learned_conditionals(teacher, texts, split.subclasses, split.beta)
    embeddings, head = embed(teacher, texts), head_weights(teacher)
    if question.kind == "embeddings":
        return project_embeddings(embeddings, head, split)
    seeded = replace(split, seed=seed_for(config.seed, "", 0, "subclasses"))
    return conditionals(embeddings, head, membership, seeded, config.name)


def store_consensus(party: Party, fields: Fields) -> int:
    """Store a block of the consensus on the transfer rows; return its rows. Blocks may repeat.

    Args:
        party: who is asked.
        fields: the question's ``name``, ``membership`` of the block and ``start``, its first row.
    Raises:
        PolicyError: a real party has taken several for each question that its scenario asks.
        ReleaseError: these are no rows of a consensus on the transfer set.
    """
    folder = _consensus_folder(party.folder, str(fields["name"]))
    if party.config.deployed:
        kind, _, _ = folder.name.partition("-")
        agreed = [question["kind"] for question in read_json_or_none(party.folder / AGREED) or ()]
        most = MOST_CONSENSUSES * agreed.count(kind)
        if len({folder, *folder.parent.glob(f"{kind}-*")}) > most:
            relation, remedy = f"be one of the first {most}", "another seed or configuration"
            raise PolicyError(expected("consensus", "another", relation, remedy))
    block = decode_membership(str(fields["membership"]), len(party.config.labels))
    rows = 0, len(party.public_texts("transfer"))
    store_values(folder, block, int(fields["start"]), rows)
    return len(block)


def read_consensus(folder: Path, name: str) -> Float16Array:
    """Return what has come for a question (rows, labels), in the order of the rows."""
    files = sorted(_consensus_folder(folder, name).glob("*.npy"))
    return np.concatenate([np.load(file) for file in files] or [np.empty((0, 0), np.float16)])


def _consensus_folder(folder: Path, name: str) -> Path:
    if not re.fullmatch(r"[a-z]+-[0-9a-f]{12}", name):
        raise rejected("name", name, "name a question")
    return folder / "consensus" / name
