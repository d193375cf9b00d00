"""Asks the teachers of a finished run about known members and others, for the audit alone."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array
from fedkd._utils.files import read_rows, write_arrays, write_text
from fedkd._utils.progress import Progress
from fedkd.audit.challenge import ChallengeSet, sample_challenge_set, sample_few_shot_challenge
from fedkd.audit.membership import AttackInputs
from fedkd.audit.shadow_models import shadow_predictions
from fedkd.engines.apps import import_app_module
from fedkd.models import TrainableModel
from fedkd.protocol.encoding import decode
from fedkd.run_directory import RunDirectory

AGGREGATE_NAME = "sum"
PROBE_MODULE = "clients.classification.probe"
_README = """Made by `fedkd audit` after the run, for the audit alone.

probes.npz holds row numbers of private (member/…) and held-out (nonmember/…) rows of each client
and what the teachers would have released for them (probs/…). None of it crossed the wire, and no
server has it: it stands for such rows that a server smuggles into the transfer set.
"""


@dataclass(frozen=True)
class ReceivedPredictions:
    """What the server holds of one client: ``probs`` (rows, labels) for these transfer ``indices``."""

    probs: Float64Array
    indices: Int64Array


def collect_attack_inputs(
    folder: RunDirectory,
    client_dirs: Mapping[str, Path],
    predictions: Mapping[str, ReceivedPredictions],
    student: TrainableModel,
    *,
    few_shot: Mapping[str, Int64Array],
    max_samples: int,
    seed: int,
    num_classes: int,
    secure_aggregation: bool,
) -> dict[str, AttackInputs]:
    """Ask every teacher about every client's challenge set, and keep the answers under ``audit/``.

    Args:
        folder: the seed's run.
        client_dirs: the folders of the clients whose members are known, by name.
        predictions: what the server holds, from which shadow models are distilled.
        student: kind of the shadow models.
        few_shot: the private rows that a finished teacher reads with each text, by client and number.
            Such a teacher is asked about its own client's challenge set alone, for it is slow.
        max_samples: most members of a challenge set.
        seed: the run's seed.
        num_classes: number of labels.
        secure_aggregation: whether an attacker sees the sum over clients alone.
    """
    transfer, probe = folder.public_texts("transfer"), import_app_module(PROBE_MODULE)
    private = {client: read_rows(home / "private.jsonl") for client, home in client_dirs.items()}
    sizes = [len(rows["text"]) for rows in private.values()]
    sets = {
        client: sample_few_shot_challenge(
            private[client],
            transfer,
            examples=few_shot[client],
            max_samples=max_samples,
            seed=seed,
            client=client,
        )
        if client in few_shot
        else sample_challenge_set(
            private[client],
            read_rows(home / "test.jsonl", missing_ok=True),
            transfer,
            unseen=probe.validation_indices(home),
            max_samples=max_samples,
            seed=seed,
            client=client,
        )
        for client, home in client_dirs.items()
    }
    texts = [text for challenge in sets.values() for text in challenge.texts]
    ends = np.cumsum([len(challenge.texts) for challenge in sets.values()], dtype=np.int64)
    blocks = [
        slice(end - len(own.texts), end) for end, own in zip(ends, sets.values(), strict=True)
    ]
    teacher_answers = np.zeros((len(client_dirs), len(texts), num_classes))
    with Progress("asking teachers", len(client_dirs), stage=True) as progress:
        for index, (client, home) in enumerate(client_dirs.items()):
            rows = blocks[index] if client in few_shot else slice(None)
            if texts[rows]:
                teacher_answers[index, rows] = decode(probe.probe(home, texts[rows]), num_classes)
            progress.advance(postfix=client)
    _write_probes(folder.root / "audit", sets, teacher_answers)
    shadows = _ask_shadows(
        sets, predictions, student, transfer, seed=seed, secure_aggregation=secure_aggregation
    )
    inputs = {}
    for index, (client, challenge) in enumerate(sets.items()):
        asked = [i for i, other in enumerate(client_dirs) if i == index or other not in few_shot]
        block, own = teacher_answers[asked, blocks[index]], asked.index(index)
        weights = [sizes[i] for i in asked]
        inputs[client] = AttackInputs(
            num_members=len(challenge.members),
            label=challenge.label,
            target_probs=np.average(block, axis=0, weights=weights)
            if secure_aggregation
            else block[own],
            other_probs=block[:0] if secure_aggregation else np.delete(block, own, axis=0),
            shadow_probs=shadows.get(client, block[:0]),
            pooled=client not in few_shot,
        )
    return inputs


def _ask_shadows(
    sets: Mapping[str, ChallengeSet],
    predictions: Mapping[str, ReceivedPredictions],
    student: TrainableModel,
    transfer: Sequence[str],
    *,
    seed: int,
    secure_aggregation: bool,
) -> dict[str, Float64Array]:
    """Return what shadow models say of each challenge set; clients without answers have none.

    The arguments are those of :func:`collect_attack_inputs`, with the public texts.
    """
    attacked = [client for client, own in sets.items() if client in predictions and own.texts]
    shadows = {}
    with Progress("training shadow models", len(attacked), stage=True) as progress:
        for client in attacked:
            shadows[client] = shadow_predictions(
                student,
                [transfer[row] for row in predictions[client].indices],
                predictions[client].probs,
                sets[client].texts,
                seed=seed,
                client=AGGREGATE_NAME if secure_aggregation else client,
            )
            progress.advance(postfix=client)
    return shadows


def _write_probes(
    home: Path, sets: Mapping[str, ChallengeSet], teacher_probs: Float64Array
) -> None:
    write_text(home / "README.txt", _README)
    arrays: dict[str, AnyArray] = {}
    for (client, challenge), answers in zip(sets.items(), teacher_probs, strict=True):
        arrays |= {
            f"member/{client}": challenge.members,
            f"nonmember/{client}": challenge.nonmembers,
        }
        arrays[f"probs/{client}"] = answers.astype(np.float32)
    write_arrays(home / "probes.npz", arrays)
