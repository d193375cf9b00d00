"""Query the teachers of a run, or of clients' replicas, on known members and non-members."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array
from fedkd._utils.files import write_arrays, write_text
from fedkd._utils.progress import Progress
from fedkd.app.audit.challenge import ChallengeSet, sample_challenge_set
from fedkd.app.audit.membership import AttackInputs
from fedkd.app.audit.shadow_models import shadow_predictions
from fedkd.app.engines.apps import import_app_module
from fedkd.data.samples import Samples
from fedkd.data.types import concat_inputs
from fedkd.data.types.base import Inputs
from fedkd.federation.privacy.secure_aggregation.masking import AGGREGATE_NAME
from fedkd.federation.protocol.encoding import decode
from fedkd.federation.run_directory import RunDirectory
from fedkd.models import TrainableModel, parse_teacher
from fedkd.models.base import EstimatorModel
from fedkd.models.determinism import single_thread
from fedkd.models.saved_classifier import load_for_training
from fedkd.models.training.anchored_teacher import AnchoredTask
from fedkd.models.training.trainer import predict_proba
from fedkd.pipeline.local_data import finite_logits

PROBE_MODULE = "clients.teachers.audit_probe"
_README = """Created by `fedkd audit` after the run and used only for auditing.

probes.npz contains the indices of each client's private (member/…) and held-out (nonmember/…)
samples and the predictions that the teachers would have released for them (probs/…). None of this
was sent to the server. It simulates a server that plants these samples in the transfer set.
"""


@dataclass(frozen=True)
class ReceivedPredictions:
    """One client's predictions as stored by the server, with their indices in the transfer set."""

    probs: Float64Array
    indices: Int64Array


def collect_attack_inputs(
    folder: RunDirectory,
    client_dirs: Mapping[str, Path],
    predictions: Mapping[str, ReceivedPredictions],
    student: TrainableModel,
    *,
    max_samples: int,
    seed: int,
    num_classes: int,
    secure_aggregation: bool,
) -> dict[str, AttackInputs]:
    """Query the teachers on known members and non-members; save the outputs under ``audit/``.

    Args:
        folder: Run directory of one seed.
        client_dirs: Directories of the clients whose training samples are known, by name.
        predictions: Released predictions, from which the shadow models are distilled.
        student: Configuration of the shadow models.
        max_samples: Maximum number of members per challenge set.
        seed: Seed of the run.
        num_classes: Number of classes.
        secure_aggregation: Whether the attacker sees only the aggregate of all clients.
    """
    transfer = folder.public_inputs("transfer")
    probe = import_app_module(PROBE_MODULE)
    private = {c: Samples.read(p / "private.jsonl") for c, p in client_dirs.items()}
    sizes = list(map(len, private.values()))
    sets = {}
    for client, path in client_dirs.items():
        test = Samples.read(path / "test.jsonl", missing_ok=True)
        unseen = probe.validation_indices(path)
        sets[client] = sample_challenge_set(
            private[client],
            test,
            transfer,
            unseen=unseen,
            max_samples=max_samples,
            seed=seed,
            client=client,
        )
    samples = concat_inputs(challenge.inputs for challenge in sets.values())
    ends = np.cumsum([len(challenge.inputs) for challenge in sets.values()], dtype=np.int64)
    spans = [slice(end - len(s.inputs), end) for end, s in zip(ends, sets.values(), strict=True)]
    teacher_probs = np.zeros((len(client_dirs), len(samples), num_classes))
    odds = np.ones(teacher_probs.shape[:2])
    with Progress("querying teachers", len(client_dirs), stage=True) as progress:
        for index, (client, path) in enumerate(client_dirs.items()):
            if samples:
                teacher_probs[index] = decode(probe.probe(path, samples), num_classes)
                odds[index] = probe.probe_odds(path, samples)
            progress.advance(postfix=client)
    _write_probes(folder.root / "audit", sets, teacher_probs)
    attacked = [client for client in sets if client in predictions and sets[client].inputs]
    shadows = {}
    with Progress("training shadow models", len(attacked), stage=True) as progress:
        for client in attacked:
            seen = predictions[client]
            name = AGGREGATE_NAME if secure_aggregation else client
            public = transfer[seen.indices]
            candidates = sets[client].inputs
            shadows[client] = shadow_predictions(
                student, public, seen.probs, candidates, seed=seed, client=name
            )
            progress.advance(postfix=client)
    inputs = {}
    means = [probe.probe_odds(path, transfer).mean() for path in client_dirs.values()]
    for index, (client, challenge) in enumerate(sets.items()):
        probs = teacher_probs[:, spans[index]]
        # This approximates the clients' instance weights, which also have per-class scales.
        weights = np.array([sizes[i] * odds[i, spans[index]] / means[i] for i in range(len(sets))])
        total = weights.sum(axis=0)
        if secure_aggregation:
            target_probs = np.einsum("kn,knc->nc", weights / total, probs)
            other_probs = probs[:0]
            visible_odds = total
        else:
            target_probs = probs[index]
            other_probs = np.delete(probs, index, axis=0)
            visible_odds = odds[index, spans[index]]
        inputs[client] = AttackInputs(
            num_members=len(challenge.members),
            label=challenge.label,
            target_probs=target_probs,
            other_probs=other_probs,
            shadow_probs=shadows.get(client, probs[:0]),
            odds=visible_odds,
        )
    return inputs


def _write_probes(
    path: Path, sets: Mapping[str, ChallengeSet], teacher_probs: Float64Array
) -> None:
    write_text(path / "README.txt", _README)
    arrays: dict[str, AnyArray] = {}
    for (client, challenge), probs in zip(sets.items(), teacher_probs, strict=True):
        arrays[f"member/{client}"] = challenge.members
        arrays[f"nonmember/{client}"] = challenge.nonmembers
        arrays[f"probs/{client}"] = probs.astype(np.float32)
    write_arrays(path / "probes.npz", arrays)


@single_thread()
def probe_anchored(
    start: Path,
    folders: Sequence[Path],
    queries: Inputs,
    inputs: Inputs,
    num_rounds: int,
    *,
    settings: TrainableModel,
    temperature: float,
) -> Float64Array:
    """Train anchored teachers with the largest share that a server can ask for.

    Each round's teacher is sent back as the next student, so that the updates add up. A step in
    closed form reveals a gradient, with which the server could train such a teacher itself.

    Args:
        start: The directory of a client whose teacher stands in for the student.
        folders: The clients to train on. Their pooled data stands in for a secure sum.
        queries: The round's queries.
        inputs: The samples to predict.
        num_rounds: The number of rounds.
        settings: The model that the rounds train.
        temperature: The temperature of the rounds.

    Returns:
        The last teacher's probabilities, shape (num_samples, num_classes).
    """
    probe = import_app_module(PROBE_MODULE)
    client = probe.load_latest_client(start)
    private = probe.pooled_data(folders, settings)
    probe.ClassifierClient(client).train()
    model = load_for_training(client.round_dir / "teacher", settings, client.public_cache_dir)
    for index in range(num_rounds):
        task = AnchoredTask(queries, private, 1.0, client.config.seed + index, temperature)
        task.teach_from_student(model, settings)
    return predict_proba(model, inputs)


@single_thread()
def probe_correction(
    start: Path, folders: Sequence[Path], queries: Inputs, temperature: float
) -> Float64Array:
    """Like :func:`probe_anchored`, for a teacher that learns a correction to the student.

    Such a teacher starts anew in every round, and only predicts on the round's ``queries``.

    Args:
        start: The directory of a client whose teacher stands in for the student.
        folders: The clients to train on.
        queries: The round's queries.
        temperature: The temperature of the rounds.

    Returns:
        Its probabilities without the anchor's temperature, shape (num_queries, num_classes).
    """
    probe = import_app_module(PROBE_MODULE)
    client = probe.load_latest_client(start)
    settings = parse_teacher(client.config.teacher, "teacher")
    assert isinstance(settings, TrainableModel | EstimatorModel), "others decline the rounds"
    private = probe.pooled_data(folders, settings)
    student = probe.ClassifierClient(client).teacher()
    offsets = np.concatenate([finite_logits(student, part) for part in (queries, private.inputs)])
    task = AnchoredTask(queries, private, 1.0, client.config.seed, temperature)
    probs = task.teach_correction(offsets, settings, client.cache_dir) ** temperature
    return np.asarray(probs / probs.sum(axis=1, keepdims=True))
