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

from fedkd.arrays import Float64Array
from fedkd.audit.attacks.embeddings import compare_embeddings
from fedkd.audit.attacks.identification import identify_parties
from fedkd.audit.attacks.label_distribution import infer_label_distributions
from fedkd.audit.attacks.scoring import AttackResult
from fedkd.audit.claimed_epsilon import (
    EpsilonBounds,
    compare_epsilons,
    used_mechanisms,
)
from fedkd.audit.membership import AttackInputs, PartyResults, attack_members
from fedkd.audit.probes import PROBE, SUM, ReceivedAnswers, collect_attack_inputs
from fedkd.engines.apps import app_module
from fedkd.errors import AuditError, DataError, expected
from fedkd.files import read_json, read_json_lines, read_rows, write_json
from fedkd.format_version import FORMAT_VERSION, VERSION_KEY
from fedkd.methods import parse_methods
from fedkd.models import is_finished, parse_model
from fedkd.privacy.guarantee import promised_by_party
from fedkd.progress import Note
from fedkd.protocol.encoding import answered_rows, decode
from fedkd.run_folder import RunFolder, finished_seeds, started_seeds
from fedkd.scenario.load import load_scenario
from fedkd.subclass.assignment import Split

FILE = "audit.json"
DELTA = 1e-5
MOST_ROWS = 2000
_SUMMED = (
    "Only the sum over parties reached the server: every attack on a party is made on that sum."
)


@dataclass(frozen=True)
class AuditResult:
    """What the attacks find in the run of one seed.

    Attributes:
        seed: the run's seed.
        summed: whether only the sum over parties reached the server.
        label_inference: by party, distances between its labels' distribution and guesses at it.
        identification: how often nameless releases are given their party's name.
        embeddings: by party, how near released embeddings lie to its private rows.
        membership: by party and attack.
        pooled: membership by attack, over the rows of all parties.
        epsilon: by party, what the attacks show and what the accountant claims.
        notes: what a reader should know.
    """

    seed: int
    summed: bool
    label_inference: Mapping[str, Mapping[str, float]]
    identification: Mapping[str, float | str]
    embeddings: Mapping[str, Mapping[str, float | str]]
    membership: PartyResults
    pooled: Mapping[str, AttackResult]
    epsilon: Mapping[str, EpsilonBounds]
    notes: tuple[str, ...]

    @property
    def broken_promises(self) -> list[str]:
        """A sentence for every party whose attacks refute what its accountant claims."""
        return [
            f"{party}: the attack shows epsilon of at least {bounds.lower:.3f}, "
            f"the accountant promised at most {bounds.upper:.3f}"
            for party, bounds in self.epsilon.items()
            if bounds.contradict
        ]

    def as_json(self) -> dict[str, Any]:
        """Return the content of ``audit.json``."""
        membership = {
            party: {
                attack: result.as_json() | {"epsilon_upper": self.epsilon[party].upper}
                for attack, result in results.items()
            }
            for party, results in self.membership.items()
        }
        return {
            VERSION_KEY: FORMAT_VERSION,
            "seed": self.seed,
            "delta": DELTA,
            "seen": "sum" if self.summed else "parties",
            "label_inference": self.label_inference,
            "identification": self.identification,
            "embeddings": self.embeddings,
            "membership": membership,
            "membership_pooled": {name: result.as_json() for name, result in self.pooled.items()},
            "epsilon": {party: vars(bounds) for party, bounds in self.epsilon.items()},
            "broken_promises": self.broken_promises,
            "notes": list(self.notes),
        }


def audit_run(
    run: Path, *, most: int = MOST_ROWS, note: Note = lambda line: None
) -> list[tuple[RunFolder, AuditResult]]:
    """Audit every finished seed and write its ``audit.json``.

    Args:
        run: a seed's folder, or that of a configuration, a scenario or a sweep.
        most: most members, and as many non-members, that each party is attacked on.
        note: takes a line for every seed.

    Raises:
        DataError: no seed has finished.
    """
    results, folders = [], find_seeds(run)
    for folder in folders:
        note(str(folder.root))
        result = audit_seed(folder, most, seeds=len(folders))
        write_json(folder.root / FILE, result.as_json())
        results.append((folder, result))
    return results


def require_kept_promises(results: Iterable[AuditResult]) -> None:
    """Raise :class:`AuditError` where an attack shows a larger epsilon than was promised."""
    broken = [
        f"seed {result.seed}, {line}" for result in results for line in result.broken_promises
    ]
    if broken:
        raise AuditError(
            f"{'; '.join(broken)}. A promise is broken: a mechanism or an accountant is wrong."
        )


def find_seeds(run: Path) -> list[RunFolder]:
    """Return the finished seeds of every configuration below a directory."""
    seeds = [seed for seed in started_seeds(run) if seed.done] or list(finished_seeds(run))
    for seed in seeds:
        seed.check_format()
    return seeds


def audit_seed(folder: RunFolder, most: int = MOST_ROWS, *, seeds: int = 1) -> AuditResult:
    """Make every attack on one seed's run.

    Args:
        folder: the run.
        most: as in :func:`audit_run`.
        seeds: how many runs are audited together; a promise is broken at 95 % for all of them.
    """
    entries = list(folder.records("ledger"))
    if any(entry["kind"] == "topics" for entry in entries):
        relation = "hold label probabilities, which topic models have none of"
        raise DataError(expected("run", str(folder.root), relation, "a run of classifiers"))
    scenario = load_scenario(folder.scenario)
    federation = read_json(folder.manifest)
    seed = int(read_json(folder.result)["seed"])
    counts = {
        party: np.asarray(facts["label_counts"], np.float64)
        for party, facts in federation["parties"].items()
        if facts.get("label_counts")
    }
    parties, labels = list(federation["parties"]), len(federation["labels"])
    answers, summed = read_answers(folder, parties, labels)
    notes = [_SUMMED] if summed else []
    if not answers:
        notes.append("No party's probabilities are in the intake; nothing could be attacked.")
    inputs: dict[str, AttackInputs] = {}
    embeddings = {}
    homes = {party: folder.party(index) for index, party in enumerate(parties)}
    if all((home / "private.jsonl").is_file() for home in homes.values()):
        shown = {
            party: app_module(PROBE).shown_examples(homes[party])
            for party, facts in federation["parties"].items()
            if is_finished(facts["teacher"])
        }
        notes += [_describe_members(party, len(rows)) for party, rows in shown.items()]
        inputs = collect_attack_inputs(
            folder,
            {p: home for p, home in homes.items() if p not in shown or len(shown[p])},
            answers,
            parse_model(scenario.student, "student"),
            shown=shown,
            most=most,
            seed=seed,
            labels=labels,
            summed=summed,
        )
        methods = parse_methods(scenario.method)
        splits = [split for method in methods for _, split in method.planned_follow_ups]
        embeddings = attack_embeddings(folder, parties, splits, seed)
    else:
        notes.append("The parties' folders are not here, so membership cannot be measured.")
    promises = promised_by_party(entries)
    deltas = {party: promise.delta for party, promise in promises.items() if promise.delta}
    membership, pooled = attack_members(
        inputs, delta=DELTA, seed=seed, promised=deltas, seeds=seeds
    )
    probs = {party: answer.probs for party, answer in answers.items() if party in counts}
    return AuditResult(
        seed=seed,
        summed=summed,
        label_inference=infer_label_distributions(probs, counts, used_mechanisms(entries)),
        identification=_identify(answers, counts, seed, summed),
        embeddings=embeddings,
        membership=membership,
        pooled=pooled,
        epsilon=compare_epsilons(membership, promises),
        notes=tuple(notes),
    )


def _describe_members(party: str, examples: int) -> str:
    """Say who counts as a member of a party whose teacher existed before the run."""
    if not examples:
        return f"No members are known of {party}, whose teacher existed before."
    return (
        f"Members of {party} are the {examples} private rows that its language model reads with "
        "each text; the others are controls."
    )


def read_answers(
    folder: RunFolder, parties: Sequence[str], labels: int
) -> tuple[dict[str, ReceivedAnswers], bool]:
    """Return the accepted answers by party, and whether each is the sum over all parties."""
    total = folder.intake / SUM
    summed = (total / "probs.npy").is_file() and SUM not in parties
    answers = {}
    for party in parties:
        home = total if summed else folder.intake / party
        if not (home / "probs.npy").is_file():
            continue
        blocks = sorted(entry["rows"] for entry in read_json_lines(home / "received.jsonl"))
        if blocks:
            rows = np.concatenate([np.arange(*block) for block in blocks])
            kept = np.load(home / "probs.npy", mmap_mode="r")
            # A round that asks about rows of its own (rounds.rows) keeps these alone.
            stored = kept[rows - blocks[0][0] // len(kept) * len(kept)]
            answered = answered_rows(stored)
            probs = decode(stored[answered], labels).astype(np.float64)
            answers[party] = ReceivedAnswers(probs, rows[answered])
    return answers, summed


def attack_embeddings(
    folder: RunFolder, parties: Sequence[str], splits: Sequence[Split], seed: int
) -> dict[str, dict[str, float | str]]:
    """Return per party how near its released embeddings lie to its private rows; {} without any.

    Args:
        folder: the seed's run, with the parties' own folders.
        parties: their names, in order.
        splits: how the methods' embeddings were projected; they must agree.
        seed: the run's seed.
    """
    spaces = {split.null_projection: split for split in splits}
    figures: dict[str, dict[str, float | str]] = {}
    for index, party in enumerate(parties):
        files = sorted((folder.intake / party).glob("embeddings-*.npy"))
        if not files:
            continue
        if len(spaces) != 1:
            figures[party] = {"n": 0, "reason": "methods embed in different spaces"}
            continue
        released = np.load(files[0], mmap_mode="r").astype(np.float64)
        released = released[np.isfinite(released).all(axis=1)]
        (split,) = spaces.values()
        private, held_out = (
            _embed(folder.party(index), part, split) for part in ("private", "test")
        )
        figures[party] = compare_embeddings(released, private, held_out, seed)
    return figures


def _embed(party: Path, part: str, split: Split) -> Float64Array:
    texts = read_rows(party / f"{part}.jsonl", missing_ok=True).get("text", [])[:MOST_ROWS]
    if not texts:
        return np.empty((0, 1))
    vectors: Float64Array = app_module(PROBE).probe_embeddings(party, texts, split)
    return vectors


def _identify(
    answers: Mapping[str, ReceivedAnswers],
    counts: Mapping[str, Float64Array],
    seed: int,
    summed: bool,
) -> dict[str, float | str]:
    if summed or not answers:
        return {"parties": 0, "reason": _SUMMED if summed else "none"}
    common = np.arange(max(answer.rows.max() for answer in answers.values()) + 1)
    for answer in answers.values():
        common = np.intersect1d(common, answer.rows)
    aligned = {
        party: answer.probs[np.searchsorted(answer.rows, common)]
        for party, answer in answers.items()
    }
    truth = counts if set(answers) <= set(counts) else {}
    return identify_parties(aligned, truth, seed)
