"""What a scenario with classifiers would do, without doing it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

import numpy as np

from fedkd.classification.communication import follow_up_bytes, prediction_bytes, release_bytes
from fedkd.classification.label_spaces import build_label_spaces, describe_labels
from fedkd.classification.policies import build_policies, check_client_sizes, describe_privacy_cost
from fedkd.classification.prepare import build_federation
from fedkd.data.federation import Federation, split_federation
from fedkd.data.server_data import ServerDataset
from fedkd.engines.placement import plan_placement
from fedkd.errors import told_with_seed
from fedkd.methods import Method, needs_bias, parse_methods
from fedkd.methods.knot import KNOT
from fedkd.methods.secure_aggregation import SecureAggregationPlan, plan_secure_aggregation
from fedkd.models import parse_model, parse_teachers
from fedkd.privacy.description import describe_guarantee, disclaimers
from fedkd.report.formatting import format_bytes
from fedkd.report.terminal.plan import Plan, PlanItem, PlannedClient, describe_client_sampling
from fedkd.scenario.adversaries import attacks_by_client
from fedkd.scenario.config import Scenario
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.scenario.rounds import RoundsConfig
from fedkd.scenario.server import ServerConfig

SMALL_TRANSFER_SIZE = 1000
SMALL_CLIENT_SIZE = 100  # rows, below which another seed may leave it none


def plan(scenario: Scenario) -> Plan:
    """Load and split the data of the first seed and say what would happen.

    Raises a :class:`~fedkd.errors.FedkdError` for everything that can be known to be impossible.
    """
    methods = parse_methods(scenario.method)
    summed = plan_secure_aggregation(
        methods, scenario.aggregation, scenario.privacy, scenario.clients.count
    )
    first, *others = scenario.seeds
    federation = build_federation(scenario, first)
    smallest = min(len(client.train) for client in federation.clients)
    is_close = scenario.privacy is not None or smallest < SMALL_CLIENT_SIZE
    by = scenario.clients.partition.by
    for seed in others if by == "dirichlet" or (by == "domain" and is_close) else ():
        with told_with_seed(seed):
            _check_luck(scenario, seed)
    spaces = build_label_spaces(scenario.labels, methods, federation)
    holders = list(_policy_holders(scenario, federation))
    transfer_rows = len(federation.transfer)
    rounds = scenario.rounds or RoundsConfig(count=1)
    test_rows = sum(len(client.test) for client in federation.clients)
    asked_of_test = any("predict_test" in holder.policy.effective_requests for holder in holders)
    masked = scenario.privacy is not None and scenario.privacy.secure_aggregation
    byte_counts = {
        purpose: prediction_bytes(
            scenario.release,
            rows,
            len(federation.class_names),
            scenario.run.chunk_size,
            masked=masked,
        )
        for purpose, rows in (
            ("for the transfer set", rounds.num_queries(transfer_rows)),
            ("for the public test set", test_rows if asked_of_test else 0),
        )
    }
    if summed is None and needs_bias(methods, scenario.aggregation):
        byte_counts["as bias vector"] = release_bytes(
            {"bias": np.zeros(len(federation.class_names), "f4")}
        )
    if scenario.needs_density_ratios:
        byte_counts["as density ratios"] = release_bytes(
            {"ratios": np.zeros(transfer_rows + test_rows, "f4")}
        )
    clients = tuple(_clients(scenario, methods, federation, sum(byte_counts.values())))
    most = max(client.sent_bytes for client in clients)
    if most > sum(byte_counts.values()):
        byte_counts["of subclasses or embeddings at most"] = most - sum(byte_counts.values())
    space_warnings = [warning for space in spaces.values() for warning in space.warnings]
    run = scenario.run
    placement = plan_placement(run.backend, len(clients), run.resources, workers=run.num_workers)
    return Plan(
        scenario=scenario,
        class_names=federation.class_names,
        num_transfer=transfer_rows,
        num_test=test_rows,
        clients=clients,
        data=(
            ("engine", f"{run.backend}: {placement.description}"),
            ("labels", describe_labels(spaces[scenario.labels.geometry])),
            ("transfer", f"{transfer_rows} rows, public, unlabeled; test {test_rows} rows"),
            *_server_facts(scenario.server, federation.server),
        ),
        releases=(
            *_releases(scenario, byte_counts),
            *(fact for holder in holders for fact in _privacy_facts(holder)),
            *(("not claimed", sentence) for sentence in disclaimers(scenario.privacy)),
            *_adversaries(scenario, [client.name for client in federation.clients]),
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
    """Raise what a seed would be refused for where another one leaves a client enough rows."""
    federation = split_federation(
        scenario.data, scenario.labels, scenario.clients, seed, scenario.server
    )
    scenario.check_clients([client.name for client in federation.clients])
    check_client_sizes(scenario, federation)


def _server_facts(server: ServerConfig | None, rows: ServerDataset | None) -> Iterator[PlanItem]:
    """Say what labeled rows the server has and what it does."""
    if server is None or rows is None:
        return
    trained = f"{len(rows.train)} of them train a global model"
    model = trained if server.model_path is None else f"{server.model_path} is a global model"
    uses = {
        "teaches": server.use_as_teacher,
        "starts the students": server.warm_start,
    }
    does = " and ".join(use for use, is_so in uses.items() if is_so) or "is a reference"
    yield (
        "server",
        f"{len(rows.train) + len(rows.validation)} labeled rows of its own: {model} that {does}"
        + (f"; {len(rows.validation)} choose students" if server.select_on_validation else "")
        + (f"; {len(rows.validation)} say how sure they may be" if server.calibrate else ""),
    )
    if server.pretrain_teachers:
        yield (
            "",
            f"{len(rows.train)} of them go down to the clients, whose teachers learn them first",
        )


def _advice(scenario: Scenario, num_transfer: int) -> Iterator[str]:
    """Say where a scenario is far from what ``docs`` measured to work."""
    if scenario.student.model != "bow":
        return
    if scenario.data.context_turns:
        yield (
            f"data.context_turns={scenario.data.context_turns} mixes an utterance with those before it in a "
            "bag of words, which cost 0.11 of macro-F1 on emotions. Leave it out, or take a model "
            "that reads order"
        )
    if num_transfer < SMALL_TRANSFER_SIZE:
        yield (
            f"{num_transfer} transfer rows are few for a bag of words: with 500 it lost up to 0.2 "
            "of accuracy against its teachers, with 2,000 up to 0.05. Take more, or "
            "student.model = 'encoder' (`fedkd schema student.encoder` tells its keys)"
        )


def _transport_advice(methods: Sequence[Method], federation: Federation) -> Iterator[str]:
    """Warn where transport would follow teachers that do not know the labels."""
    medians = [m for m in methods if isinstance(m, KNOT) and m.objective != "mixture"]
    if not medians or len(federation.clients) < 3:
        return
    known, labels = _labels_known(federation), len(federation.class_names)
    if known <= labels / 2:
        yield (
            f"{', '.join(m.key for m in medians)}: a client knows {known:.0f} of {labels} labels on "
            "average. Transport goes to the median of the teachers, most of whom guess then: on 77 "
            "intents 0.20 of accuracy instead of 0.68. Take objective = 'mixture'"
        )


def _abstention_advice(scenario: Scenario, federation: Federation) -> Iterator[str]:
    """Say what helps where a client lacks most labels; noise would take nearly all of that away."""
    compares_words = parse_model(scenario.student, "student").text_inputs
    if scenario.aggregation.abstain != "none" or scenario.privacy or not compares_words:
        return
    known, labels = _labels_known(federation), len(federation.class_names)
    if known <= labels / 2:
        yield (
            f"a client knows {known:.0f} of {labels} labels on average, and guesses where a text "
            "has another. With aggregation.abstain = 'density-ratio' it counts where texts look like "
            "its own, which gave up to 0.07 more accuracy"
        )


def _labels_known(federation: Federation) -> float:
    """Return how many labels a client's rows have, the mean over clients."""
    return fmean(np.unique(client.train.label).size for client in federation.clients)


@dataclass(frozen=True)
class PolicyGroup:
    """The clients that hold one policy.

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


def _policy_holders(scenario: Scenario, federation: Federation) -> Iterator[PolicyGroup]:
    """Yield each different policy with the clients that hold it."""
    if scenario.privacy is None:
        yield PolicyGroup("every client", PrivacyPolicy())
    settled = build_policies(scenario, federation)
    holders: dict[PrivacyPolicy, list[str]] = {}
    for client, policy in settled.policies.items():
        holders.setdefault(policy, []).append(client)
    for policy, clients in holders.items():
        names = "every client" if len(holders) == 1 else ", ".join(clients)
        yield PolicyGroup(
            names,
            policy,
            tuple(describe_privacy_cost(scenario, federation, policy, settled.events[clients[0]])),
            tuple(
                f"{p} would refuse: {settled.refusals[p]}" for p in clients if p in settled.refusals
            ),
        )


def _privacy_facts(holder: PolicyGroup) -> Iterator[PlanItem]:
    yield "privacy", f"{holder.name}: {describe_guarantee(holder.policy)}"
    yield from (("", f"{sentence[0].upper()}{sentence[1:]}.") for sentence in holder.forecast)


def _clients(
    scenario: Scenario, methods: Sequence[Method], federation: Federation, predictions: int
) -> Iterator[PlannedClient]:
    teachers = parse_teachers(scenario.teacher, [client.name for client in federation.clients])
    for client, teacher in zip(federation.clients, teachers, strict=True):
        counts = np.bincount(client.train.label, minlength=len(federation.class_names))
        yield PlannedClient(
            name=client.name,
            teacher=teacher.model,
            num_samples=len(client.train),
            num_test=len(client.test),
            label_counts=tuple(counts.tolist()),
            sent_bytes=predictions
            + follow_up_bytes(
                methods,
                scenario.release,
                len(federation.transfer),
                len(federation.class_names),
                scenario.run.chunk_size,
                feature_dim=teacher.feature_dim,
            ),
        )


def _releases(scenario: Scenario, byte_counts: Mapping[str, int]) -> Iterator[PlanItem]:
    """Say what leaves each client; ``byte_counts`` are bytes by what they are for."""
    masked = scenario.privacy is not None and scenario.privacy.secure_aggregation
    encoding = "masked, 4 bytes a number" if masked else scenario.release.encoding
    parts = ", ".join(f"{format_bytes(count)} {purpose}" for purpose, count in byte_counts.items())
    total = format_bytes(sum(byte_counts.values()))
    yield "sends", f"each client {parts}: {total} in all ({encoding}), and figures of a few bytes"
    if masked:
        yield (
            "",
            "Answers are masked: the server can open their weighted sum over the clients, and no "
            "answer of one client, unless most of the clients collude with it.",
        )
    rounds = scenario.rounds or RoundsConfig(count=1)
    if rounds.count > 1:
        who = describe_client_sampling(rounds, scenario.clients.count)
        yield (
            "rounds",
            f"that in each of {rounds.count} rounds, with {who}; between them everybody's answers "
            "come back as a digest, from which the teachers learn",
        )
    if scenario.clients.evaluate_student:
        yield (
            "student",
            f"that of {scenario.method[0].name!r} goes down to the clients, which measure it on "
            "test rows of their own and tell averages where their policies allow it",
        )
    yield "", "Nothing else leaves: no text, no weights, no value of a private row."


def _adversaries(scenario: Scenario, names: Sequence[str]) -> Iterator[PlanItem]:
    """Say which clients answer wrongly on purpose."""
    attacks = attacks_by_client(scenario.adversary, names)
    for attack in dict.fromkeys(attacks.values()):
        clients = ", ".join(name for name in attacks if attacks[name] == attack)
        yield "adversary", f"{clients}: {attack.kind}, on {100 * attack.fraction:g} % of the rows"


def _source(method: Method, summed: SecureAggregationPlan | None) -> str:
    """Say what a student learns from; ``summed`` is what clients do before a secure aggregation."""
    if summed is not None:
        return (
            f"the sum of all teachers' probabilities, each weighed by its client ({summed.weights})"
        )
    kinds = " and ".join(method.release_kinds)
    extra = ", bias vectors" if method.weights == "bias" else ""
    return f"{kinds} of every teacher{extra}, weights by {method.weights}"
