"""Co-distillation at a party: its teacher learns from a digest of what all parties answered."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch.nn import functional as F

from fedkd.arrays import Float32Array, Int64Array
from fedkd.errors import PolicyError, expected, rejected
from fedkd.files import read_json_or_none, write_json
from fedkd.models import Classifier, Model, classifier, parse_model, training
from fedkd.models.determinism import single_thread
from fedkd.models.inputs import Subset
from fedkd.models.label_losses import label_loss
from fedkd.models.training import LossFunction
from fedkd.privacy.mechanisms import mechanism_of
from fedkd.privacy.policy import check_accepts
from fedkd.protocol.messages import Fields
from fedkd.scenario.rounds import Rounds
from fedkd.seeds import seed_for
from fedkd.subclass.question import decode_membership

from ..party import Party
from ..public_sets import store_values
from .finished import finished_teacher
from .pretraining import load_knowing

PERSONAL = "personal.json"
PERSONAL_LINK = "personal"  # in the party's folder
TOLERANCE = 0.01  # of float16 probabilities that sum to one


def check_digest(party: Party, fields: Fields) -> Sequence[str]:
    """Return the texts that a digest is about, for the party at the round that begins with it.

    Raises:
        PolicyError: the party takes no digest, or its mechanism lets no teacher learn from one.
        ReleaseError: the round or the texts are not what it has agreed to.
    """
    rounds, policy = party.config.rounds, party.policy
    if rounds is None or not 0 < party.round < rounds.count:
        raise rejected("round", party.round, "be one that this party has agreed to")
    check_accepts(policy, "accepts_digest", deployed=party.config.deployed)
    mechanism = mechanism_of(policy)
    if finished_teacher(party) is not None or (mechanism.trains_teacher and mechanism.per_release):
        relation = "be one teacher that is trained here, to learn from a digest"
        raise PolicyError(expected("teacher", party.config.teacher.model, relation, "its answers"))
    if not (party.at_round(party.round - 1).home / "teacher.json").is_file():
        raise rejected("teacher", "none", "be trained before it learns from a digest")
    rows = int(fields["first"]), int(fields["last"])
    return party.check_public_set("transfer", str(fields["transfer_id"]), rows)[slice(*rows)]


def store_digest(folder: Path, labels: int, fields: Fields) -> Float32Array | None:
    """Store a block of a digest; return the digest, (rows, labels), once all of it has come.

    Args:
        folder: where the teacher of the round will lie. Blocks may come again.
        labels: how many there are.
        fields: ``probs`` of the block, the number ``start`` of its first row, and ``first`` and
            ``last``, the slice of the transfer set that the whole digest is about.
    Raises:
        ReleaseError: the block holds anything but distributions, or
            :func:`~clients.public_sets.store_values` does not take it.
    """
    block = decode_membership(str(fields["probs"]), labels).astype(np.float32)
    start, first, last = (int(fields[name]) for name in ("start", "first", "last"))
    sums = block.sum(axis=1)
    if not (np.isfinite(block).all() and (block >= 0).all() and (abs(sums - 1) < TOLERANCE).all()):
        raise rejected("digest", "other numbers", "be distributions over the labels")
    stored = store_values(folder / "digest", block / sums[:, None], start, (first, last))
    parts = [part for begin, part in stored.items() if first <= begin <= last - len(part)]
    return None if sum(map(len, parts)) < last - first else np.concatenate(parts)


def learn_digest(party: Party, texts: Sequence[str], digest: Float32Array) -> Classifier | None:
    """Return the party's last teacher after it has learnt a digest, and its private rows again.

    None where a mechanism has trained and saved the teacher itself.

    Args:
        party: at the round that begins with the digest.
        texts: public ones.
        digest: what all say of them, (texts, labels).
    """
    config, rounds = party.config, party.config.rounds or Rounds()
    model = parse_model(config.teacher, "teacher")
    mechanism, last = mechanism_of(party.policy), party.at_round(party.round - 1)
    teacher = load_knowing(last.home / "teacher", texts, party.cache)
    seed = seed_for(config.seed, config.name, party.round, "digest")
    settings = _with_epochs(model, rounds.digest_epochs)
    training.fit(teacher, texts, soft_labels(digest), settings, seed=seed)
    if party.trained.round != party.round:  # private_steps = "first-round"
        return teacher
    rows = party.private_rows("private")
    label, setup = np.asarray(rows["label"], np.int64), party.teacher_setup
    if mechanism.trains_teacher:
        start = party.home / "digested"
        teacher.save(start, config.labels)
        public = party.public_texts("transfer")
        mechanism.fit_teacher(replace(setup, start=start), rows["text"], label, public)
        return None
    # FedMD's revisit phase. It reuses the validation split of the first training.
    settings, cost = _with_epochs(model, rounds.revisit_epochs), np.array(config.ground_cost)
    train, validation = training.split_rows(len(label), model.held_out, setup.seed)
    inputs = training.as_inputs(teacher, rows["text"])
    judge = partial(training.mean_loss, teacher, inputs, label_loss(label, model, cost), validation)
    loss = label_loss(label[train], model, cost)
    training.fit(teacher, Subset(inputs, train), loss, settings, seed=seed, judge=judge)
    return teacher


def choose_personal(party: Party) -> None:
    """Take the party's new teacher as its personal model, unless the last one was clearly better.

    They are judged by the private rows held out from all trainings. Of those that only one of both
    answers rightly, chance alone moves the difference by the root of their number. ``personal`` in
    the party's folder leads to the model.

    Args:
        party: at the round whose teacher was just made.
    """
    last, chosen = party.at_round(party.round - 1), party.round
    rows, mechanism = party.private_rows("private"), mechanism_of(party.policy)
    held_out = mechanism.unseen_rows(party.teacher_setup, rows["text"])
    if len(held_out):
        texts, label = [rows["text"][row] for row in held_out], np.array(rows["label"])[held_out]
        with single_thread():
            new, old = (
                _favourites(replace(party, round=number), texts) == label
                for number in (party.round, personal_round(last))
            )
        lost, gained = int((old & ~new).sum()), int((new & ~old).sum())
        if lost - gained > (lost + gained) ** 0.5:
            chosen = personal_round(last)
    write_json(party.home / PERSONAL, {"round": chosen})
    link = party.folder / PERSONAL_LINK
    link.unlink(missing_ok=True)
    home = replace(party, round=chosen).home / "teacher"
    link.symlink_to(home.relative_to(party.folder), target_is_directory=True)


def _favourites(party: Party, texts: Sequence[str]) -> Int64Array:
    teacher = classifier.load(party.home / "teacher", party.cache)
    return np.asarray(training.predict(teacher, texts).argmax(axis=1), np.int64)


def personal_round(party: Party) -> int:
    """Return the round whose teacher is the party's personal model, up to its present one."""
    chosen = read_json_or_none(party.home / PERSONAL) or {"round": party.round}
    return int(chosen["round"])


def soft_labels(probs: Float32Array) -> LossFunction:
    """Return the mean cross-entropy to distributions (rows, labels) of the whole set."""
    targets = torch.from_numpy(np.ascontiguousarray(probs, np.float32))
    return lambda logits, rows: F.cross_entropy(logits, targets[rows].to(logits.device))


def _with_epochs(model: Model, epochs: int) -> Model:
    return model.model_copy(update={"epochs": epochs, "steps": None})
