"""Plan a transfer set that is drawn from a generator, and describe it for ``fedkd check``."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float32Array
from fedkd.app.report.formatting import format_bytes
from fedkd.app.report.terminal.plan import PlanItem
from fedkd.app.scenario.compatibility import features, keys_ruling_out, uses_feature
from fedkd.app.scenario.config import Scenario
from fedkd.app.tasks.classification.privacy_units import public_sizes
from fedkd.app.tasks.classification.unlabeled import check_classes, load_server_data
from fedkd.data.bins import bin_names
from fedkd.data.federation import ClientDataset, Federation
from fedkd.data.partition import numbered_clients
from fedkd.data.readers.conforming import select_input_columns
from fedkd.data.samples import Samples, format_truncated
from fedkd.data.schema import DataSchema
from fedkd.data.types import get_input_type
from fedkd.data.types.base import Inputs
from fedkd.data.types.table import TableRows
from fedkd.data.types.text import Texts
from fedkd.errors import DataError, Notice
from fedkd.federation.privacy.config import (
    PrivacyConfig,
    PrivacyPolicy,
    get_mechanism,
    sends_only_statistics,
)
from fedkd.federation.privacy.discrete_gaussian import NoiseShare
from fedkd.federation.privacy.policy import calibrate_policy
from fedkd.federation.privacy.public_features import frozen_features
from fedkd.federation.privacy.secure_aggregation.terms import plan_tolerance
from fedkd.federation.protocol.sampling import Template, encode_generator
from fedkd.federation.releases import EMBEDDING_STATISTICS, HASHED_WORDS, TABLE_STATISTICS, WORDS
from fedkd.federation.releases.generators import GeneratorStatistic, Words
from fedkd.federation.releases.statistic import PrivateData, Query
from fedkd.generators import (
    SENSITIVITY,
    EmbeddingKind,
    GeneratorKind,
    HashedTextKind,
    TableKind,
    TextKind,
    WordSketch,
)
from fedkd.methods.base import Method
from fedkd.methods.knot import KNOT

ASSUMED_CLIENT_SIZE = 1000  # for forecasts, where only the deployed clients know their data
_NOUNS = {TABLE_STATISTICS: "rows", EMBEDDING_STATISTICS: "embeddings"}


def build_empty_federation(scenario: Scenario, seed: int) -> Federation:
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
    names = numbered_clients(scenario.clients.count)
    clients = tuple(ClientDataset(name, empty, empty) for name in names)
    server, warnings = load_server_data(scenario, classes, empty, seed)
    return Federation(classes, values, None, clients, empty, warnings, server)


def _empty_inputs(scenario: Scenario, declared: DataSchema) -> Inputs:
    data = scenario.data
    if data.input_type == "table" or declared.fields or scenario.student.model == "mlp":
        if data.input_type != "table":
            message = "Without a dataset, tables need $key = 'table'."
            raise DataError(message, key="data.input_type", value=data.input_type)
        schema = select_input_columns(declared, data)
        arrays = {c.name: np.empty(0, float if c.is_numeric else object) for c in schema.fields}
        return TableRows.from_arrays(arrays, schema)
    if data.input_type == "image" or scenario.student.model == "backbone":
        image = declared.to_dict().get("image", {})
        return get_input_type("image").from_python([], "images").conform(image, "data.schema")
    return Texts()


def add_placeholders(federation: Federation, scenario: Scenario) -> Federation:
    """Mark a federation's transfer set as sampled, and fill it with placeholders.

    Raises:
        DataError: If a table's schema lacks a column's range or categories.
    """
    template = Template.of(federation.transfer.inputs)
    transfer = Samples.of(template.placeholders(scenario.data.transfer.num_sampled))
    return replace(federation, transfer=transfer, is_sampled=True)


def total_noise(
    scenario: Scenario, sizes: Collection[int], num_classes: int, per_client: float | None = None
) -> float:
    """Return the noise multiplier of a statistic's sum over all clients, or 0 without DP.

    Args:
        scenario: The scenario, which must release statistics.
        sizes: Public training set size of each client.
        num_classes: Number of classes.
        per_client: The noise multiplier that the clients report. Defaults to the scenario's.

    Raises:
        PolicyError: If the total could overflow under secure aggregation.
    """
    privacy = scenario.privacy or PrivacyConfig()
    if per_client is None:
        num_seeds = len(scenario.seeds) if scenario.run.backend == "remote" else 1
        num_releases = num_seeds * len(privacy.released_statistics)
        mechanism = get_mechanism(calibrate_policy(privacy, num_releases, num_classes))
        per_client = mechanism.scale if mechanism.unit else 0.0
    noise = per_client * len(sizes) ** 0.5
    if privacy.secure_aggregation:
        num_honest = plan_tolerance(privacy, len(sizes)).num_honest
        num_units = len(sizes) if privacy.protected_unit == "client" else sum(sizes)
        share = NoiseShare(per_client, SENSITIVITY, num_honest)
        share.check_range(num_units * SENSITIVITY, len(sizes))
        noise /= num_honest**0.5
    return float(noise)


def embed(scenario: Scenario, samples: Inputs, cache_dir: Path | None = None) -> Float32Array:
    """Return the features that embedding statistics describe, shape (num_samples, dim)."""
    return frozen_features(scenario.student, samples[:0], samples, cache_dir)


def plan_generator(
    scenario: Scenario,
    template: Template,
    num_classes: int,
    num_samples: int,
    *,
    noise: float,
    vocabulary: Sequence[str] = (),
) -> GeneratorKind:
    """Choose the statistics' shapes from public facts.

    Args:
        scenario: A scenario with a synthetic transfer set.
        template: The type and schema of its inputs.
        num_classes: Number of classes.
        num_samples: Total training set size that the clients declare.
        noise: The result of :func:`total_noise`.
        vocabulary: For pseudo-texts, the clients' words, the most widespread first.

    Raises:
        DataError: If a text generator's vocabulary would be empty.
    """
    if template.schema is not None:
        return TableKind.plan(template.schema, num_classes, num_samples, noise)
    statistic = scenario.sampling.statistic if scenario.sampling else ""
    if statistic == HASHED_WORDS:
        return HashedTextKind.plan(num_classes)
    if statistic == EMBEDDING_STATISTICS:
        dim = embed(scenario, template.placeholders(1)).shape[1]
        return EmbeddingKind.plan(dim, num_classes, num_samples, noise)
    if not vocabulary:
        raise DataError(
            "No word is frequent enough on any client for $key = $value.",
            key="data.transfer.from",
            value="synthetic",
            code="empty_vocabulary",
            hint="Give teachers and student the same 'encoder', or provide public texts.",
        )
    return TextKind.plan(vocabulary, num_classes, noise)


def forecast_generator(
    scenario: Scenario, data: Federation
) -> tuple[GeneratorKind, dict[str, Query]]:
    """Return the kind that a run would plan, and its query of each statistic by name."""
    privacy = scenario.privacy or PrivacyConfig()
    template = Template.of(data.transfer.inputs)
    num_classes = len(data.class_names)
    has_data = scenario.data.has_source
    sizes = public_sizes(scenario, data) if has_data else [ASSUMED_CLIENT_SIZE] * len(data.clients)
    queries = {}
    vocabulary: Sequence[str] = ()
    if WORDS in privacy.released_statistics:
        sketch = WordSketch.plan(sum(sizes), len(sizes))
        queries[WORDS] = template.query(num_classes, Words().parameters(sketch))
        vocabulary = [f"word{index}" for index in range(sketch.capacity)]
        if has_data:
            vocabulary = _forecast_vocabulary(scenario, data, queries[WORDS])
    noise = total_noise(scenario, sizes, num_classes)
    kind = plan_generator(
        scenario, template, num_classes, sum(sizes), noise=noise, vocabulary=vocabulary
    )
    statistic = privacy.released_statistics[privacy.generator_statistic]
    assert isinstance(statistic, GeneratorStatistic)
    queries[statistic.name] = template.query(num_classes, statistic.parameters(kind))
    return kind, queries


def _forecast_vocabulary(scenario: Scenario, data: Federation, query: Query) -> list[str]:
    words = Words()
    sketch = words.sketch(query)
    total = np.zeros(sketch.shape, np.int64)
    for train in (client.train for client in data.clients):
        private = PrivateData(train.inputs, train.label, scenario.student, groups=train.group)
        total += words.compute(private, query)["sketch"]
    return list(sketch.decode(total)[0])


def uses_generator_teacher(scenario: Scenario) -> bool:
    """Return whether the generator's classifier joins the clients' teachers.

    It does by default for tables, where it pools the evidence that small or one-class sites cannot
    learn from alone. With robust rules it does not, since one client can falsify the statistics.
    """
    sampling = scenario.sampling
    if sampling is None or sends_only_statistics(scenario.privacy):
        return False
    if scenario.data.transfer.use_as_teacher is not None:
        return scenario.data.transfer.use_as_teacher
    is_ruled_out = keys_ruling_out(features.GENERATOR_TEACHER, scenario)
    is_robust = uses_feature(features.ROBUST, scenario)
    return sampling.statistic == TABLE_STATISTICS and not (is_ruled_out or is_robust)


def check_generator_weight(scenario: Scenario, method: Method) -> Iterator[Notice]:
    """Warn if the generator's classifier would decide a median that should follow the clients."""
    is_median = isinstance(method, KNOT) and method.objective != "mixture"
    if is_median and uses_generator_teacher(scenario):
        text = (
            f"{method.key}: the generator's classifier has half of the teachers' weight and pools "
            "all clients' statistics, so it weakens the vote against a biased client. Set "
            "`data.transfer.use_as_teacher = false`."
        )
        yield Notice(text, code="generator_outvotes_teachers", method=method.key)


def describe_samples(scenario: Scenario) -> str:
    """Say what the transfer samples are, as a plural noun phrase."""
    sampling = scenario.sampling
    if sampling is None:
        return "public unlabeled samples"
    if not sampling.statistic:
        return "rows drawn from the schema alone"
    noun = _NOUNS.get(sampling.statistic, "pseudo-texts")
    return f"synthetic {noun} from the clients' summed statistics; no private sample is public"


def describe_sampling(
    scenario: Scenario, data: Federation, policies: Mapping[str, PrivacyPolicy]
) -> Iterator[PlanItem]:
    """Describe what the clients download, how a budget is split and who sends no statistics."""
    sampling = scenario.sampling
    if sampling is None:
        return
    size = 0
    text = "no samples"
    if sampling.statistic:
        kind, _ = forecast_generator(scenario, data)
        if not sends_only_statistics(scenario.privacy):
            blank = kind.build({name: np.zeros(s) for name, s in kind.parameter_shapes.items()})
            size = sum(len(str(field)) for field in encode_generator(blank.to_bytes()).values())
            text = f"a generator of {format_bytes(size)} per client, and no samples"
        if scenario.privacy and get_mechanism(scenario.privacy).unit:
            yield "budget", Notice(kind.explain_budget(), code="budget_split")
        if uses_generator_teacher(scenario):
            note = "its classifier joins the teachers (`data.transfer.use_as_teacher`)"
            yield "generator", Notice(note, code="generator_teacher")
        declining = [name for name, policy in policies.items() if not policy.generator_statistic]
        if declining:
            note = f"{format_truncated(declining)}: predictions, but no statistics"
            yield "declined", Notice(note, code="statistics_declined", clients=declining)
    is_simulated = scenario.run.backend != "remote"
    if is_simulated and scenario.data.has_test_set and not sends_only_statistics(scenario.privacy):
        text += "; only in a simulation, teachers also read the test set, for the baselines"
    yield "receives", Notice(text, code="download", bytes=size)
