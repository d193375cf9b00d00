"""Plan a transfer set that is drawn from a generator, and describe it for ``fedkd check``."""

import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice, pairwise
from typing import Any

import numpy as np

from fedkd.app.prepare.forecast.noisy_rounds import describe_num_rounds
from fedkd.app.prepare.forecast.privacy_units import public_sizes, seeds_per_budget
from fedkd.app.prepare.forecast.uploads import release_bytes
from fedkd.app.prepare.unlabeled import check_classes, load_server_data
from fedkd.app.report.terminal.dry_run import PlanItem
from fedkd.app.scenario.config import Scenario
from fedkd.data.bins import bin_names
from fedkd.data.readers.conforming import select_input_columns
from fedkd.data.samples import Samples, format_truncated
from fedkd.data.schema import DataSchema
from fedkd.data.split.federated_data import ClientDataset, FederatedData
from fedkd.data.types import get_input_type
from fedkd.data.types.base import Inputs
from fedkd.data.types.table import TableRows
from fedkd.data.types.text import TextPairs, Texts
from fedkd.errors import ArgumentError, DataError, Notice, ScenarioError
from fedkd.federation.admission import Admission
from fedkd.federation.plan import Plan
from fedkd.federation.privacy.allow_list import SHARED_NOISE
from fedkd.federation.privacy.budget_split import BudgetSplit, share_noise
from fedkd.federation.privacy.config import (
    PrivacyPolicy,
    get_mechanism,
)
from fedkd.federation.privacy.policy import calibrate_policy
from fedkd.federation.public_facts import (
    check_statistics_noise,
    choose_split,
    generator_features,
    public_facts,
    take_census,
)
from fedkd.federation.releases import ENCODER_STATISTICS, WORDS
from fedkd.federation.releases.drawn_queries import Template
from fedkd.federation.releases.encoder_statistics import EncoderStatistics
from fedkd.federation.releases.generators import GeneratorStatistic, Words
from fedkd.federation.releases.statistic import Query
from fedkd.federation.schedule import Schedule
from fedkd.generators import (
    GENERATORS,
    GeneratorKind,
    PublicFacts,
    WordSketch,
)
from fedkd.generators.base import SENSITIVITY
from fedkd.generators.clipping import clipping_weights
from fedkd.generators.registry import load_generator
from fedkd.generators.texts import list_terms
from fedkd.results.formatting import format_bytes

ASSUMED_CLIENT_SIZE = 1000  # for forecasts, where only the deployed clients know their data
NUM_TRIAL_SAMPLES = 8


def build_empty_federation(scenario: Scenario, seed: int) -> FederatedData:
    """Describe a deployment without a dataset, from its schema and class names alone.

    Raises:
        FedkdError: If the scenario does not declare the classes, or the columns of a table.
    """
    data = scenario.data
    labels = scenario.labels
    declared = DataSchema.read(data.schema_) if data.schema_ else DataSchema()
    classes = labels.keep
    values = None
    if labels.bins:
        classes = bin_names(labels.bins)
        values = tuple((low + high) / 2 for low, high in pairwise(labels.bins))
    elif classes is None and data.label_column in declared.names:
        classes = declared[data.label_column].levels
    classes = check_classes(classes or ())
    empty = Samples.of(_empty_inputs(scenario, declared))
    names = scenario.placeholder_clients()
    clients = tuple(ClientDataset(name, empty, empty) for name in names)
    server, warnings = load_server_data(scenario, classes, empty, seed)
    return FederatedData(classes, values, None, clients, empty, warnings, server)


def _empty_inputs(scenario: Scenario, declared: DataSchema) -> Inputs:
    data = scenario.data
    if data.input_type == "table" or declared.fields or scenario.main_model.model == "mlp":
        if data.input_type != "table":
            message = "Without a dataset, tables need $key = 'table'."
            raise DataError(message, key="data.input_type", value=data.input_type)
        schema = select_input_columns(declared, data)
        arrays = {c.name: np.empty(0, float if c.is_numeric else object) for c in schema.fields}
        return TableRows.from_arrays(arrays, schema)
    if data.input_type == "image" or scenario.main_model.model == "backbone":
        known = declared.image_format
        image = known.model_dump(by_alias=True, exclude_none=True) if known else {}
        return get_input_type("image").from_python([], "images").conform(image, "data.schema")
    return TextPairs() if data.input_type == "pair" else Texts()


def add_placeholders(federation: FederatedData, scenario: Scenario) -> FederatedData:
    """Mark a federation's transfer set as sampled, and fill it with placeholders.

    Raises:
        DataError: If a table's schema lacks a column's range or categories.
    """
    template = Template.of(federation.transfer.inputs)
    assert scenario.plan.sampling is not None
    transfer = Samples.of(template.placeholders(scenario.plan.sampling.num_samples))
    return replace(federation, transfer=transfer, is_sampled=True)


def _forecast_clients(scenario: Scenario, data: FederatedData) -> tuple[Sequence[int], float]:
    """Return the clients' sizes, and the noise multiplier of a statistic with its whole budget."""
    plan = scenario.plan
    has_data = plan.data.has_source
    sizes = public_sizes(scenario, data) if has_data else [ASSUMED_CLIENT_SIZE] * len(data.clients)
    return sizes, _forecast_noise(scenario, len(data.transfer), len(data.class_names))


def _forecast_noise(scenario: Scenario, num_queries: int, num_classes: int) -> float:
    plan = scenario.plan
    num_seeds = seeds_per_budget(scenario)
    count = num_queries if plan.privacy.shared_mechanism else plan.num_budget_parts
    policy = calibrate_policy(plan.privacy, num_seeds * count, num_classes, num_seeds)
    mechanism = get_mechanism(policy.for_statistics())
    return mechanism.scale if mechanism.unit else 0.0


def _schedule(scenario: Scenario, data: FederatedData) -> Schedule:
    ratio = data.signal_to_noise
    return scenario.plan.schedule(data.class_names, data.transfer.inputs, signal_to_noise=ratio)


def forecast_split(scenario: Scenario, data: FederatedData) -> BudgetSplit:
    """Decide as the server would whether votes share the budget. Deployed clients may decline.

    Raises:
        PolicyError: If a client declines rounds that a method needs.
    """
    plan = scenario.plan
    if not plan.shares_budget:
        return BudgetSplit()
    schedule = _schedule(scenario, data)
    secure = plan.privacy.secure_aggregation
    declining = []
    for index, client in enumerate(data.clients):
        policy = plan.privacy.for_client(index, client.name)
        admission = Admission(policy, plan.student, deployed=False, secure=secure)
        if schedule.admitted(admission).statistics_share == 1:
            declining.append(client.name)
    return choose_split(plan, schedule, declining)


def forecast_skipped_statistics(scenario: Scenario, data: FederatedData) -> Notice | None:
    """Decide as the server would whether the statistics are too noisy to request, and say why."""
    plan = scenario.plan
    if plan.generator is None or plan.privacy.uses_dp or not plan.data.has_source:
        return None
    policies = {c.name: plan.privacy.for_client(i, c.name) for i, c in enumerate(data.clients)}
    sizes = dict(zip(policies, public_sizes(scenario, data), strict=True))
    willing = {name: size for name, size in sizes.items() if policies[name].generator_statistic}
    if not willing:
        return None
    can_share = all(policies[name].allows(SHARED_NOISE, deployed=False) for name in willing)
    return check_statistics_noise(
        plan, data.transfer.inputs, len(data.class_names), willing, can_share=can_share
    )


def forecast_generator(
    scenario: Scenario, data: FederatedData, *, exact_size: bool = True
) -> tuple[GeneratorKind, dict[str, Query]]:
    """Return the kind that a run would plan, and its query of each statistic by name.

    Args:
        scenario: A scenario whose plan has a generator.
        data: The datasets of one seed.
        exact_size: Whether to count the words of all clients. Any one client's words show that a
            built-in generator can be planned.

    Raises:
        FedkdError: If no such generator can be planned.
    """
    plan = scenario.plan
    assert plan.generator is not None
    if plan.data.input_type is None:
        _check_assumed_input_type(plan.generator, data)
    num_classes = len(data.class_names)
    sizes, noise = _forecast_clients(scenario, data)
    share = forecast_split(scenario, data).statistics_share
    census = take_census(plan.privacy, sizes, share_noise(noise, share))

    is_built_in = plan.generator.name in GENERATORS.builtin_paths
    base = _plain_query(plan, data)
    queries, vocabulary = _word_query(plan, base, sizes)
    if queries and plan.data.has_source:
        complete = exact_size or not is_built_in
        vocabulary = _forecast_vocabulary(scenario, data, queries[WORDS], complete=complete)
    facts = public_facts(
        plan, data.transfer.inputs, num_classes, census, vocabulary=vocabulary, is_forecast=True
    )
    kind = plan.generator.from_facts(facts) if is_built_in else _try_plugin(plan, data, facts)
    return kind, queries | _generator_query(plan, kind, base)


def _check_assumed_input_type(kind: type[GeneratorKind], data: FederatedData) -> None:
    """Refuse a generator that was chosen for another type of input than the clients have.

    It is chosen before any data are read, from the type of input that the student needs. A user's
    own module accepts every type, so texts are then assumed.
    """
    for client in data.clients:
        inputs = client.train.inputs
        if len(inputs) and kind.input_types and inputs.name not in kind.input_types:
            raise ScenarioError(
                "The student does not determine which samples to generate, so $key is required.",
                key="data.input_type",
                code="missing_key",
                hint=f"Set it to {inputs.name!r}.",
            )


def _word_query(
    plan: Plan, base: Query, sizes: Sequence[int]
) -> tuple[dict[str, Query], list[str]]:
    """Return the query for any vocabulary by name, and as many made-up words as it can collect."""
    if not (plan.generator and plan.generator.needs_vocabulary):
        return {}, []
    sketch = WordSketch.plan(sum(sizes), len(sizes))
    words = [f"word{index}" for index in range(sketch.capacity)]
    if not plan.privacy.secure_aggregation:
        sketch = sketch.for_one_client()
    return {WORDS: replace(base, parameters=Words().parameters(sketch))}, words


def _generator_query(plan: Plan, kind: GeneratorKind, base: Query) -> dict[str, Query]:
    """Return the query for a planned generator's statistic, by its name."""
    statistic = plan.privacy.released_statistics[kind.statistic]
    assert isinstance(statistic, GeneratorStatistic)
    return {kind.statistic: replace(base, parameters=statistic.parameters(kind))}


def _try_plugin(plan: Plan, data: FederatedData, facts: PublicFacts) -> GeneratorKind:
    """Plan a custom generator, and raise ``ScenarioError`` unless it works on placeholders."""
    assert plan.generator is not None
    template = Template.of(data.transfer.inputs)
    samples = template.placeholders(NUM_TRIAL_SAMPLES)
    try:
        kind = plan.generator.from_facts(facts)
        inputs = generator_features(plan, samples, samples) if kind.reads_features else samples
        check_kind(kind, inputs, template.wrap)
    except Exception as error:
        frame = traceback.extract_tb(error.__traceback__)[-1]
        problem = error if isinstance(error, ArgumentError) else f"{error!r} in `{frame.name}`."
        raise ScenarioError(
            f"The generator $value in $key failed on made-up samples: {problem}",
            key="data.transfer.generator",
            value=plan.generator.name,
            code="invalid_generator",
            hint="Compare it with examples/plugins/means_generator.py.",
        ) from error
    return kind


def statistic_bytes(scenario: Scenario, data: FederatedData) -> dict[str, int]:
    """Return the size of one client's upload of each statistic, by name."""
    plan = scenario.plan
    queries = forecast_generator(scenario, data)[1] if plan.generator else {}
    base = _plain_query(plan, data)
    if ENCODER_STATISTICS in plan.privacy.released_statistics:
        parameters = EncoderStatistics().parameters(plan.student)
        queries[ENCODER_STATISTICS] = replace(base, parameters=parameters)
    sizes = _query_bytes(plan, queries, base)
    if plan.generator and forecast_skipped_statistics(scenario, data):
        del sizes[plan.generator.statistic]
    return sizes


def job_statistic_bytes(
    scenario: Scenario, transfer: Inputs, num_classes: int, total_samples: int, feature_dim: int
) -> dict[str, int]:
    """Return :func:`statistic_bytes` from a job's public facts, without loading any of its models.

    Args:
        scenario: The job's settings.
        transfer: Its transfer set, or placeholders.
        num_classes: Number of classes.
        total_samples: The agreed size of all clients together.
        feature_dim: The width of the client's own embeddings.
    """
    plan = scenario.plan
    template = Template.of(transfer)
    base = template.query(num_classes) if plan.sampling else Query(num_classes, transfer)
    if plan.generator is None:
        return _query_bytes(plan, {}, base)
    sizes = [max(1, total_samples // plan.clients.count)] * plan.clients.count
    census = take_census(plan.privacy, sizes, _forecast_noise(scenario, len(transfer), num_classes))
    queries, words = _word_query(plan, base, sizes)
    features = np.ones((1, feature_dim), np.float32) if plan.generator.reads_features else None
    noise = census.noise_multiplier
    facts = PublicFacts(num_classes, total_samples, noise, template.schema, words, features)
    kind = plan.generator.from_facts(facts)
    return _query_bytes(plan, queries | _generator_query(plan, kind, base), base)


def _query_bytes(plan: Plan, queries: Mapping[str, Query], default: Query) -> dict[str, int]:
    dtype = np.uint32 if plan.privacy.secure_aggregation else np.int64
    sizes = {}
    for name, statistic in plan.privacy.released_statistics.items():
        num_values = statistic.num_values(queries.get(name) or default)
        sizes[name] = release_bytes({name: np.zeros(num_values, dtype)})
    return sizes


def _plain_query(plan: Plan, data: FederatedData) -> Query:
    """Return the query of a statistic without parameters."""
    if plan.privacy.generator_statistic:  # Statistics come before the transfer set.
        return Template.of(data.transfer.inputs).query(len(data.class_names))
    return Query(len(data.class_names), data.transfer.inputs)


def _forecast_vocabulary(
    scenario: Scenario, data: FederatedData, query: Query, *, complete: bool
) -> list[str]:
    sketch = Words().sketch(query)
    minimum = scenario.plan.privacy.min_document_frequency
    lists = (list_terms(c.train.inputs, c.train.group, minimum) for c in data.clients)
    tables = map(sketch.encode, islice(filter(None, lists), None if complete else 1))
    return list(sketch.decode_all(tables)[0])


def describe_samples(scenario: Scenario, data: FederatedData) -> str:
    """Say what the transfer samples are, as a plural noun phrase."""
    sampling = scenario.plan.sampling
    if sampling is None:
        return "public unlabeled samples"
    if not sampling.num_samples:
        return "samples, since the algorithm needs no queries"
    if scenario.plan.generator is None or forecast_skipped_statistics(scenario, data):
        return "rows drawn from the schema alone"
    noun = scenario.plan.generator.noun
    return f"synthetic {noun} from the clients' summed statistics; no private sample is public"


def describe_sampling(
    scenario: Scenario, data: FederatedData, policies: Mapping[str, PrivacyPolicy]
) -> Iterator[PlanItem]:
    """Describe what the clients download, how a budget is split and who sends no statistics.

    Args:
        scenario: The run.
        data: Its clients.
        policies: Their policies by name, unless they have the default.
    """
    sampling = scenario.plan.sampling
    split = forecast_split(scenario, data)
    if split.reason:
        yield "rounds", split.describe()
    if split.num_rounds:
        yield (
            "",
            describe_num_rounds(scenario.plan, _schedule(scenario, data), data.signal_to_noise),
        )
    if sampling is None:
        return
    size = 0
    text = "no samples"
    if sampling.statistic:
        kind, _ = forecast_generator(scenario, data)
        if scenario.plan.has_teachers or split.num_rounds or scenario.plan.trains_in_steps:
            blank = kind.build({name: np.zeros(s) for name, s in kind.parameter_shapes.items()})
            size = len(blank.to_bytes())
            text = f"a generator of at most {format_bytes(size)} per site, and no samples"
        if get_mechanism(scenario.plan.privacy).unit:
            explanation = kind.explain_budget()
            if split.num_rounds:
                share = f"The statistics' budget is {split.statistics_share:.0%} of the total."
                explanation = f"{share} {explanation}"
            yield "budget", Notice(explanation, code="budget_split")
        if skipped := forecast_skipped_statistics(scenario, data):
            yield "statistics", skipped
        declining = [name for name, policy in policies.items() if not policy.generator_statistic]
        if declining:
            note = f"{format_truncated(declining)}: predictions, but no statistics"
            yield "declined", Notice(note, code="statistics_declined", clients=declining)
    yield "receives", Notice(text, code="download", bytes=size)


def check_kind(kind: GeneratorKind, samples: Any, wrap: Callable[[Any], Any]) -> None:
    """Compute, fit, sample and classify once. Passing does not prove the sensitivity.

    Args:
        kind: The planned kind.
        samples: Inputs of its ``compute``, which should differ from each other.
        wrap: Converts drawn samples to the scenario's ``Inputs``.

    Raises:
        ArgumentError: If the kind breaks its contract. Its own exceptions pass through.
    """
    labels = np.arange(len(samples)) % kind.num_classes
    for row in range(len(samples)):
        arrays = kind.compute(samples[row : row + 1], labels[row : row + 1], None)
        shapes = {name: array.shape for name, array in arrays.items()}
        if shapes != dict(kind.shapes):
            message = f"$key returns the shapes $value, but {dict(kind.shapes)} are declared."
            raise ArgumentError(message, key="_compute", value=shapes)
        norm = float(np.linalg.norm([np.linalg.norm(array) for array in arrays.values()]))
        if norm > SENSITIVITY:
            message = "$key gives one sample $value times the norm `SENSITIVITY`, which breaks DP."
            raise ArgumentError(message, key="_compute", value=round(norm / SENSITIVITY, 3))
    total = kind.compute(samples, labels, None)
    clipping_weights(kind, [total])
    generator = load_generator(kind.fit(total).to_bytes())
    generator.warnings()
    first, second = (generator.draw(NUM_TRIAL_SAMPLES, seed=0)[0] for _ in range(2))
    if list(wrap(first).content_keys()) != list(wrap(second).content_keys()):
        message = "$key must use only `rng`, or each client would predict other samples."
        raise ArgumentError(message, key="_sample")
    shape = generator.predict_proba(first).shape
    if shape != (NUM_TRIAL_SAMPLES, kind.num_classes):
        message = f"$key must have shape {NUM_TRIAL_SAMPLES, kind.num_classes}, got $value."
        raise ArgumentError(message, key="_logits", value=shape)
