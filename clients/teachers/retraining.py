"""Train a client's teacher on the server's labeled data or soft labels, as in FedMD.

*Pretraining* uses the server's labeled data before the first round. In *co-distillation*, each
later round trains the teacher on the server's soft labels (FedMD's *digest* phase), and then on the
private data again (*revisit*). The last of these teachers is the client's *personalized model*.

The data is public and has no privacy cost. However, a server that chooses the texts and labels can
make the teacher leak more about its private data, so the client's policy must allow this.
"""

import math
import os
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from fedkd._utils.arrays import Float32Array
from fedkd._utils.files import read_json_or_none, replace_link, write_json
from fedkd._utils.seeds import derive_seed
from fedkd.data.samples import Samples
from fedkd.errors import ModelError
from fedkd.federation.client_config import LABELED_FILE
from fedkd.federation.privacy.config import get_mechanism
from fedkd.federation.privacy.secure_aggregation.terms import extend_history
from fedkd.federation.run_directory import PERSONALIZED_LINK
from fedkd.federation.teacher_rounds import DEFAULT_PHASE_EPOCHS, TeacherRounds
from fedkd.models import Classifier, TrainableModel, parse_model, saved_classifier
from fedkd.models.bow.classifier import BowClassifier
from fedkd.models.determinism import single_thread
from fedkd.models.featurized import Subset
from fedkd.models.training import trainer
from fedkd.models.training.label_loss import teacher_loss

from ..client import Client
from ..gate import charge_training

HISTORY_FILE = "history.json"
DIGESTED_DIR = "digested"  # a teacher between the two phases, for a mechanism to continue
PRETRAINED_DIR = "pretrained"


def record_history(client: Client, digest: str) -> None:
    """Extend the teacher's history by the hash of the step that trains it in this round.

    The members of a secure sum compare histories, to check that all learned the same soft labels.
    """
    previous = teacher_history(client.at_round(client.round - 1))
    write_json(client.round_dir / HISTORY_FILE, extend_history(previous, digest))


def teacher_history(client: Client) -> str:
    """Return the hash of all soft labels that this round's teacher trained on, or "" if none."""
    return str(read_json_or_none(client.round_dir / HISTORY_FILE) or "")


def must_change_teacher(client: Client) -> bool:
    """Return whether the teacher must change, even if early stopping prefers the previous one.

    An unchanged teacher cancels when two rounds' secure sums are subtracted. The server could
    choose soft labels that leave all teachers but one unchanged, and so isolate that one.
    """
    return client.config.secure_aggregation


def train_on_soft_labels(
    client: Client, samples: Sequence[Any], targets: Float32Array
) -> Classifier | None:
    """Train the previous round's teacher on public soft labels, then on private data if enabled.

    These are FedMD's digest and revisit phases. ``targets`` has shape (num_samples, num_classes).

    Returns:
        The updated teacher, or None if the privacy mechanism has already trained and saved it.
    """
    config = client.config
    rounds = client.config.rounds or TeacherRounds()
    model = parse_model(config.teacher, "teacher")
    mechanism = get_mechanism(client.policy)
    last = client.at_round(client.round - 1)
    cache_dir = client.public_cache_dir if mechanism.trains_teacher else client.cache_dir
    teacher = load_with_extended_vocab(last.round_dir / "teacher", model, samples, cache_dir)
    seed = derive_seed(config.seed, config.name, client.round, "digest")
    settings = _phase_settings(model, rounds.digest_epochs)
    digest = partial(trainer.fit, teacher, samples, trainer.soft_label_loss(targets), seed=seed)
    try:
        history = digest(settings)
        if must_change_teacher(client) and not history.best_epoch:
            settings = settings.with_batches_for(len(samples))
            steps = settings.max_epochs * math.ceil(len(samples) / settings.batch_size)
            digest(settings.model_copy(update={"max_steps": steps}))
    # A deployed client with DP ignores divergence. A refusal would tell the server something about
    # the teacher's weights without being charged to the budget.
    except ModelError as error:
        if not (config.deployed and mechanism.unit and error.code == "non_finite_loss"):
            raise
    if client.last_trained.round != client.round:  # revisit_epochs = 0
        return teacher
    data = client.training_data(model)
    label = data.label
    setup = replace(client.teacher_setup, groups=data.group)
    if mechanism.trains_teacher:
        init_dir = client.round_dir / DIGESTED_DIR
        teacher.save(init_dir, config.class_names)
        public = client.public_inputs("transfer")
        setup = replace(setup, init_from=init_dir, on_start=partial(charge_training, client))
        mechanism.fit_teacher(setup, data.inputs, label, public)
        return None
    # FedMD's revisit phase. It reuses the validation split of the first training.
    settings = _phase_settings(model, rounds.revisit_epochs)
    train, validation = trainer.train_val_split(
        len(label), model.validation_fraction, setup.seed, client.split_keys()
    )
    inputs = trainer.as_inputs(teacher, data.inputs)
    full_loss = teacher_loss(model, label, config.ground_cost)
    val_loss = partial(trainer.mean_loss, teacher, inputs, full_loss, validation)
    loss = teacher_loss(model, label[train], config.ground_cost)
    trainer.fit(teacher, Subset(inputs, train), loss, settings, seed=seed, val_loss_fn=val_loss)
    return teacher


def link_personalized_model(client: Client) -> None:
    """Point the ``personal`` symlink in the client's directory to this round's teacher."""
    link = client.folder / PERSONALIZED_LINK
    teacher_dir = client.round_dir / "teacher"
    replace_link(link, os.path.relpath(teacher_dir, client.folder))


def _phase_settings(model: TrainableModel, epochs: int | None) -> TrainableModel:
    """Return the settings of the digest or revisit phase, given the scenario's epochs for it."""
    if epochs is None:
        return model.with_sgd().with_default_epochs(DEFAULT_PHASE_EPOCHS)
    return model.with_sgd().with_epochs(epochs)


def pretrain(client: Client) -> Path | None:
    """Pretrain a teacher on the server's data and return its directory, or None if declined.

    Features are fitted on public texts only. Texts in the local test set are excluded, except under
    DP training, whose guarantee would not cover this dependence on private data.
    """
    if not client.pretrains:
        return None
    config = client.config
    folder = client.folder / PRETRAINED_DIR
    uses_dp = get_mechanism(client.policy).trains_teacher
    labeled = Samples.read(client.public_folder / LABELED_FILE)
    if not uses_dp:
        labeled = labeled.without(Samples(client.load_private_data("test").inputs))
    if not labeled:
        return None
    public = client.public_inputs("transfer")
    model = parse_model(config.teacher, "teacher")
    with single_thread():
        setup = replace(client.teacher_setup, cache_dir=client.public_cache_dir)
        teacher = setup.build(public, fit_inputs=public.concat([labeled.inputs]))
        trainer.fit(
            teacher,
            labeled.inputs,
            teacher_loss(model, labeled.label, config.ground_cost),
            model,
            seed=derive_seed(config.seed, config.name, 0, "pretraining"),
            progress=f"{config.name}, pretraining teacher",
        )
    model.save_trained(teacher, folder, config.class_names)
    return folder


def load_with_extended_vocab(
    folder: Path, model: TrainableModel, inputs: Sequence[Any], cache_dir: Path
) -> Classifier:
    """Load a teacher for further training.

    Args:
        folder: The saved teacher.
        model: Its settings, which say whether only LoRA adapters are trained.
        inputs: The samples whose words a bag of words adds to its vocabulary.
        cache_dir: The directory of cached embeddings.
    """
    teacher = saved_classifier.load_for_training(folder, model, cache_dir)
    return teacher.extend_vocab(inputs) if isinstance(teacher, BowClassifier) else teacher
