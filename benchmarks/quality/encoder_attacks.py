"""Attack what ``student.encoder`` adds to a job: its statistics, and its head in the evaluation.

python -m benchmarks.quality.encoder_attacks

One person signs a Banking77 text with one of 50 surnames. The server knows the rest of that text
and its label, and tries to pick the name. ``benchmarks/reports/combined.md`` has the results.
"""

from __future__ import annotations

import warnings
from collections import defaultdict
from collections.abc import Iterator
from statistics import fmean
from tempfile import TemporaryDirectory

import numpy as np
from sklearn.metrics import roc_auc_score

import fedkd
from benchmarks.evidence import Record, grid, measure_or_exit, read_results
from benchmarks.suite.combined import ENGLISH, RESULTS, split
from fedkd._utils.arrays import Float64Array, Int64Array, softmax
from fedkd.app.audit.run import audit_seed
from fedkd.attacks.statistics import moment_scores
from fedkd.cache.stages import shared_cache_dir
from fedkd.data.types.text import Texts
from fedkd.federation.releases.encoder_statistics import embed_for_head
from fedkd.federation.releases.metric_noise import noisy_sums
from fedkd.generators import EmbeddingKind, Perturbation
from fedkd.generators.discriminant import normalize
from fedkd.metrics.additive import sum_scores
from fedkd.models.spec import ModelSpec

FILE = RESULTS / "encoder_attacks.json"
NAMES = """Okonkwo Ivanova Lindqvist Kowalczyk Nakamura Fernandez Schneider Papadopoulos Nguyen
Patel Johansson Rossi Dubois Haddad Mwangi Yilmaz Novak Santos Murphy Cohen Andersen Petrov Tanaka
Kaur Osei Garcia Fischer Bianchi Moreau Khan Silva Walsh Horvath Virtanen Demir Sharma Mensah Jansen
Popescu Castillo Becker Romano Laurent Rahman Costa Brennan Szabo Nielsen Aydin Reddy""".split()  # noqa: SIM905
NUM_CLASSES = 12
SITE_SIZE = 156
NUM_TEST = 40
NUM_TARGETS = 8
NAMES_PER_TARGET = 10
STEEPNESS = 1e6  # of a crafted head, which makes its output a step function
MAX_MEMBERS = 150


def embed(texts: list[str]) -> Float64Array:
    """Return the unit vectors that a client sums, shape (num_texts, dim)."""
    student = ModelSpec.model_validate({"encoder": ENGLISH})
    return normalize(embed_for_head(student, Texts(texts), shared_cache_dir("runs")).astype(float))


def texts_and_targets(
    seed: int,
) -> tuple[Float64Array, Int64Array, Iterator[tuple[Float64Array, int]]]:
    """Return the embeddings and labels of two sites, and each target's 50 variants and label."""
    (rows,) = split("banking77", "1", seed).sites
    rows = rows[rows["label"] < NUM_CLASSES]
    sites, targets = rows[: 2 * SITE_SIZE], rows[-NUM_TARGETS:]
    variants = (embed([f"{text} Regards, {name}" for name in NAMES]) for text in targets["text"])
    labeled = zip(variants, targets["label"], strict=True)
    return embed(sites["text"].tolist()), sites["label"].to_numpy(), labeled


def best_fit(total: Float64Array, known: Float64Array, guesses: Float64Array) -> int:
    """Return the guess that explains most of a total, beside any multiples of the known parts.

    Args:
        total: The released values, shape (num_values,).
        known: What the other texts add, up to the noisy class sizes, (num_parts, num_values).
        guesses: What each guess would add, shape (num_guesses, num_values).
    """
    basis, _ = np.linalg.qr(known.T)
    return int(np.argmax(normalize(guesses - guesses @ basis @ basis.T) @ total))


def attack_statistics(seed: int) -> Record:
    """Return how often each attack picks the name from one site's noisy statistics."""
    vectors, labels, targets = texts_and_targets(seed)
    own, similar = np.split(vectors, 2)
    own_labels, similar_labels = np.split(labels, 2)
    kind = EmbeddingKind.plan(vectors.shape[1], NUM_CLASSES, 0)
    upper = np.triu_indices(kind.moment_dim)
    by_class = [own[own_labels == label] for label in np.unique(own_labels)]
    grams = np.array([(rows.T @ rows)[upper] for rows in by_class])
    rng = np.random.default_rng(seed)
    hits = defaultdict(list)
    for guesses, label in targets:
        products = guesses[:, upper[0]] * guesses[:, upper[1]]
        own_sum = own[own_labels == label].sum(axis=0, keepdims=True)
        similar_sum = similar[similar_labels == label].sum(axis=0, keepdims=True)
        for truth in rng.choice(len(NAMES), NAMES_PER_TARGET, replace=False):
            present = np.vstack([own, guesses[truth]]), np.append(own_labels, label)
            for case, data in {"": present, "control: ": (own, own_labels)}.items():
                sent = kind.compute(*data, Perturbation(rng.bytes(32)))
                sums = sent["sums"][label, 1:].astype(float)
                moments = sent["moments"].astype(float)
                leverage = moment_scores(kind.gram.decode(moments), similar, guesses)
                picks = {
                    "sums, this text": best_fit(sums, similar_sum, guesses),
                    "sums, all texts": best_fit(sums, own_sum, guesses),
                    "moments, this text": leverage.argmax(),
                    "moments, all texts": best_fit(moments, grams, products),
                }
                for attack, pick in picks.items():
                    hits[case + attack].append(pick == truth)
    return {attack: round(fmean(found), 3) for attack, found in hits.items()}


def attack_evaluation(seed: int) -> Record:
    """Return the AUC with which a crafted head confirms one guess of a name in a test text.

    The head predicts a wrong class for the guessed text alone, and the target's label for all
    others. The server knows the test labels, and compares the noisy sums with both possibilities.
    """
    vectors, labels, targets = texts_and_targets(seed)
    rng = np.random.default_rng(seed)
    is_guess, scores = [], []
    for guesses, label in targets:
        y_true = np.append(labels[:NUM_TEST], label)
        for _ in range(NAMES_PER_TARGET):
            guess, other = rng.choice(len(NAMES), 2, replace=False)
            threshold = (1 + np.delete(guesses @ guesses[guess], guess).max()) / 2
            outcomes = []
            for name in (other, guess):
                test = np.vstack([vectors[:NUM_TEST], guesses[name]])
                logits = np.zeros((len(test), NUM_CLASSES))
                logits[:, label] = 100
                logits[:, label - 1] = STEEPNESS * (test @ guesses[guess] - threshold)
                outcomes.append(softmax(logits))
            absent, present = (flatten(sum_scores(probs, y_true)) for probs in outcomes)
            for truth, probs in enumerate(outcomes):
                sent = flatten(noisy_sums(probs, y_true, Perturbation(rng.bytes(32))))
                # The reweighting of a class changes its cells in proportion to their values.
                precision = 1 / (absent + (present - absent).max())
                scores.append((sent - absent) @ (precision * (present - absent)))
                is_guess.append(truth)
    return {"auc": round(float(roc_auc_score(is_guess, scores)), 3)}


def flatten(sums: dict[str, Int64Array]) -> Float64Array:
    """Concatenate the arrays of an evaluation, shape (num_values,)."""
    return np.concatenate([values.ravel() for values in sums.values()]).astype(float)


def audit_membership(seed: int) -> Record:
    """Return the AUC of each attack of ``fedkd audit`` on four AG News sites."""
    with TemporaryDirectory() as folder, warnings.catch_warnings(action="ignore"):
        overrides = {"run.baselines": False, "run.output_dir": folder, "data.test_size": 0.25}
        overrides |= {"seeds": [seed], "student.encoder": ENGLISH}
        sites = split("ag_news", "4", seed).sites
        run = fedkd.fit(sites, label="label", overrides=overrides, progress=False)
        attacks = audit_seed(run.seeds[0], MAX_MEMBERS).pooled
    return {attack: round(result.auc, 3) for attack, result in attacks.items()}


STUDIES = {
    "statistics": attack_statistics,
    "evaluation": attack_evaluation,
    "audit": audit_membership,
}

if __name__ == "__main__":
    keys = grid(study=STUDIES, seed=[0])
    measure_or_exit(FILE, keys, lambda study, seed: STUDIES[study](seed))
    print(*read_results(FILE), sep="\n")
