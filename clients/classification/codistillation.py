"""Co-distillation at a client: its teacher learns from a digest of what all clients answered."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch.nn import functional as F

from fedkd._utils.arrays import Float32Array, Int64Array
from fedkd._utils.files import read_json_or_none, write_json
from fedkd._utils.seeds import derive_seed
from fedkd.errors import PolicyError, expected, rejected
from fedkd.models import Classifier, TrainableModel, classifier, parse_model
from fedkd.models.determinism import single_thread
from fedkd.models.inputs import Subset
from fedkd.privacy.mechanisms import get_mechanism
from fedkd.privacy.policy import check_accepts
from fedkd.protocol.messages import Fields
from fedkd.scenario.rounds import RoundsConfig
from fedkd.subclass.query import decode_membership
from fedkd.training import trainer
from fedkd.training.label_losses import supervised_loss
from fedkd.training.trainer import LossFunction

from ..client import Client
from ..public_sets import store_array_chunk
from .pretrained import get_pretrained_teacher
from .pretraining import load_with_extended_vocab

PERSONALIZED_FILE = "personal.json"
PERSONALIZED_LINK = "personal"  # in the client's folder
TOLERANCE = 0.01  # of float16 probabilities that sum to one


def check_consensus_request(client: Client, fields: Fields) -> Sequence[str]:
    """Return the texts that a digest is about, for the client at the round that begins with it.

    Raises:
        PolicyError: the client takes no digest, or its mechanism lets no teacher learn from one.
        ReleaseError: the round or the texts are not what it has agreed to.
    """
    rounds, policy = client.config.rounds, client.policy
    if rounds is None or not 0 < client.round < rounds.count:
        raise rejected("round", client.round, "be one that this client has agreed to")
    check_accepts(policy, "allow_codistillation", deployed=client.config.deployed)
    mechanism = get_mechanism(policy)
    if get_pretrained_teacher(client) is not None or (
        mechanism.trains_teacher and mechanism.spends_per_release
    ):
        relation = "be one teacher that is trained here, to learn from a digest"
        raise PolicyError(expected("teacher", client.config.teacher.model, relation, "its answers"))
    if not (client.at_round(client.round - 1).round_dir / "teacher.json").is_file():
        raise rejected("teacher", "none", "be trained before it learns from a digest")
    rows = int(fields["first"]), int(fields["last"])
    return client.check_public_set("transfer", str(fields["transfer_id"]), rows)[slice(*rows)]


def store_consensus_chunk(folder: Path, num_classes: int, fields: Fields) -> Float32Array | None:
    """Store a block of a digest; return the digest, (rows, labels), once all of it has come.

    Args:
        folder: where the teacher of the round will lie. Blocks may come again.
        num_classes: how many there are.
        fields: ``probs`` of the block, the number ``start`` of its first row, and ``first`` and
            ``last``, the slice of the transfer set that the whole digest is about.
    Raises:
        ReleaseError: the block holds anything but distributions, or
            :func:`~clients.public_sets.store_array_chunk` does not take it.
    """
    block = decode_membership(str(fields["probs"]), num_classes).astype(np.float32)
    start, first, last = (int(fields[name]) for name in ("start", "first", "last"))
    sums = block.sum(axis=1)
    if not (np.isfinite(block).all() and (block >= 0).all() and (abs(sums - 1) < TOLERANCE).all()):
        raise rejected("digest", "other numbers", "be distributions over the labels")
    stored = store_array_chunk(folder / "digest", block / sums[:, None], start, (first, last))
    parts = [part for begin, part in stored.items() if first <= begin <= last - len(part)]
    return None if sum(map(len, parts)) < last - first else np.concatenate(parts)


def train_on_consensus(
    client: Client, texts: Sequence[str], consensus: Float32Array
) -> Classifier | None:
    """Return the client's last teacher after it has learned a digest, and its private rows again.

    None where a mechanism has trained and saved the teacher itself.

    Args:
        client: at the round that begins with the digest.
        texts: public ones.
        consensus: what all say of them, (texts, labels).
    """
    config, rounds = client.config, client.config.rounds or RoundsConfig()
    model = parse_model(config.teacher, "teacher")
    mechanism, last = get_mechanism(client.policy), client.at_round(client.round - 1)
    teacher = load_with_extended_vocab(last.round_dir / "teacher", texts, client.cache_dir)
    seed = derive_seed(config.seed, config.name, client.round, "digest")
    settings = _with_epochs(model, rounds.digest_epochs)
    trainer.fit(teacher, texts, soft_label_loss(consensus), settings, seed=seed)
    if client.last_trained.round != client.round:  # private_training = "first-round"
        return teacher
    rows = client.load_private_data("private")
    label, setup = np.asarray(rows["label"], np.int64), client.teacher_setup
    if mechanism.trains_teacher:
        start = client.round_dir / "digested"
        teacher.save(start, config.class_names)
        public = client.public_texts("transfer")
        mechanism.fit_teacher(replace(setup, init_from=start), rows["text"], label, public)
        return None
    # FedMD's revisit phase. It reuses the validation split of the first training.
    settings, cost = _with_epochs(model, rounds.revisit_epochs), np.array(config.ground_cost)
    train, validation = trainer.train_val_split(len(label), model.validation_fraction, setup.seed)
    inputs = trainer.as_inputs(teacher, rows["text"])
    judge = partial(
        trainer.mean_loss, teacher, inputs, supervised_loss(label, model, cost), validation
    )
    loss = supervised_loss(label[train], model, cost)
    trainer.fit(teacher, Subset(inputs, train), loss, settings, seed=seed, val_loss_fn=judge)
    return teacher


def select_personalized_model(client: Client) -> None:
    """Take the client's new teacher as its personal model, unless the last one was clearly better.

    They are judged by the private rows held out from all trainings. Of those that only one of both
    answers rightly, chance alone moves the difference by the root of their number. ``personal`` in
    the client's folder leads to the model.

    Args:
        client: at the round whose teacher was just made.
    """
    last, chosen = client.at_round(client.round - 1), client.round
    rows, mechanism = client.load_private_data("private"), get_mechanism(client.policy)
    held_out = mechanism.validation_indices(client.teacher_setup, rows["text"])
    if len(held_out):
        texts, label = [rows["text"][row] for row in held_out], np.array(rows["label"])[held_out]
        with single_thread():
            new, old = (
                _favourites(replace(client, round=number), texts) == label
                for number in (client.round, get_personalized_round(last))
            )
        lost, gained = int((old & ~new).sum()), int((new & ~old).sum())
        if lost - gained > (lost + gained) ** 0.5:
            chosen = get_personalized_round(last)
    write_json(client.round_dir / PERSONALIZED_FILE, {"round": chosen})
    link = client.folder / PERSONALIZED_LINK
    link.unlink(missing_ok=True)
    home = replace(client, round=chosen).round_dir / "teacher"
    link.symlink_to(home.relative_to(client.folder), target_is_directory=True)


def _favourites(client: Client, texts: Sequence[str]) -> Int64Array:
    teacher = classifier.load_classifier(client.round_dir / "teacher", client.cache_dir)
    return np.asarray(trainer.predict_proba(teacher, texts).argmax(axis=1), np.int64)


def get_personalized_round(client: Client) -> int:
    """Return the round whose teacher is the client's personal model, up to its present one."""
    chosen = read_json_or_none(client.round_dir / PERSONALIZED_FILE) or {"round": client.round}
    return int(chosen["round"])


def soft_label_loss(probs: Float32Array) -> LossFunction:
    """Return the mean cross-entropy to distributions (rows, labels) of the whole set."""
    targets = torch.from_numpy(np.ascontiguousarray(probs, np.float32))
    return lambda logits, rows: F.cross_entropy(logits, targets[rows].to(logits.device))


def _with_epochs(model: TrainableModel, epochs: int) -> TrainableModel:
    return model.model_copy(update={"epochs": epochs, "max_steps": None})
