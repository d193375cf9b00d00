"""What a scenario with classifiers would do, without doing it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

import numpy as np

from fedkd.classification.label_spaces import describe_labels, label_spaces
from fedkd.classification.policies import check_party_sizes, forecast, policies_of
from fedkd.classification.prepare import deal
from fedkd.classification.traffic import answer_bytes, follow_up_bytes, release_bytes
from fedkd.data.federation import Federation, split_federation
from fedkd.data.server_rows import ServerRows
from fedkd.engines.placement import place
from fedkd.errors import told_with_seed
from fedkd.methods import Method, needs_bias, parse_methods
from fedkd.methods.knot import Knot
from fedkd.methods.secure_sum import SumPlan, plan_secure_sum
from fedkd.models import parse_model, parse_teachers
from fedkd.privacy.description import describe_guarantee, disclaimers
from fedkd.report.formatting import byte_text
from fedkd.report.plan_table import Fact, Plan, PlannedParty, drawn_parties
from fedkd.scenario.adversaries import attacks_of
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.scenario.rounds import Rounds
from fedkd.scenario.server import ServerData
from fedkd.scenario.tables import Scenario

FEW_TRANSFER_ROWS = 1000
SMALL_PARTY = 100  # rows, below which another seed may leave it none


def plan(scenario: Scenario) -> Plan:
    """Load and split the data of the first seed and say what would happen.

    Raises a :class:`~fedkd.errors.FedkdError` for everything that can be known to be impossible.
    """
    methods = parse_methods(scenario.method)
    summed = plan_secure_sum(methods, scenario.targets, scenario.privacy, scenario.parties.count)
    first, *others = scenario.seeds
    federation = deal(scenario, first)
    smallest = min(len(party.train) for party in federation.parties)
    is_close = scenario.privacy is not None or smallest < SMALL_PARTY
    by = scenario.parties.partition.by
    for seed in others if by == "dirichlet" or (by == "domain" and is_close) else ():
        with told_with_seed(seed):
            _check_luck(scenario, seed)
    spaces = label_spaces(scenario.labels, methods, federation)
    holders = list(_policy_holders(scenario, federation))
    transfer_rows = len(federation.transfer)
    rounds = scenario.rounds or Rounds(count=1)
    test_rows = sum(len(party.test) for party in federation.parties)
    asked_of_test = any("measure" in holder.policy.allowed_requests for holder in holders)
    masked = scenario.privacy is not None and scenario.privacy.secure_sum
    byte_counts = {
        purpose: answer_bytes(
            scenario.release, rows, len(federation.labels), scenario.run.block_rows, masked=masked
        )
        for purpose, rows in (
            ("for the transfer set", rounds.asked_rows(transfer_rows)),
            ("for the public test set", test_rows if asked_of_test else 0),
        )
    }
    if summed is None and needs_bias(methods, scenario.targets):
        byte_counts["as bias vector"] = release_bytes(
            {"bias": np.zeros(len(federation.labels), "f4")}
        )
    if scenario.needs_density_ratios:
        byte_counts["as density ratios"] = release_bytes(
            {"ratios": np.zeros(transfer_rows + test_rows, "f4")}
        )
    parties = tuple(_parties(scenario, methods, federation, sum(byte_counts.values())))
    most = max(party.sent_bytes for party in parties)
    if most > sum(byte_counts.values()):
        byte_counts["of subclasses or embeddings at most"] = most - sum(byte_counts.values())
    space_warnings = [warning for space in spaces.values() for warning in space.warnings]
    run = scenario.run
    placement = place(run.backend, len(parties), run.resources, workers=run.workers)
    return Plan(
        scenario=scenario,
        labels=federation.labels,
        transfer_rows=transfer_rows,
        test_rows=test_rows,
        parties=parties,
        data=(
            ("engine", f"{run.backend}: {placement.text}"),
            ("labels", describe_labels(spaces[scenario.labels.geometry])),
            ("transfer", f"{transfer_rows} rows, public, unlabelled; test {test_rows} rows"),
            *_server_facts(scenario.server, federation.server),
        ),
        releases=(
            *_releases(scenario, byte_counts),
            *(fact for holder in holders for fact in _privacy_facts(holder)),
            *(("not claimed", sentence) for sentence in disclaimers(scenario.privacy)),
            *_adversaries(scenario, [party.name for party in federation.parties]),
        ),
        students=tuple((method.key, _source(method, summed)) for method in methods),
        warnings=(
            *federation.warnings,
            *dict.fromkeys(space_warnings),
            *(refusal for holder in holders for refusal in holder.refusals),
            *_advice(scenario, transfer_rows),
            *_transport_advice(methods, federation),
            *_abstention_advice(scenario, federation),
        ),
    )


def _check_luck(scenario: Scenario, seed: int) -> None:
    """Raise what a seed would be refused for where another one leaves a party enough rows."""
    federation = split_federation(
        scenario.data, scenario.labels, scenario.parties, seed, scenario.server
    )
    scenario.check_parties([party.name for party in federation.parties])
    check_party_sizes(scenario, federation)


def _server_facts(server: ServerData | None, rows: ServerRows | None) -> Iterator[Fact]:
    """Say what labelled rows the server has and what it does."""
    if server is None or rows is None:
        return
    trained = f"{len(rows.learnt)} of them train a global model"
    model = trained if server.path is None else f"{server.path} is a global model"
    uses = {
        "teaches": server.teacher,
        "starts the students": server.start == "pretrained",
    }
    does = " and ".join(use for use, is_so in uses.items() if is_so) or "is a reference"
    yield (
        "server",
        f"{len(rows.learnt) + len(rows.judged)} labelled rows of its own: {model} that {does}"
        + (f"; {len(rows.judged)} choose students" if server.choose else "")
        + (f"; {len(rows.judged)} say how sure they may be" if server.calibrate else ""),
    )
    if server.pretrain_teachers:
        yield (
            "",
            f"{len(rows.learnt)} of them go down to the parties, whose teachers learn them first",
        )


def _advice(scenario: Scenario, transfer_rows: int) -> Iterator[str]:
    """Say where a scenario is far from what ``docs`` measured to work."""
    if scenario.student.model != "bow":
        return
    if scenario.data.context:
        yield (
            f"data.context={scenario.data.context} mixes an utterance with those before it in a "
            "bag of words, which cost 0.11 of macro-F1 on emotions. Leave it out, or take a model "
            "that reads order"
        )
    if transfer_rows < FEW_TRANSFER_ROWS:
        yield (
            f"{transfer_rows} transfer rows are few for a bag of words: with 500 it lost up to 0.2 "
            "of accuracy against its teachers, with 2,000 up to 0.05. Take more, or "
            "student.model = 'encoder' (`fedkd schema student.encoder` tells its keys)"
        )


def _transport_advice(methods: Sequence[Method], federation: Federation) -> Iterator[str]:
    """Warn where transport would follow teachers that do not know the labels."""
    medians = [m for m in methods if isinstance(m, Knot) and m.objective != "mixture"]
    if not medians or len(federation.parties) < 3:
        return
    known, labels = _labels_known(federation), len(federation.labels)
    if known <= labels / 2:
        yield (
            f"{', '.join(m.key for m in medians)}: a party knows {known:.0f} of {labels} labels on "
            "average. Transport goes to the median of the teachers, most of whom guess then: on 77 "
            "intents 0.20 of accuracy instead of 0.68. Take objective = 'mixture'"
        )


def _abstention_advice(scenario: Scenario, federation: Federation) -> Iterator[str]:
    """Say what helps where a party lacks most labels; noise would take nearly all of that away."""
    compares_words = parse_model(scenario.student, "student").prose
    if scenario.targets.abstain != "none" or scenario.privacy or not compares_words:
        return
    known, labels = _labels_known(federation), len(federation.labels)
    if known <= labels / 2:
        yield (
            f"a party knows {known:.0f} of {labels} labels on average, and guesses where a text "
            "has another. With targets.abstain = 'density-ratio' it counts where texts look like "
            "its own, which gave up to 0.07 more accuracy"
        )


def _labels_known(federation: Federation) -> float:
    """Return how many labels a party's rows have, the mean over parties."""
    return fmean(np.unique(party.train.label).size for party in federation.parties)


@dataclass(frozen=True)
class PolicyHolders:
    """The parties that hold one policy.

    Attributes:
        name: theirs.
        policy: with its noise calibrated.
        forecast: sentences on what it costs and leaves.
        refusals: who of them would refuse, and why.
    """

    name: str
    policy: PrivacyPolicy
    forecast: tuple[str, ...] = ()
    refusals: tuple[str, ...] = ()


def _policy_holders(scenario: Scenario, federation: Federation) -> Iterator[PolicyHolders]:
    """Yield each different policy with the parties that hold it."""
    if scenario.privacy is None:
        yield PolicyHolders("every party", PrivacyPolicy())
    settled = policies_of(scenario, federation)
    holders: dict[PrivacyPolicy, list[str]] = {}
    for party, policy in settled.policies.items():
        holders.setdefault(policy, []).append(party)
    for policy, parties in holders.items():
        names = "every party" if len(holders) == 1 else ", ".join(parties)
        yield PolicyHolders(
            names,
            policy,
            tuple(forecast(scenario, federation, policy, settled.events[parties[0]])),
            tuple(
                f"{p} would refuse: {settled.refusals[p]}" for p in parties if p in settled.refusals
            ),
        )


def _privacy_facts(holder: PolicyHolders) -> Iterator[Fact]:
    yield "privacy", f"{holder.name}: {describe_guarantee(holder.policy)}"
    yield from (("", f"{sentence[0].upper()}{sentence[1:]}.") for sentence in holder.forecast)


def _parties(
    scenario: Scenario, methods: Sequence[Method], federation: Federation, answers: int
) -> Iterator[PlannedParty]:
    teachers = parse_teachers(scenario.teacher, [party.name for party in federation.parties])
    for party, teacher in zip(federation.parties, teachers, strict=True):
        counts = np.bincount(party.train.label, minlength=len(federation.labels))
        yield PlannedParty(
            name=party.name,
            teacher=teacher.model,
            rows=len(party.train),
            test_rows=len(party.test),
            label_counts=tuple(counts.tolist()),
            sent_bytes=answers
            + follow_up_bytes(
                methods,
                scenario.release,
                len(federation.transfer),
                len(federation.labels),
                scenario.run.block_rows,
                embedding_width=teacher.embedding_width,
            ),
        )


def _releases(scenario: Scenario, byte_counts: Mapping[str, int]) -> Iterator[Fact]:
    """Say what leaves each party; ``byte_counts`` are bytes by what they are for."""
    masked = scenario.privacy is not None and scenario.privacy.secure_sum
    encoding = "masked, 4 bytes a number" if masked else scenario.release.encoding
    parts = ", ".join(f"{byte_text(count)} {purpose}" for purpose, count in byte_counts.items())
    total = byte_text(sum(byte_counts.values()))
    yield "sends", f"each party {parts}: {total} in all ({encoding}), and figures of a few bytes"
    if masked:
        yield (
            "",
            "Answers are masked: the server can open their weighted sum over the parties, and no "
            "answer of one party, unless most of the parties collude with it.",
        )
    rounds = scenario.rounds or Rounds(count=1)
    if rounds.count > 1:
        who = drawn_parties(rounds, scenario.parties.count)
        yield (
            "rounds",
            f"that in each of {rounds.count} rounds, with {who}; between them everybody's answers "
            "come back as a digest, from which the teachers learn",
        )
    if scenario.parties.measure_student:
        yield (
            "student",
            f"that of {scenario.method[0].name!r} goes down to the parties, which measure it on "
            "test rows of their own and tell averages where their policies allow it",
        )
    yield "", "Nothing else leaves: no text, no weights, no value of a private row."


def _adversaries(scenario: Scenario, names: Sequence[str]) -> Iterator[Fact]:
    """Say which parties answer wrongly on purpose."""
    attacks = attacks_of(scenario.adversary, names)
    for attack in dict.fromkeys(attacks.values()):
        parties = ", ".join(name for name in attacks if attacks[name] == attack)
        yield "adversary", f"{parties}: {attack.kind}, on {100 * attack.share:g} % of the rows"


def _source(method: Method, summed: SumPlan | None) -> str:
    """Say what a student learns from; ``summed`` is what parties do before a secure sum."""
    if summed is not None:
        return (
            f"the sum of all teachers' probabilities, each weighed by its party ({summed.weights})"
        )
    kinds = " and ".join(method.release_kinds)
    extra = ", bias vectors" if method.weights == "bias" else ""
    return f"{kinds} of every teacher{extra}, weights by {method.weights}"
