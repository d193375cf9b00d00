"""Labeled rows of the server's at a client, whose teacher learns them before its own, as in FedMD.

They are public and cost no privacy. But whoever chooses texts and labels can make a teacher tell
more of its private rows, so the client's policy decides whether they count.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from fedkd._utils.files import count_rows, read_rows, write_rows
from fedkd._utils.seeds import derive_seed
from fedkd.data.samples import normalize_text
from fedkd.errors import rejected
from fedkd.models import Classifier, classifier, parse_model
from fedkd.models.bow.network import BowClassifier
from fedkd.models.determinism import single_thread
from fedkd.privacy.mechanisms import get_mechanism
from fedkd.privacy.policy import check_accepts
from fedkd.protocol.messages import Fields, Metrics
from fedkd.training import trainer
from fedkd.training.label_losses import supervised_loss

from ..client import Client
from ..public_sets import MAX_PUBLIC_SET_BYTES
from .pretrained import get_pretrained_teacher

LABELED_FILE, PRETRAINED_DIR = "labeled.jsonl", "pretrained"
# Of DP-SGD's step size, whose noise would cover what the teacher has learned: on sst2 and ag_news a
# tenth gave .61 and .73 at an epsilon of 1, the whole .56 and .46, private rows alone .54 and .37.
FINE_TUNE_LR_SCALE = 0.1


def store_labeled_chunk(client: Client, fields: Fields) -> Metrics:
    """Store a block of the server's labeled rows; return how many are there.

    They count once all are there; then no others are taken.

    Args:
        client: which has agreed to them.
        fields: ``texts`` and ``labels``, JSON lists of the block's texts and of the numbers of
            their labels; the place ``start`` of its first row, which follows those that came
            before; the number ``rows`` of all.

    Raises:
        PolicyError: the client takes none.
        ReleaseError: these are no labeled rows, or there is no teacher that could learn them.
    """
    if not client.config.pretrain_teacher:
        raise rejected("request", "labeled rows", "be one that the agreed scenario makes")
    check_accepts(client.policy, "allow_pretraining", deployed=client.config.deployed)
    mechanism, kind = get_mechanism(client.policy), client.config.teacher
    many = mechanism.trains_teacher and mechanism.spends_per_release
    if get_pretrained_teacher(client) is not None or many or "num_subclasses" in kind.settings:
        raise rejected("teacher", kind.model, "be one with an output a label, trained here")
    start, rows = int(fields["start"]), int(fields["num_samples"])
    if (client.folder / LABELED_FILE).is_file():
        return {"num_samples": rows}
    block, home = _read_block(fields, len(client.config.class_names)), client.folder / "labeled"
    files = sorted(home.glob("*.jsonl"))
    stored, size = sum(map(count_rows, files)), sum(file.stat().st_size for file in files)
    if start < stored:  # it comes again
        return {"num_samples": stored}
    stored += len(block["text"])
    if start + len(block["text"]) != stored or stored > rows or size > MAX_PUBLIC_SET_BYTES:
        raise rejected("start", start, f"follow the rows that are there, of {rows}")
    write_rows(home / f"{start:012d}.jsonl", block)
    if stored == rows:
        parts = [read_rows(file) for file in sorted(home.glob("*.jsonl"))]
        joined = {name: [value for part in parts for value in part[name]] for name in block}
        write_rows(client.folder / LABELED_FILE, joined)
        shutil.rmtree(home)
    return {"num_samples": stored}


def _read_block(fields: Fields, num_classes: int) -> dict[str, list[str] | list[int]]:
    """Return the columns of a block; raises :class:`ReleaseError` for anything else."""
    try:
        text, label = (json.loads(str(fields[name])) for name in ("texts", "labels"))
    except (ValueError, RecursionError) as error:
        raise rejected("rows", type(error).__name__, "be JSON") from error
    lists = isinstance(text, list) and isinstance(label, list) and 0 < len(text) == len(label)
    if not lists or not all(isinstance(value, str) for value in text):
        raise rejected("rows", "other values", "be texts with a label each")
    if not all(type(value) is int and 0 <= value < num_classes for value in label):
        raise rejected("labels", "others", f"be numbers below {num_classes}")
    return {"text": text, "label": label}


def pretrain(client: Client) -> Path | None:
    """Return the folder of a teacher that has learned the server's rows; None where there are none.

    Its features are made of public texts alone. Texts of the client's own test rows are left out,
    unless a guarantee stands for the teacher: nothing covers which they are.
    """
    if not (client.folder / LABELED_FILE).is_file():
        return None
    config, folder = client.config, client.folder / PRETRAINED_DIR
    guarded = get_mechanism(client.policy).trains_teacher
    tested = {normalize_text(text) for text in ([] if guarded else client.texts("own-test"))}
    columns, public = read_rows(client.folder / LABELED_FILE), client.public_texts("transfer")
    kept = [row for row, text in enumerate(columns["text"]) if normalize_text(text) not in tested]
    if not kept:
        return None
    texts = [columns["text"][row] for row in kept]
    label = np.asarray(columns["label"], np.int64)[kept]
    model = parse_model(config.teacher, "teacher")
    with single_thread():
        teacher = model.build(
            len(config.class_names),
            seed=client.teacher_setup.seed,
            public_texts=public,
            fit_texts=[*public, *texts],
            cache_dir=client.cache_dir,
        )
        trainer.fit(
            teacher,
            texts,
            supervised_loss(label, model, np.array(config.ground_cost)),
            model,
            seed=derive_seed(config.seed, config.name, 0, "pretraining"),
            progress=f"teacher {config.name}, rows of the server",
        )
    teacher.save(folder, config.class_names)
    return folder


def load_with_extended_vocab(folder: Path, texts: Sequence[str], cache_dir: Path) -> Classifier:
    """Return a saved teacher that can learn from further texts, whose words it may not know."""
    teacher = classifier.load_classifier(folder, cache_dir)
    return teacher.extend_vocab(texts) if isinstance(teacher, BowClassifier) else teacher
