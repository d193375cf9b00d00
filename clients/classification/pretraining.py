"""Pretrain a client's teacher on labeled data from the server, as in FedMD.

The data is public and has no privacy cost. However, a server that chooses the texts and labels can
make the teacher leak more about its private data, so the client's policy must allow pretraining.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from fedkd._utils.seeds import derive_seed
from fedkd.data.samples import Samples
from fedkd.data.types.storage import load_dataset
from fedkd.federation.privacy.config import get_mechanism
from fedkd.federation.protocol.client_config import LABELED_FILE
from fedkd.models import Classifier, classifier, parse_model
from fedkd.models.bow.model import BowClassifier
from fedkd.models.determinism import single_thread
from fedkd.models.training import trainer
from fedkd.models.training.label_loss import teacher_loss

from ..client import Client

PRETRAINED_DIR = "pretrained"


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
    labeled = Samples.of(**load_dataset(client.public_folder / LABELED_FILE))
    if not uses_dp:
        labeled = labeled.without(Samples.of(client.load_private_data("test")["inputs"]))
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
            progress=f"pretraining teacher {config.name}",
        )
    teacher.save(folder, config.class_names)
    return folder


def load_with_extended_vocab(folder: Path, inputs: Sequence[Any], cache_dir: Path) -> Classifier:
    """Load a teacher and, for bag-of-words models, extend its vocabulary with ``inputs``."""
    teacher = classifier.load_classifier(folder, cache_dir)
    return teacher.extend_vocab(inputs) if isinstance(teacher, BowClassifier) else teacher
