"""Pretrain a client's teacher on labeled data from the server, as in FedMD.

The data is public and has no privacy cost. However, a server that chooses the texts and labels can
make the teacher leak more about its private data, so the client's policy must allow pretraining.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from fedkd._utils.files import count_rows, read_rows, write_rows
from fedkd._utils.seeds import derive_seed
from fedkd.data.samples import normalize_text
from fedkd.errors import ReleaseError
from fedkd.models import Classifier, classifier, parse_model
from fedkd.models.bow.network import BowClassifier
from fedkd.models.determinism import single_thread
from fedkd.privacy.mechanisms import get_mechanism
from fedkd.privacy.policy import check_accepts
from fedkd.protocol.messages import Fields, Metrics
from fedkd.protocol.release import fingerprint
from fedkd.training import trainer
from fedkd.training.label_losses import supervised_loss

from ..client import Client
from ..public_sets import MAX_PUBLIC_SET_BYTES
from .pretrained import get_pretrained_teacher

LABELED_FILE, PRETRAINED_DIR = "labeled.jsonl", "pretrained"
# A lower DP-SGD learning rate keeps the noise from erasing pretraining. At epsilon 1, sst2/ag_news
# accuracy is .61/.73 with this scale, .56/.46 with scale 1, and .54/.37 without pretraining.
FINE_TUNE_LR_SCALE = 0.1


def store_labeled_chunk(client: Client, fields: Fields) -> Metrics:
    """Store a chunk of the server's labeled data and report the number of samples received.

    Chunks must arrive in order, and a complete set is never replaced. ``fields`` has the chunk's
    ``texts`` and ``labels`` (JSON lists), its ``start`` index and the total ``num_samples``.

    Raises:
        PolicyError: If the client's policy does not allow pretraining.
        ReleaseError: If the chunk is invalid or the teacher does not support pretraining.
    """
    if not client.config.pretrain_teacher:
        raise ReleaseError("This client's scenario disables teacher pretraining.", key="request")
    check_accepts(client.policy, "allow_pretraining", deployed=client.config.deployed)
    mechanism, spec = get_mechanism(client.policy), client.config.teacher
    is_ensemble = mechanism.trains_teacher and mechanism.spends_per_release
    if (
        get_pretrained_teacher(client) is not None
        or is_ensemble
        or "num_subclasses" in spec.settings
    ):
        raise ReleaseError(
            "Pretraining needs one locally trained teacher without `num_subclasses`.", key="teacher"
        )
    start, total = int(fields["start"]), int(fields["num_samples"])
    if (client.folder / LABELED_FILE).is_file():
        return {"num_samples": total}
    chunk, staging = _parse_chunk(fields, len(client.config.class_names)), client.folder / "labeled"
    files = sorted(staging.glob("*.jsonl"))
    stored, size = sum(map(count_rows, files)), sum(file.stat().st_size for file in files)
    if start < stored:  # A retry of an earlier chunk.
        return {"num_samples": stored}
    stored += len(chunk["text"])
    if start + len(chunk["text"]) != stored or stored > total or size > MAX_PUBLIC_SET_BYTES:
        raise ReleaseError(
            "Server data at row $value is out of order or too large.", key="start", value=start
        )
    write_rows(staging / f"{start:012d}.jsonl", chunk)
    if stored == total:
        parts = [read_rows(file) for file in sorted(staging.glob("*.jsonl"))]
        joined = {name: [value for part in parts for value in part[name]] for name in chunk}
        shutil.rmtree(staging)
        received = fingerprint([*joined["text"], *map(str, joined["label"])])
        if client.config.labeled_id not in (None, received):
            raise ReleaseError("The labeled $key differ from the approved ones.", key="texts")
        write_rows(client.folder / LABELED_FILE, joined)
    return {"num_samples": stored}


def _parse_chunk(fields: Fields, num_classes: int) -> dict[str, list[str] | list[int]]:
    try:
        text, label = (json.loads(str(fields[name])) for name in ("texts", "labels"))
    except (ValueError, RecursionError) as error:
        raise ReleaseError("$key and `labels` must be valid JSON.", key="texts") from error
    aligned = isinstance(text, list) and isinstance(label, list) and 0 < len(text) == len(label)
    if not aligned or not all(isinstance(value, str) for value in text):
        raise ReleaseError("$key must be a nonempty list of strings, one per label.", key="texts")
    if not all(type(value) is int and 0 <= value < num_classes for value in label):
        raise ReleaseError(f"$key must be integers from 0 to {num_classes - 1}.", key="labels")
    return {"text": text, "label": label}


def pretrain(client: Client) -> Path | None:
    """Pretrain a teacher on the server's data and return its directory, or None without data.

    Features are fitted on public texts only. Texts in the local test set are excluded, except under
    DP training, whose guarantee would not cover this dependence on private data.
    """
    if not (client.folder / LABELED_FILE).is_file():
        return None
    config, folder = client.config, client.folder / PRETRAINED_DIR
    uses_dp = get_mechanism(client.policy).trains_teacher
    excluded = {normalize_text(text) for text in ([] if uses_dp else client.texts("own-test"))}
    columns, public = read_rows(client.folder / LABELED_FILE), client.public_texts("transfer")
    indices = [i for i, text in enumerate(columns["text"]) if normalize_text(text) not in excluded]
    if not indices:
        return None
    texts = [columns["text"][i] for i in indices]
    label = np.asarray(columns["label"], np.int64)[indices]
    model = parse_model(config.teacher, "teacher")
    with single_thread():
        setup = replace(client.teacher_setup, cache_dir=client.public_cache_dir)
        teacher = setup.build(public, fit_texts=[*public, *texts])
        trainer.fit(
            teacher,
            texts,
            supervised_loss(label, model, np.array(config.ground_cost)),
            model,
            seed=derive_seed(config.seed, config.name, 0, "pretraining"),
            progress=f"pretraining teacher {config.name}",
        )
    teacher.save(folder, config.class_names)
    return folder


def load_with_extended_vocab(folder: Path, texts: Sequence[str], cache_dir: Path) -> Classifier:
    """Load a teacher and, for bag-of-words models, extend its vocabulary with ``texts``."""
    teacher = classifier.load_classifier(folder, cache_dir)
    return teacher.extend_vocab(texts) if isinstance(teacher, BowClassifier) else teacher
