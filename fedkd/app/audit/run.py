"""Run privacy attacks on the data that clients sent in completed runs; write ``audit.json``.

Evaluating membership inference requires ground truth, so it is only available for simulations.
Each teacher is queried on private and held-out samples through the normal release path, as if the
server had planted them in the transfer set. These predictions are saved under ``audit/`` in the run
directory and are never sent to the server. The attacks that train further models are added by
:mod:`fedkd.app.audit.retraining`.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.file_access import check_writable
from fedkd._utils.files import read_json, write_json
from fedkd._utils.format_version import FORMAT_VERSION, VERSION_KEY
from fedkd._utils.json_lines import read_jsonl
from fedkd._utils.progress import LogFunction
from fedkd.app.audit.membership import (
    AttackInputs,
    ClientResults,
    EpsilonBounds,
    compare_epsilons,
    run_membership_attacks,
)
from fedkd.app.audit.probes import (
    PROBE_MODULE,
    ReceivedPredictions,
    collect_attack_inputs,
)
from fedkd.app.audit.retraining import attack_clients
from fedkd.app.audit.trials import Scores
from fedkd.app.engines.apps import import_app_module
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import load_stored_scenario
from fedkd.attacks.canary import CANARY_NOTE, audit_canaries
from fedkd.attacks.embeddings import compare_embeddings
from fedkd.attacks.label_distribution import infer_label_distributions
from fedkd.attacks.scoring import AttackResult
from fedkd.data.samples import Samples
from fedkd.errors import AuditError, DataError, Notice
from fedkd.federation.privacy.config import sends_only_statistics
from fedkd.federation.privacy.guarantee import guarantees_by_client
from fedkd.federation.privacy.secure_aggregation.masking import AGGREGATE_NAME
from fedkd.federation.protocol.encoding import decode, prediction_mask
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.run_lookup import completed_seeds
from fedkd.models import is_pretrained, parse_model
from fedkd.results.seed_result import read_result

AUDIT_FILE = "audit.json"
DELTA = 1e-5
MAX_SAMPLES = 2000
_ANCHORED_NOTE = (
    "Only `anchored-update` attacks anchored rounds. The other attacks on predictions use "
    "independent teachers, which a server can also ask for. A crafted student reveals more than "
    "either: without DP, it finds a chosen record. The audit does not craft students."
)
_AGGREGATE_NOTE = "Secure aggregation was used, so all attacks target the aggregate of all clients."


@dataclass(frozen=True)
class AuditResult:
    """Results of the privacy audit of one seed.

    Attributes:
        secure_aggregation: Whether the server saw only the aggregate of all clients.
        label_inference: Errors of the inferred class distributions, by client.
        embeddings: Results of the nearest-neighbor attack on embeddings, by client.
        membership: Membership inference results, by client and attack.
        pooled: Membership inference results pooled over clients, by attack.
        epsilon: Empirical and guaranteed bounds on epsilon, by client.
        notes: Caveats for interpreting the results.
    """

    seed: int
    secure_aggregation: bool
    label_inference: Mapping[str, Mapping[str, float]]
    embeddings: Mapping[str, Mapping[str, float | str]]
    membership: ClientResults
    pooled: Mapping[str, AttackResult]
    epsilon: Mapping[str, EpsilonBounds]
    notes: tuple[str, ...]

    @property
    def violations(self) -> list[str]:
        """One message for each client whose privacy guarantee is refuted by an attack."""
        return [
            f"{client}: the attack shows epsilon of at least {bounds.lower:.3f}, "
            f"but the accountant guarantees at most {bounds.upper:.3f}"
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
    """Audit every completed seed and write its ``audit.json``.

    Args:
        run: Output directory of a seed, a configuration or a scenario.
        max_samples: Maximum number of members, and of non-members, per client.
        log: Called with each seed's directory before it is audited.

    Raises:
        DataError: If no seed has completed, or the audit has no attack on the algorithm.
    """
    results = []
    folders = completed_seeds(run)
    for folder in folders:
        check_writable(folder.root, is_dir=True)
        folder.require_student()
        stored = read_result(folder)
        if stored.is_plugin or stored.trains_in_steps:
            message = "The audit has no attack on the steps of the algorithm $value."
            raise DataError(message, value=stored.algorithm, code="no_attack")
        log(str(folder.root))
        folder.protect()
        result = audit_seed(folder, max_samples, num_seeds=len(folders))
        write_json(folder.root / AUDIT_FILE, result.to_dict())
        results.append((folder, result))
    return results


def check_no_violations(results: Iterable[AuditResult]) -> None:
    """Raise :class:`AuditError` if an empirical epsilon exceeds the guaranteed epsilon."""
    broken = [f"seed {result.seed}, {line}" for result in results for line in result.violations]
    if broken:
        raise AuditError(
            f"A differential privacy guarantee is violated ({'; '.join(broken)}).",
            code="epsilon_violation",
            hint="This indicates a bug in a privacy mechanism or accountant.",
        )


def audit_seed(
    folder: RunDirectory, max_samples: int = MAX_SAMPLES, *, num_seeds: int = 1
) -> AuditResult:
    """Run all attacks on one seed, with epsilon bounds corrected for ``num_seeds`` audited runs.

    Raises:
        DataError: If the run trained topic models, or has neither canaries nor a test set.
    """
    entries = list(folder.records("ledger"))
    scenario = load_stored_scenario(folder.scenario)
    if not isinstance(scenario, Scenario):
        message = "Only classification runs can be audited, but $value is a topic modeling run."
        raise DataError(message, key="run", value=str(folder.root))
    seed = read_result(folder).seed
    guarantees = guarantees_by_client(entries)
    privacy = scenario.plan.privacy
    has_teachers = not sends_only_statistics(privacy)
    canaries = {} if has_teachers else audit_canaries(entries, seed, num_seeds)
    notes: list[str] = [CANARY_NOTE] if canaries else []
    if not (canaries or scenario.data.has_test_set):
        message = "An audit needs private data and a labeled test set, but $value has no test set."
        hint = "Simulate it with one and without `data.cv`. `fedkd ledger` shows what clients sent."
        raise DataError(message, key="run", value=str(folder.root), code="no_test_set", hint=hint)
    manifest = read_json(folder.manifest)
    clients = list(manifest["clients"])
    predictions: dict[str, ReceivedPredictions] = {}
    aggregated = privacy.secure_aggregation
    has_predictions = read_result(folder).has_independent_teachers
    if scenario.plan.algorithm.validates_student:
        notes.append(Notice(_ANCHORED_NOTE, code="anchored_rounds"))
    if has_predictions:
        predictions, aggregated = read_predictions(folder, clients, len(manifest["class_names"]))
        notes += _describe_predictions(entries, predictions)
    if aggregated:
        notes.append(Notice(_AGGREGATE_NOTE, code="aggregate_only"))
    inputs: dict[str, AttackInputs] = {}
    client_scores: dict[str, Scores] = {}
    embeddings = {}
    client_dirs = {client: folder.client(index) for index, client in enumerate(clients)}
    if all((path / "private.jsonl").is_file() for path in client_dirs.values()):
        if has_teachers and not scenario.plan.sampling:  # Otherwise, no candidate can be queried.
            inputs, found = _query_teachers(
                folder, scenario, predictions, max_samples, aggregated=aggregated
            )
            notes += found
            embeddings = attack_embeddings(folder, clients, seed)
        senders = {entry["client"] for entry in entries if entry["row_range"] is not None}
        trainable = {
            client: path
            for client, path in client_dirs.items()
            if client in senders and not is_pretrained(manifest["clients"][client]["teacher"])
        }
        client_scores, found = attack_clients(folder, scenario, trainable, max_samples)
        notes += found
    else:
        message = "Membership inference was skipped because the client directories are missing."
        notes.append(Notice(message, code="no_client_directories"))
    deltas = {client: g.delta for client, g in guarantees.items() if g.delta}
    membership, pooled = run_membership_attacks(
        inputs,
        delta=DELTA,
        seed=seed,
        claimed=deltas,
        num_seeds=num_seeds,
        client_scores=client_scores,
    )
    for client, results in canaries.items():
        membership.setdefault(client, {}).update(results)
    return AuditResult(
        seed=seed,
        secure_aggregation=aggregated,
        label_inference=_infer_labels(manifest["clients"], predictions),
        embeddings=embeddings,
        membership=membership,
        pooled=pooled,
        epsilon=compare_epsilons(membership, guarantees),
        notes=tuple(notes),
    )


def _infer_labels(
    clients: Mapping[str, Any], predictions: Mapping[str, ReceivedPredictions]
) -> dict[str, dict[str, float]]:
    """Attack the class distribution of each client for which the manifest has it."""
    counts = {c: info["label_counts"] for c, info in clients.items() if info.get("label_counts")}
    probs = {client: received.probs for client, received in predictions.items() if client in counts}
    return infer_label_distributions(probs, counts)


def _describe_predictions(
    entries: Sequence[Mapping[str, Any]], predictions: Mapping[str, ReceivedPredictions]
) -> Iterator[Notice]:
    if not predictions:
        yield Notice("The run has no client predictions to attack.", code="no_predictions")
    if any("class_prior" in entry["arrays"] for entry in entries):
        message = "Clients with instance weights also sent their approximate class frequencies."
        yield Notice(message, code="class_prior_released")


def _query_teachers(
    folder: RunDirectory,
    scenario: Scenario,
    predictions: Mapping[str, ReceivedPredictions],
    max_samples: int,
    *,
    aggregated: bool,
) -> tuple[dict[str, AttackInputs], list[Notice]]:
    """Return the trained teachers' predictions for members and non-members, and any caveats."""
    manifest = read_json(folder.manifest)
    client_dirs = {}
    notes = []
    for index, (client, info) in enumerate(manifest["clients"].items()):
        if is_pretrained(info["teacher"]):
            message = f"The training data of the pretrained teacher of {client} is unknown."
            notes.append(Notice(message, code="unknown_members", client=client))
        else:
            client_dirs[client] = folder.client(index)
    inputs = collect_attack_inputs(
        folder,
        client_dirs,
        predictions,
        parse_model(scenario.student, "student"),
        max_samples=max_samples,
        seed=int(read_json(folder.result)["seed"]),
        num_classes=len(manifest["class_names"]),
        secure_aggregation=aggregated,
    )
    return inputs, notes


def read_predictions(
    folder: RunDirectory, clients: Sequence[str], num_classes: int
) -> tuple[dict[str, ReceivedPredictions], bool]:
    """Return the stored predictions by client, and whether they are the secure aggregate."""
    total = folder.transfer_predictions / AGGREGATE_NAME
    aggregated = (total / "probs.npy").is_file() and AGGREGATE_NAME not in clients
    predictions = {}
    for client in clients:
        path = total if aggregated else folder.transfer_predictions / client
        if not (path / "probs.npy").is_file():
            continue
        chunks = sorted(entry["row_range"] for entry in read_jsonl(path / "received.jsonl"))
        if chunks:
            indices = np.concatenate([np.arange(*chunk) for chunk in chunks])
            array = np.load(path / "probs.npy", mmap_mode="r")
            # With `algorithm.samples_per_round`, the file contains only this round's samples.
            stored = array[indices - chunks[0][0] // len(array) * len(array)]
            mask = prediction_mask(stored)
            probs = decode(stored[mask], num_classes).astype(np.float64)
            predictions[client] = ReceivedPredictions(probs, indices[mask])
    return predictions, aggregated


def attack_embeddings(
    folder: RunDirectory, clients: Sequence[str], seed: int
) -> dict[str, dict[str, float | str]]:
    """Run the nearest-neighbor attack on each client that released embeddings.

    Args:
        folder: Run directory of one seed.
        clients: Names of all clients, in the order of their directories.
        seed: Seed of the run.

    Returns:
        By client, the metrics of :func:`compare_embeddings`, or the ``reason`` for having none.
    """
    manifest = read_json(folder.manifest)["clients"]
    metrics: dict[str, dict[str, float | str]] = {}
    for index, client in enumerate(clients):
        files = sorted((folder.transfer_predictions / client).glob("embeddings-*.npy"))
        if not files or is_pretrained(manifest[client]["teacher"]):  # Its members are unknown.
            continue
        released = np.load(files[0], mmap_mode="r").astype(np.float64)
        released = released[np.isfinite(released).all(axis=1)]
        private, held_out = (_embed(folder.client(index), part) for part in ("private", "test"))
        metrics[client] = compare_embeddings(released, private, held_out, seed)
    return metrics


def _embed(client: Path, part: str) -> Float64Array:
    inputs = Samples.read(client / f"{part}.jsonl", missing_ok=True).inputs[:MAX_SAMPLES]
    if not inputs:
        return np.empty((0, 1))
    vectors: Float64Array = import_app_module(PROBE_MODULE).probe_embeddings(client, inputs)
    return vectors
