"""The audit of finished runs: attacks exactly what was released and writes ``audit.json``.

Membership can only be measured where somebody knows who the members are, so the harness of a
simulation asks each teacher about private and held-out rows, through the same path as a release.
These answers lie under ``audit/`` in the run folder. They never crossed the wire, are no part of
the intake, and stand for a server that smuggles such rows into the transfer set.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_json, read_jsonl, read_rows, write_json
from fedkd._utils.progress import LogFunction
from fedkd.audit.attacks.embeddings import compare_embeddings
from fedkd.audit.attacks.identification import reidentify_clients
from fedkd.audit.attacks.label_distribution import infer_label_distributions
from fedkd.audit.attacks.scoring import AttackResult
from fedkd.audit.claimed_epsilon import (
    EpsilonBounds,
    compare_epsilons,
    used_mechanisms,
)
from fedkd.audit.membership import AttackInputs, ClientResults, run_membership_attacks
from fedkd.audit.probes import (
    AGGREGATE_NAME,
    PROBE_MODULE,
    ReceivedPredictions,
    collect_attack_inputs,
)
from fedkd.engines.apps import import_app_module
from fedkd.errors import AuditError, DataError, expected
from fedkd.format_version import FORMAT_VERSION, VERSION_KEY
from fedkd.methods import parse_methods
from fedkd.models import is_pretrained, parse_model
from fedkd.privacy.guarantee import guarantees_by_client
from fedkd.protocol.encoding import decode, prediction_mask
from fedkd.run_directory import RunDirectory, completed_seeds, started_seeds
from fedkd.scenario.load import load_scenario
from fedkd.subclass.assignment import SubclassConfig

AUDIT_FILE = "audit.json"
DELTA = 1e-5
MAX_SAMPLES = 2000
_SUMMED = (
    "Only the sum over clients reached the server: every attack on a client is made on that sum."
)


@dataclass(frozen=True)
class AuditResult:
    """What the attacks find in the run of one seed.

    Attributes:
        seed: the run's seed.
        secure_aggregation: whether only the sum over clients reached the server.
        label_inference: by client, distances between its labels' distribution and guesses at it.
        identification: how often nameless releases are given their client's name.
        embeddings: by client, how near released embeddings lie to its private rows.
        membership: by client and attack.
        pooled: membership by attack, over the rows of all clients.
        epsilon: by client, what the attacks show and what the accountant claims.
        notes: what a reader should know.
    """

    seed: int
    secure_aggregation: bool
    label_inference: Mapping[str, Mapping[str, float]]
    identification: Mapping[str, float | str]
    embeddings: Mapping[str, Mapping[str, float | str]]
    membership: ClientResults
    pooled: Mapping[str, AttackResult]
    epsilon: Mapping[str, EpsilonBounds]
    notes: tuple[str, ...]

    @property
    def violations(self) -> list[str]:
        """A sentence for every client whose attacks refute what its accountant claims."""
        return [
            f"{client}: the attack shows epsilon of at least {bounds.lower:.3f}, "
            f"the accountant promised at most {bounds.upper:.3f}"
            for client, bounds in self.epsilon.items()
            if bounds.is_violated
        ]

    def to_dict(self) -> dict[str, Any]:
        """Return the content of ``audit.json``."""
        membership = {
            client: {
                attack: result.to_dict() | {"epsilon_upper": self.epsilon[client].upper}
                for attack, result in results.items()
            }
            for client, results in self.membership.items()
        }
        return {
            VERSION_KEY: FORMAT_VERSION,
            "seed": self.seed,
            "delta": DELTA,
            "seen": "sum" if self.secure_aggregation else "clients",
            "label_inference": self.label_inference,
            "identification": self.identification,
            "embeddings": self.embeddings,
            "membership": membership,
            "membership_pooled": {name: result.to_dict() for name, result in self.pooled.items()},
            "epsilon": {client: vars(bounds) for client, bounds in self.epsilon.items()},
            "violations": self.violations,
            "notes": list(self.notes),
        }


def audit_run(
    run: Path, *, max_samples: int = MAX_SAMPLES, log: LogFunction = lambda line: None
) -> list[tuple[RunDirectory, AuditResult]]:
    """Audit every finished seed and write its ``audit.json``.

    Args:
        run: a seed's folder, or that of a configuration, a scenario or a sweep.
        max_samples: most members, and as many non-members, that each client is attacked on.
        log: takes a line for every seed.

    Raises:
        DataError: no seed has finished.
    """
    results, folders = [], find_seeds(run)
    for folder in folders:
        log(str(folder.root))
        result = audit_seed(folder, max_samples, num_seeds=len(folders))
        write_json(folder.root / AUDIT_FILE, result.to_dict())
        results.append((folder, result))
    return results


def check_no_violations(results: Iterable[AuditResult]) -> None:
    """Raise :class:`AuditError` where an attack shows a larger epsilon than was promised."""
    broken = [f"seed {result.seed}, {line}" for result in results for line in result.violations]
    if broken:
        raise AuditError(
            f"{'; '.join(broken)}. A promise is broken: a mechanism or an accountant is wrong."
        )


def find_seeds(run: Path) -> list[RunDirectory]:
    """Return the finished seeds of every configuration below a directory."""
    seeds = [seed for seed in started_seeds(run) if seed.done] or list(completed_seeds(run))
    for seed in seeds:
        seed.check_format()
    return seeds


def audit_seed(
    folder: RunDirectory, max_samples: int = MAX_SAMPLES, *, num_seeds: int = 1
) -> AuditResult:
    """Make every attack on one seed's run.

    Args:
        folder: the run.
        max_samples: as in :func:`audit_run`.
        num_seeds: how many runs are audited together; a promise is broken at 95 % for all of them.
    """
    entries = list(folder.records("ledger"))
    if any(entry["kind"] == "topics" for entry in entries):
        relation = "hold label probabilities, which topic models have none of"
        raise DataError(expected("run", str(folder.root), relation, "a run of classifiers"))
    scenario = load_scenario(folder.scenario)
    federation = read_json(folder.manifest)
    seed = int(read_json(folder.result)["seed"])
    counts = {
        client: np.asarray(facts["label_counts"], np.float64)
        for client, facts in federation["clients"].items()
        if facts.get("label_counts")
    }
    clients, labels = list(federation["clients"]), len(federation["class_names"])
    answers, summed = read_predictions(folder, clients, labels)
    notes = [_SUMMED] if summed else []
    if not answers:
        notes.append("No client's probabilities are in the intake; nothing could be attacked.")
    inputs: dict[str, AttackInputs] = {}
    embeddings = {}
    homes = {client: folder.client(index) for index, client in enumerate(clients)}
    if all((home / "private.jsonl").is_file() for home in homes.values()):
        shown = {
            client: import_app_module(PROBE_MODULE).few_shot_indices(homes[client])
            for client, facts in federation["clients"].items()
            if is_pretrained(facts["teacher"])
        }
        notes += [_describe_members(client, len(rows)) for client, rows in shown.items()]
        inputs = collect_attack_inputs(
            folder,
            {p: home for p, home in homes.items() if p not in shown or len(shown[p])},
            answers,
            parse_model(scenario.student, "student"),
            few_shot=shown,
            max_samples=max_samples,
            seed=seed,
            num_classes=labels,
            secure_aggregation=summed,
        )
        methods = parse_methods(scenario.method)
        splits = [split for method in methods for _, split in method.planned_follow_ups]
        embeddings = attack_embeddings(folder, clients, splits, seed)
    else:
        notes.append("The clients' folders are not here, so membership cannot be measured.")
    promises = guarantees_by_client(entries)
    deltas = {client: promise.delta for client, promise in promises.items() if promise.delta}
    membership, pooled = run_membership_attacks(
        inputs, delta=DELTA, seed=seed, claimed=deltas, num_seeds=num_seeds
    )
    probs = {client: answer.probs for client, answer in answers.items() if client in counts}
    return AuditResult(
        seed=seed,
        secure_aggregation=summed,
        label_inference=infer_label_distributions(probs, counts, used_mechanisms(entries)),
        identification=_identify(answers, counts, seed, summed),
        embeddings=embeddings,
        membership=membership,
        pooled=pooled,
        epsilon=compare_epsilons(membership, promises),
        notes=tuple(notes),
    )


def _describe_members(client: str, examples: int) -> str:
    """Say who counts as a member of a client whose teacher existed before the run."""
    if not examples:
        return f"No members are known of {client}, whose teacher existed before."
    return (
        f"Members of {client} are the {examples} private rows that its language model reads with "
        "each text; the others are controls."
    )


def read_predictions(
    folder: RunDirectory, clients: Sequence[str], num_classes: int
) -> tuple[dict[str, ReceivedPredictions], bool]:
    """Return the accepted answers by client, and whether each is the sum over all clients."""
    total = folder.transfer_predictions / AGGREGATE_NAME
    summed = (total / "probs.npy").is_file() and AGGREGATE_NAME not in clients
    answers = {}
    for client in clients:
        home = total if summed else folder.transfer_predictions / client
        if not (home / "probs.npy").is_file():
            continue
        blocks = sorted(entry["row_range"] for entry in read_jsonl(home / "received.jsonl"))
        if blocks:
            rows = np.concatenate([np.arange(*block) for block in blocks])
            kept = np.load(home / "probs.npy", mmap_mode="r")
            # A round that asks about rows of its own (rounds.samples_per_round) keeps these alone.
            stored = kept[rows - blocks[0][0] // len(kept) * len(kept)]
            answered = prediction_mask(stored)
            probs = decode(stored[answered], num_classes).astype(np.float64)
            answers[client] = ReceivedPredictions(probs, rows[answered])
    return answers, summed


def attack_embeddings(
    folder: RunDirectory, clients: Sequence[str], splits: Sequence[SubclassConfig], seed: int
) -> dict[str, dict[str, float | str]]:
    """Return per client how near its released embeddings lie to its private rows; {} without any.

    Args:
        folder: the seed's run, with the clients' own folders.
        clients: their names, in order.
        splits: how the methods' embeddings were projected; they must agree.
        seed: the run's seed.
    """
    spaces = {split.null_projection: split for split in splits}
    figures: dict[str, dict[str, float | str]] = {}
    for index, client in enumerate(clients):
        files = sorted((folder.transfer_predictions / client).glob("embeddings-*.npy"))
        if not files:
            continue
        if len(spaces) != 1:
            figures[client] = {"n": 0, "reason": "methods embed in different spaces"}
            continue
        released = np.load(files[0], mmap_mode="r").astype(np.float64)
        released = released[np.isfinite(released).all(axis=1)]
        (split,) = spaces.values()
        private, held_out = (
            _embed(folder.client(index), part, split) for part in ("private", "test")
        )
        figures[client] = compare_embeddings(released, private, held_out, seed)
    return figures


def _embed(client: Path, part: str, split: SubclassConfig) -> Float64Array:
    texts = read_rows(client / f"{part}.jsonl", missing_ok=True).get("text", [])[:MAX_SAMPLES]
    if not texts:
        return np.empty((0, 1))
    vectors: Float64Array = import_app_module(PROBE_MODULE).probe_embeddings(client, texts, split)
    return vectors


def _identify(
    predictions: Mapping[str, ReceivedPredictions],
    counts: Mapping[str, Float64Array],
    seed: int,
    secure_aggregation: bool,
) -> dict[str, float | str]:
    if secure_aggregation or not predictions:
        return {"clients": 0, "reason": _SUMMED if secure_aggregation else "none"}
    common = np.arange(max(answer.indices.max() for answer in predictions.values()) + 1)
    for answer in predictions.values():
        common = np.intersect1d(common, answer.indices)
    aligned = {
        client: answer.probs[np.searchsorted(answer.indices, common)]
        for client, answer in predictions.items()
    }
    truth = counts if set(predictions) <= set(counts) else {}
    return reidentify_clients(aligned, truth, seed)
