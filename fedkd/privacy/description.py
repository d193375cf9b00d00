"""What a release, a mechanism and a budget mean, in plain words."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedkd.privacy import laplace_threshold, statistics
from fedkd.privacy.mechanisms import MECHANISMS, Mechanism, get_mechanism
from fedkd.protocol.messages import REFUSED
from fedkd.requests import REQUESTS
from fedkd.scenario.privacy import MechanismSpec, PrivacyConfig, PrivacyPolicy

_KINDS: dict[str, str] = {
    **{
        kind: rules.reply_description for kind, rules in REQUESTS.items() if rules.reply_description
    },
    "probabilities": "label probabilities for public rows",
    "statistic": "bias vector over random inputs: a statement about the client's label counts",
    "domain": "how much likelier each public row is among the private rows",
    "embeddings": "embeddings of public rows",
    "subclasses": "subclass probabilities of public rows",
    "topics": "topic mixtures and word distributions of public rows",
    "masked": "weighted label probabilities for public rows, masked: only the sum can be opened",
}
_UNITS = {
    "record": "one training record of a client, added or removed",
    "client": "a whole client: any other data and any other model in its place",
    "document": "one private document, added or removed, in the words told alone",
}


def describe_entry(entry: Mapping[str, Any]) -> str:
    """Return an entry of the ledger in a sentence."""
    subject = _KINDS.get(str(entry["kind"]), str(entry["kind"]))
    if REFUSED in entry["metric_names"]:
        return f"a refusal of this: {subject}"
    if entry["row_range"] is None:
        return f"{subject}; exact, and covered by no guarantee"
    rows = int(entry["row_range"][1]) - int(entry["row_range"][0])
    if "frequencies" in entry["arrays"]:
        subject = "words of private documents, and how many of these hold each"
        rows = int(entry["arrays"]["frequencies"]["shape"][0])
    elif "top_words" in entry["arrays"]:
        subject = "first words and shares of topics, mean words over public rows"
    treatment = _describe_mechanism(str(entry["mechanism"]))
    if entry["epsilon_rdp"] is None:
        return f"{subject} ({rows}), {treatment}; no guarantee"
    cost = "nothing new is spent" if entry["event"] is None else "spent with this"
    return (
        f"{subject} ({rows}), {treatment}; {cost}: epsilon {entry['epsilon_rdp']:.4g} in all "
        f"at delta {entry['delta']:g} for {_UNITS[str(entry['unit'])].split(':')[0]}"
    )


def mechanism_label(name: str) -> str:
    """Name a mechanism for reports, marking output perturbations and negative baselines."""
    kind = MECHANISMS.find(name)
    if kind is not None and kind.protection == "heuristic":
        return f"none (output perturbation: {name})"
    return f"{name} (negative baseline)" if kind is not None and kind.negative_baseline else name


def describe_guarantee(policy: PrivacyPolicy) -> str:
    """Return in a sentence what a policy guarantees to whom."""
    mechanism = get_mechanism(policy)
    if mechanism.unit is None:
        claim = "No formal privacy guarantee is claimed (mechanism: none, epsilon: none)."
        if mechanism.protection is None:
            return claim
        return (
            f"{claim} Output perturbation {mechanism.name}: answers leave {mechanism.description}."
        )
    spent = None if policy.epsilon is None else f"epsilon {policy.epsilon:g}"
    budget = spent or "as much as its noise costs"
    return (
        f"{mechanism_label(mechanism.name)}, {budget} at delta {policy.delta:g}, "
        f"for {_UNITS[mechanism.unit]}. How: {mechanism.rationale}."
    )


def disclaimers(privacy: PrivacyConfig | None) -> tuple[str, ...]:
    """Return what is not guaranteed, a sentence each."""
    lines = [
        "A client's name, its number of private rows and its kind of teacher are sent exactly, and "
        "that it takes part at all is no secret.",
    ]
    specs: list[MechanismSpec | None] = []
    if privacy is not None:
        specs = [privacy.mechanism, *(override.mechanism for override in privacy.override)]
    mechanisms: list[Mechanism] = [spec.resolve() for spec in specs if spec is not None]
    units = {mechanism.unit for mechanism in mechanisms} or {None}
    if None in units:
        lines.append(
            "Without a guarantee, whoever sees a teacher's answers can guess its label shares and, "
            "for a teacher that overfits, who was trained on; averages over own test rows are sent "
            "exactly."
        )
    if units == {None}:
        return tuple(lines)
    lines.append(
        "In a simulation the noise follows from the seed, so that runs can be repeated: the "
        "guarantee is that of the method, not of this run's files."
    )
    lines.append("Noise is drawn in floating point; the proofs speak of real numbers.")
    lines.append(
        "Each seed and each configuration is accounted for alone in a simulation; a deployed client "
        "adds up all of its runs."
    )
    if "record" in units:
        lines.append("A person with several records is protected less than one with a single one.")
    lines += dict.fromkeys(m.disclaimer for m in mechanisms if m.disclaimer)
    return tuple(lines)


def _describe_mechanism(name: str) -> str:
    """Return what was done to a release; of a mechanism that is not installed here, its name."""
    if name == laplace_threshold.NAME:
        return "those whose noisy count reaches a threshold"
    if name == statistics.NAME:
        return "with noise of its own"
    mechanism = MECHANISMS.find(name)
    return name if mechanism is None else mechanism.description
