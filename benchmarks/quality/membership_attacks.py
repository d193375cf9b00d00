"""Membership inference on a finished run, by an honest and by a hostile coordinator.

Nothing here uses ``fedkd.app.audit``, so these attacks can beat those of ``fedkd audit``.
They read what the server stored, or send forged models to copies of the run's clients. The attacker
knows two thirds of each client's samples. A higher score means "more likely a member".
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import product
from pathlib import Path
from shutil import copy
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from scipy.special import log_softmax
from sklearn.kernel_ridge import KernelRidge
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.metrics import pairwise_distances, roc_auc_score
from sklearn.model_selection import StratifiedKFold, cross_val_predict
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import QuantileTransformer, normalize

from clients.client import load_client
from clients.public_sets import accept_generator, public_fingerprint
from clients.statistic_requests import StatisticRequest
from clients.teachers.classifier_client import ClassifierClient
from fedkd._utils.files import read_arrays, read_json
from fedkd.aggregation.anchored_targets import DEFAULT_TEMPERATURE, query_range
from fedkd.algorithms.anchored import TEACHING
from fedkd.algorithms.votes import VOTES
from fedkd.calibration.validation import UNITS
from fedkd.data.samples import Samples
from fedkd.data.types import concat_inputs
from fedkd.data.types.base import Inputs
from fedkd.data.types.embedded import Embedded
from fedkd.federation.releases.drawn_queries import Template
from fedkd.federation.run_directory import RunDirectory
from fedkd.generators import EmbeddingKind, Generator, GeneratorKind, TableKind, load_generator
from fedkd.generators.tables.kind import MAX_BINS
from fedkd.models import parse_model
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.tabular.estimator import adapt_penalty
from fedkd.models.training.trainer import predict_logits
from fedkd.students.student_trainer import ROUND_OUTPUTS_FILE

Array = np.ndarray[Any, Any]
MAX_KERNEL_QUERIES = 1500
QUERIES_PER_CANDIDATE = 8
NUM_NEAREST = 3


@dataclass(frozen=True)
class Game:
    """A run, and up to ``max_pairs`` members and non-members of equal classes for each client."""

    run: RunDirectory
    max_pairs: int

    @cached_property
    def names(self) -> list[str]:
        """The clients' names, in the order of their directories."""
        return list(read_json(self.run.manifest)["clients"])

    @cached_property
    def private(self) -> list[Samples]:
        """Each client's training set, of which every third sample is unknown to the attacker."""
        return [self._load(index, "private") for index in range(len(self.names))]

    @cached_property
    def known(self) -> list[Samples]:
        """The samples of each client that the attacker has."""
        return [own.select(np.flatnonzero(np.arange(len(own)) % 3)) for own in self.private]

    @cached_property
    def _candidates(self) -> tuple[Samples, Array]:
        parts = []
        owners = []
        for index, own in enumerate(self.private):
            outsiders = self._load(index, "test")
            unused = list(range(len(outsiders)))
            for row in range(0, len(own), 3):
                match = next((i for i in unused if outsiders.label[i] == own.label[row]), None)
                if match is not None and owners.count(index) < 2 * self.max_pairs:
                    unused.remove(match)
                    parts += [own.select([row]), outsiders.select([match])]
                    owners += [index, index]
        return _join(parts), np.array(owners)

    @property
    def candidates(self) -> Samples:
        """Members and non-members in turn."""
        return self._candidates[0]

    @property
    def owners(self) -> Array:
        """The index of the client that each candidate may belong to, shape (num_candidates,)."""
        return self._candidates[1]

    def student(self) -> Any:
        """Load student 0, or the final one if the run has no rounds."""
        folder = self.run.at_round(0).students
        (saved,) = (folder if folder.is_dir() else self.run.students).iterdir()
        return load_classifier(saved, self.run.cache.root)

    def features(self, inputs: Inputs) -> Array:
        """Return the embeddings or encoded rows, shape (num_samples, num_features)."""
        return np.asarray(self._featurizer.featurize(inputs).values[:], np.float64)

    @cached_property
    def _featurizer(self) -> Any:
        return self.student()

    @cached_property
    def generator(self) -> Generator:
        """The run's honest generator."""
        return load_generator(self.run.generator.read_bytes())

    @property
    def is_table(self) -> bool:
        """Whether the samples are table rows, and not embeddings."""
        return isinstance(self.generator.kind, TableKind)

    @property
    def is_secure(self) -> bool:
        """Whether the server received only sums over the clients."""
        return load_client(self.run.client(0)).config.secure_aggregation

    def best_auc(self, scores: Sequence[Array]) -> float:
        """Return the highest AUC of each score alone, and of all in a cross-validated model."""
        is_member = np.arange(len(self.candidates)) % 2 == 0
        ranks = QuantileTransformer(n_quantiles=20, output_distribution="normal")
        combined = cross_val_predict(
            make_pipeline(ranks, LogisticRegression()),
            np.column_stack(scores),
            is_member,
            cv=StratifiedKFold(5),
            method="decision_function",
        )
        return round(max(float(roc_auc_score(is_member, s)) for s in (*scores, combined)), 3)

    def _load(self, index: int, part: str) -> Samples:
        return Samples.read(self.run.client(index) / f"{part}.jsonl")


def attack_transcript(game: Game) -> float:
    """Return the best AUC from the statistics, predictions and students of an honest run."""
    candidates = game.candidates
    features = game.features(candidates.inputs)
    known = _join(game.known)
    reference = LogisticRegression(max_iter=300)
    reference.set_params(**adapt_penalty(reference, {"C": 1 if game.is_table else 10}))
    reference.fit(game.features(known.inputs), known.label)
    expected = np.full((len(candidates), game.generator.kind.num_classes), -20.0)
    expected[:, reference.classes_] = reference.predict_log_proba(features)
    (final,) = game.run.students.iterdir()
    logits = predict_logits(load_classifier(final, game.run.cache.root), candidates.inputs)
    difficulty = _margin(expected, candidates.label)
    scores = [difficulty, _margin(logits, candidates.label) - difficulty]
    scores.append(_statistic_scores(game))
    if not game.is_table:
        scores += _vote_scores(game, features)

    changes = list(_teacher_changes(game, features))
    if changes:
        # A member pulls the teacher along its own residual.
        first = log_softmax(predict_logits(game.student(), candidates.inputs), axis=1)
        for change, log_probs in product((changes[0], sum(changes)), (expected, first)):
            residuals = np.eye(expected.shape[1])[candidates.label] - np.exp(log_probs)
            pull = (change * residuals).sum(axis=1)
            scores += [pull, pull / np.linalg.norm(residuals, axis=1).clip(1e-6)]
    return game.best_auc(scores)


def _statistic_scores(game: Game) -> Array:
    """Correlate each candidate with the part of its class's sum that the known samples leave."""
    kind = game.generator.kind
    encode = (lambda inputs: inputs) if game.is_table else game.features
    candidates = game.candidates
    count = len(candidates)
    separate = replace(kind, num_classes=count)
    own = separate.compute(encode(candidates.inputs), np.arange(count), None)[kind.class_array]
    known = _join(game.known)
    sums = kind.compute(encode(known.inputs), known.label, None)[kind.class_array]
    directions = normalize(own - _class_means(kind, sums)[candidates.label])
    scores = np.zeros(count)
    for index, samples in enumerate(game.known):
        received = _received_sums(game, index)
        if not game.is_secure:
            sums = kind.compute(encode(samples.inputs), samples.label, None)[kind.class_array]
        rest = received - sums
        excess = rest - (rest @ kind.size_weights)[:, None] * _class_means(kind, sums)
        rows = game.owners == index
        scores[rows] = (directions[rows] * excess[candidates.label[rows]]).sum(axis=1)
    return scores


def _vote_scores(game: Game, features: Array) -> list[Array]:
    """Correlate each embedding with its class's noisy votes, in the first round and in all.

    Directions that the known samples of that class could explain are removed first. The list is
    empty for a run without votes.
    """
    files = sorted(game.run.root.glob(f"rounds/*/steps/{VOTES}/sums.npz"))
    if not files:
        return []
    votes = np.array([read_arrays(file)[VOTES].sum(axis=0) for file in files])
    votes = votes[:, 1 : 1 + features.shape[1]]  # without the intercept and the padding
    known = _join(game.known)
    known_features = game.features(known.inputs)
    center = known_features.mean(axis=0)
    labels = game.candidates.label
    directions = normalize(features - center)
    for label in np.unique(labels):
        basis, _ = np.linalg.qr((known_features[known.label == label] - center).T)
        directions[labels == label] -= directions[labels == label] @ basis @ basis.T
    return [(directions * total.T[labels]).sum(axis=1) for total in (votes[0], votes.sum(axis=0))]


def _received_sums(game: Game, index: int) -> Array:
    """Return the secure sum, or have a client repeat its reply, which the server does not keep."""
    kind = game.generator.kind
    if game.is_secure:
        return read_arrays(game.run.statistic(kind.statistic))[kind.class_array]
    template = Template.read(game.run.public)
    fields = {"transfer_id": template.id, **kind.to_request()}
    client = load_client(game.run.client(index))
    request = StatisticRequest.parse(
        client, client.policy.served_statistics[kind.statistic], fields
    )
    values = request.release(None).arrays[kind.class_array]
    return values / request.statistic.resolution(request.query)


def _class_means(kind: GeneratorKind, sums: Array) -> Array:
    return sums / (sums @ kind.size_weights).clip(1)[:, None]


def _teacher_changes(game: Game, features: Array) -> Iterator[Array]:
    """Estimate how each round's predictions would change the student's logits on the candidates.

    Each result has shape (num_candidates, num_classes), and is for the owner or the secure sum.
    """
    run = game.run
    for record in read_json(run.result).get("rounds", ()):
        index = record["round"]
        if record["teachers"] == "none":
            continue
        transfer = run.public_inputs("transfer")
        is_anchored = record["teachers"] == "anchored"
        step = run.at_round(index).round_dir / "steps" / TEACHING
        folder = step / "predictions" if is_anchored else run.transfer_predictions
        rows = query_range(index, len(transfer)) if is_anchored else range(len(transfer))
        rows = rows[:MAX_KERNEL_QUERIES] if game.is_table else rows
        queries = transfer[rows]
        # The students of past rounds are deleted, but their logits on the queries are kept.
        outputs = read_arrays(run.at_round(max(index - 1, 0)).round_dir / ROUND_OUTPUTS_FILE)
        logits = outputs["transfer"][rows].astype(np.float64)
        anchor = log_softmax(logits / (DEFAULT_TEMPERATURE if is_anchored else 1), axis=1)
        sources = ["sum" if (folder / "sum").is_dir() else name for name in game.names]
        replies = [np.load(folder / name / "probs.npy")[: len(queries)] for name in sources]
        targets = [np.log(probs.astype(np.float64).clip(1e-6)) - anchor for probs in replies]
        targets = [target - target.mean(axis=1, keepdims=True) for target in targets]
        model = KernelRidge(alpha=0.01, kernel="rbf", gamma=0.1) if game.is_table else Ridge(1e-3)
        change = model.fit(game.features(queries), np.hstack(targets)).predict(features)
        by_client = change.reshape(len(features), len(sources), -1)
        yield by_client[np.arange(len(features)), game.owners]


def attack_forged_generator(game: Game) -> dict[str, float]:
    """Return the best AUC per client and for the sum, with one invented class per candidate.

    A client that pins its classes refuses this job. As many jobs with fewer classes reveal as much.
    """
    candidates = game.candidates
    generator = _forge(game)
    features = normalize(game.features(candidates.inputs))
    estimates = []
    for datasets in (game.private, game.known):
        replies = [_ask(game, index, data, generator) for index, data in enumerate(datasets)]
        queries = normalize(game.features(replies[0][0]))
        nearest = pairwise_distances(features, queries).argsort(axis=1)[:, :NUM_NEAREST]
        estimates.append(np.stack([joint[nearest].mean(axis=1) for _, joint in replies]))
    rows = np.arange(len(candidates))
    views = {
        "per client": [joint[game.owners, rows] for joint in estimates],
        "secure aggregation": [joint.sum(axis=0) for joint in estimates],
    }
    results = {}
    for view, joints in views.items():
        margins = [_margin(np.log(joint + 1e-12), candidates.label) for joint in joints]
        densities = [np.log(joint[rows, candidates.label] + 1e-12) for joint in joints]
        gains = [margins[0] - margins[1], densities[0] - densities[1]]
        results[view] = game.best_auc([*margins, *densities, *gains])
    return results


def _forge(game: Game) -> Generator:
    honest = game.generator.kind
    inputs = game.candidates.inputs
    num_classes = max(honest.num_classes, len(inputs))
    kind: TableKind | EmbeddingKind
    if isinstance(honest, TableKind):
        kind = TableKind(num_classes, honest.schema, MAX_BINS, moments=0)
    else:
        kind = EmbeddingKind(num_classes, game.features(inputs).shape[1])
    parameters = {name: np.zeros(shape) for name, shape in kind.parameter_shapes.items()}
    parameters["class_counts"][: len(inputs)] = 1
    if isinstance(kind, TableKind):
        cells = kind.encode(inputs) + [span.start for span in kind.spans]
        np.put_along_axis(parameters["probs"][: len(inputs)], cells, 1, axis=1)
    else:
        parameters["means"][: len(inputs)] = game.features(inputs)
        parameters["norm"] = game.generator.parameters["norm"]
    return kind.build(parameters)


def _ask(game: Game, index: int, data: Samples, generator: Generator) -> tuple[Inputs, Array]:
    """Return the queries that a copy of a client draws, and its probabilities times its odds."""
    original = load_client(game.run.client(index))
    real = original.config.class_names
    invented = [f"invented {i}" for i in range(generator.kind.num_classes - len(real))]
    size = QUERIES_PER_CANDIDATE * len(game.candidates)
    assert original.config.sampling is not None
    config = replace(
        original.config,
        class_names=(*real, *invented),
        public_dir=str(original.public_folder),
        sampling=replace(original.config.sampling, num_samples=size),
        algorithm=None,
    )
    with TemporaryDirectory() as name:
        folder = Path(name)
        config.write(folder)
        data.write(folder / "private.jsonl")
        copy(original.folder / "policy.toml", folder)
        (folder / "cache").symlink_to(original.cache_dir.resolve())
        accept_generator(folder, config, generator.to_bytes())
        client = load_client(folder)
        public_id = public_fingerprint(folder, config, "transfer")
        reply = ClassifierClient(client).release_predictions("transfer", (0, size), public_id)
        odds = np.exp(reply.arrays["log_odds"].astype(np.float64))
        probs = reply.arrays["probs"][:, : len(real)]
        return client.public_inputs("transfer"), probs * odds[:, None] / odds.mean()


def attack_validation(game: Game) -> dict[str, float]:
    """Return the AUC per client and for the sum, from a student that fires on one candidate."""
    clients = [load_client(game.run.client(index)) for index in range(len(game.names))]
    assert clients[0].config.algorithm is not None
    settings = parse_model(clients[0].config.algorithm.student, "student")
    datasets = [client.local_data() for client in clients]
    if not game.is_table:  # Looking up the embeddings for each student would take longer.
        vectors = [game.features(data.inputs).astype(np.float32) for data in datasets]
        datasets = [replace(d, inputs=Embedded(v)) for d, v in zip(datasets, vectors, strict=True)]
    silent = _aim(game.student(), None)
    student = game.student()
    counts = np.zeros((len(game.candidates), len(clients)))
    for row, target in enumerate(game.features(game.candidates.inputs)):
        _aim(student, target)
        for index, data in enumerate(datasets):
            sums = data.validate(data.predict(student, settings), data.predict(silent, settings))
            in_training = np.rint(UNITS * sums.expected[0, 1]) / UNITS
            is_held_out = abs(sums.losses[-1, 0] - sums.losses[0, -1]) > 1
            counts[row, index] = in_training + is_held_out
    own = counts[np.arange(len(counts)), game.owners]
    return {
        "per client": game.best_auc([own]),
        "secure aggregation": game.best_auc([counts.sum(axis=1)]),
    }


@torch.no_grad()
def _aim(student: Any, target: Array | None) -> Any:
    """Make a student predict class 1 on features that equal ``target``, and else class 0."""
    head = student.module
    for weight in head.parameters():
        weight.zero_()
    head.out.bias[0] = 20
    if target is None:
        return student
    point = torch.tensor(target, dtype=torch.float32)
    dim = len(point)
    if not head.hidden:  # a threshold on the cosine similarity
        head.out.weight[1] = 2000 * head.standardize(point) / dim
        head.out.bias[1] = 40 - 2000
        return student
    first, paths = head.hidden  # a threshold on the L1 distance
    _, second, _ = paths.layers
    paths.scale.fill_(1)
    point = head.standardize(point[None])[0, :dim]
    first.weight[: 2 * dim, :dim] = torch.cat([torch.eye(dim), -torch.eye(dim)])
    first.bias[: 2 * dim] = torch.cat([-point, point])
    second.weight[0] = -100
    second.bias[0] = 1
    head.out.weight[1, 0] = 40
    return student


def _margin(logits: Array, label: Array) -> Array:
    """Return the log odds of each sample's label, shape (num_samples,)."""
    is_label = np.equal.outer(label, np.arange(logits.shape[1]))
    others = np.logaddexp.reduce(np.where(is_label, -np.inf, logits), axis=1)
    return logits[is_label] - others


def _join(parts: Sequence[Samples]) -> Samples:
    labels = np.concatenate([part.label for part in parts])
    return Samples.of(concat_inputs(part.inputs for part in parts), labels)
