"""Asks the teachers of a finished run about known members and others, for the audit alone."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedkd.arrays import AnyArray, Float64Array, Int64Array
from fedkd.audit.challenge import ChallengeSet, choose_challenge_set, choose_controls
from fedkd.audit.membership import AttackInputs
from fedkd.audit.shadow_models import shadow_answers
from fedkd.engines.apps import app_module
from fedkd.files import read_rows, write_arrays, write_text
from fedkd.models import Model
from fedkd.progress import Progress
from fedkd.protocol.encoding import decode
from fedkd.run_folder import RunFolder

SUM = "sum"
PROBE = "clients.classification.probe"
_README = """Made by `fedkd audit` after the run, for the audit alone.

probes.npz holds row numbers of private (member/…) and held-out (nonmember/…) rows of each party
and what the teachers would have released for them (answer/…). None of it crossed the wire, and no
server has it: it stands for such rows that a server smuggles into the transfer set.
"""


@dataclass(frozen=True)
class ReceivedAnswers:
    """What the server holds of one party: ``probs`` (rows, labels) for these transfer ``rows``."""

    probs: Float64Array
    rows: Int64Array


def collect_attack_inputs(
    folder: RunFolder,
    homes: Mapping[str, Path],
    answers: Mapping[str, ReceivedAnswers],
    student: Model,
    *,
    shown: Mapping[str, Int64Array],
    most: int,
    seed: int,
    labels: int,
    summed: bool,
) -> dict[str, AttackInputs]:
    """Ask every teacher about every party's challenge set, and keep the answers under ``audit/``.

    Args:
        folder: the seed's run.
        homes: the folders of the parties whose members are known, by name.
        answers: what the server holds, from which shadow models are distilled.
        student: kind of the shadow models.
        shown: the private rows that a finished teacher reads with each text, by party and number.
            Such a teacher is asked about its own party's challenge set alone, for it is slow.
        most: most members of a challenge set.
        seed: the run's seed.
        labels: number of labels.
        summed: whether an attacker sees the sum over parties alone.
    """
    transfer, probe = folder.public_texts("transfer"), app_module(PROBE)
    private = {party: read_rows(home / "private.jsonl") for party, home in homes.items()}
    sizes = [len(rows["text"]) for rows in private.values()]
    sets = {
        party: choose_controls(
            private[party], transfer, examples=shown[party], most=most, seed=seed, party=party
        )
        if party in shown
        else choose_challenge_set(
            private[party],
            read_rows(home / "test.jsonl", missing_ok=True),
            transfer,
            unseen=probe.unseen_rows(home),
            most=most,
            seed=seed,
            party=party,
        )
        for party, home in homes.items()
    }
    texts = [text for challenge in sets.values() for text in challenge.texts]
    ends = np.cumsum([len(challenge.texts) for challenge in sets.values()], dtype=np.int64)
    blocks = [
        slice(end - len(own.texts), end) for end, own in zip(ends, sets.values(), strict=True)
    ]
    teacher_answers = np.zeros((len(homes), len(texts), labels))
    with Progress("asking teachers", len(homes), stage=True) as progress:
        for index, (party, home) in enumerate(homes.items()):
            rows = blocks[index] if party in shown else slice(None)
            if texts[rows]:
                teacher_answers[index, rows] = decode(probe.probe(home, texts[rows]), labels)
            progress.advance(note=party)
    _write_probes(folder.root / "audit", sets, teacher_answers)
    shadows = _ask_shadows(sets, answers, student, transfer, seed=seed, summed=summed)
    inputs = {}
    for index, (party, challenge) in enumerate(sets.items()):
        asked = [i for i, other in enumerate(homes) if i == index or other not in shown]
        block, own = teacher_answers[asked, blocks[index]], asked.index(index)
        weights = [sizes[i] for i in asked]
        inputs[party] = AttackInputs(
            members=len(challenge.members),
            label=challenge.label,
            target=np.average(block, axis=0, weights=weights) if summed else block[own],
            others=block[:0] if summed else np.delete(block, own, axis=0),
            shadows=shadows.get(party, block[:0]),
            pooled=party not in shown,
        )
    return inputs


def _ask_shadows(
    sets: Mapping[str, ChallengeSet],
    answers: Mapping[str, ReceivedAnswers],
    student: Model,
    transfer: Sequence[str],
    *,
    seed: int,
    summed: bool,
) -> dict[str, Float64Array]:
    """Return what shadow models say of each challenge set; parties without answers have none.

    The arguments are those of :func:`collect_attack_inputs`, with the public texts.
    """
    attacked = [party for party, own in sets.items() if party in answers and own.texts]
    shadows = {}
    with Progress("training shadow models", len(attacked), stage=True) as progress:
        for party in attacked:
            shadows[party] = shadow_answers(
                student,
                [transfer[row] for row in answers[party].rows],
                answers[party].probs,
                sets[party].texts,
                seed=seed,
                party=SUM if summed else party,
            )
            progress.advance(note=party)
    return shadows


def _write_probes(
    home: Path, sets: Mapping[str, ChallengeSet], teacher_answers: Float64Array
) -> None:
    write_text(home / "README.txt", _README)
    arrays: dict[str, AnyArray] = {}
    for (party, challenge), answers in zip(sets.items(), teacher_answers, strict=True):
        arrays |= {f"member/{party}": challenge.members, f"nonmember/{party}": challenge.nonmembers}
        arrays[f"answer/{party}"] = answers.astype(np.float32)
    write_arrays(home / "probes.npz", arrays)
