"""The stage before the teachers: sum statistics, fit a generator and draw the transfer set."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, GenericArray
from fedkd._utils.files import atomic_open, read_arrays, write_arrays
from fedkd.app.tasks.classification.synthetic import embed, plan_generator, total_noise
from fedkd.data.samples import format_truncated
from fedkd.data.server_config import GENERATOR_TEACHER
from fedkd.data.types import to_inputs
from fedkd.data.types.base import Inputs
from fedkd.data.types.storage import write_dataset
from fedkd.data.types.table import TableRows
from fedkd.errors import Notice
from fedkd.federation.privacy.config import PrivacyConfig
from fedkd.federation.protocol.fields import Fields, Scalar
from fedkd.federation.protocol.predictions import TeacherPredictions
from fedkd.federation.protocol.sampling import Template, encode_generator, no_statistics_error
from fedkd.federation.releases import EVALUATION, WORDS
from fedkd.federation.releases.generators import GeneratorStatistic, Words
from fedkd.generators import EmbeddingKind, Generator, WordSketch, load_generator

from ..statistics import collect, discover_contributors, planned_noise
from ..store import PublicSet
from ..task import RunContext
from .secure_aggregation import eligible_members
from .store import insert_teacher

MIN_PEOPLE_PER_CLIENT = 2  # With Poisson counts, a seventh of a class is then alone at a client.


@dataclass(frozen=True)
class FittedGenerator:
    """The generator of a run's synthetic transfer set, as a classifier and a message.

    Attributes:
        context: The run.
        generator: The fitted generator.
        num_samples: Total training set size of the clients whose statistics it has.
    """

    context: RunContext
    generator: Generator
    num_samples: int

    @property
    def fields(self) -> dict[str, Scalar]:
        """The request fields from which a client regenerates the transfer set."""
        return encode_generator(self.generator.to_bytes())

    def predict_proba(self, samples: Sequence[Any]) -> Float64Array:
        """Classify real or synthetic samples, shape (num_samples, num_classes)."""
        if isinstance(self.generator.kind, EmbeddingKind):
            context = self.context
            features = embed(context.scenario, to_inputs(samples), context.folder.cache.root)
            return self.generator.predict_proba(features)
        return self.generator.predict_proba(samples)

    def add_predictions(
        self, predictions: TeacherPredictions, public: PublicSet
    ) -> TeacherPredictions:
        """Add the classifier to the teachers, with as much weight as all clients behind it."""
        probs = self.predict_proba(public.inputs[slice(*public.row_range)])
        return insert_teacher(predictions, GENERATOR_TEACHER, probs, num_samples=self.num_samples)


def sample_transfer_set(context: RunContext) -> FittedGenerator | None:
    """Draw ``context.transfer`` if the scenario asks for it, resuming any earlier attempt.

    Returns:
        The generator, if it was fitted to statistics.

    Raises:
        QuorumError: If too few clients deliver their statistics.
        PolicyError: If all of them decline to.
    """
    sampling = context.scenario.sampling
    if sampling is None:
        return None
    folder = context.folder
    template = Template.read(folder.public)
    fitted = None
    if sampling.statistic:
        if not folder.generator.is_file():
            with folder.stage("statistics"):
                _GeneratorStage(context, template).run()
        generator = load_generator(folder.generator.read_bytes())
        total = read_arrays(folder.statistic(sampling.statistic))
        num_samples = int(total["_num_samples"])
        fitted = FittedGenerator(context, generator, num_samples)
        notices = generator.warnings()
        if not total["_stddev"]:
            names = context.manifest.class_names
            notices += check_scattered_classes(generator, names, len(total["_clients"]))
        for notice in notices:
            folder.warn(notice)
    else:
        generator = template.uniform_generator(len(context.manifest.class_names))
    inputs, sampled_id = template.draw(generator, sampling.num_samples, context.seed)
    file = folder.public / "transfer.jsonl"
    if not file.is_file():
        write_dataset(file, inputs)
    # Students of a run that moves to another machine keep training on the same bits.
    inputs = folder.public_inputs("transfer")
    context.transfer = replace(context.transfer, inputs=inputs, sampled_id=sampled_id)
    for notice in check_constant_columns(inputs):
        folder.warn(notice)
    return fitted


@dataclass(frozen=True)
class _GeneratorStage:
    """Collects the statistics that are not saved yet, and writes the generator last."""

    context: RunContext
    template: Template

    def run(self) -> None:
        context = self.context
        folder = context.folder
        name = self._privacy.generator_statistic
        statistic = self._privacy.released_statistics[name]
        assert isinstance(statistic, GeneratorStatistic)
        vocabulary = self._vocabulary() if WORDS in self._privacy.released_statistics else []
        if not folder.statistic(name).is_file():
            sizes = self._sizes
            reported = planned_noise(context, sizes)
            noise = total_noise(context.scenario, sizes.values(), self._num_classes, reported)
            kind = plan_generator(
                context.scenario,
                self.template,
                self._num_classes,
                sum(sizes.values()),
                noise=noise,
                vocabulary=vocabulary,
            )
            self._collect(name, statistic.parameters(kind))
        for other in self._privacy.released_statistics:
            if other != EVALUATION and not folder.statistic(other).is_file():
                self._collect(other, {})
        total, parameters = self._read(name)
        kind = statistic.generator_kind(self.template.query(self._num_classes, parameters))

        def fit() -> None:
            with atomic_open(folder.generator) as file:
                file.write(kind.fit(total, float(total["_noise"])).to_bytes())

        inputs = [kind.to_dict(), {key: total[key] for key in (*kind.shapes, "_noise")}]
        output = str(folder.generator.relative_to(folder.root))
        folder.cache.run("generators", inputs, folder.root, [output], fit)

    @property
    def _privacy(self) -> PrivacyConfig:
        return self.context.scenario.privacy or PrivacyConfig()

    @property
    def _num_classes(self) -> int:
        return len(self.context.manifest.class_names)

    @cached_property
    def _sizes(self) -> dict[str, int]:
        """The training set size of each client that is willing to send statistics."""
        context = self.context
        dispatcher = context.dispatcher
        sizes = discover_contributors(context)
        willing = {c: size for c, size in sizes.items() if c not in dispatcher.without_statistics}
        if not willing:
            raise no_statistics_error(list(sizes))
        return willing

    def _vocabulary(self) -> list[str]:
        words = Words()
        if not self.context.folder.statistic(WORDS).is_file():
            sketch = WordSketch.plan(sum(self._sizes.values()), len(self._sizes))
            self._collect(WORDS, words.parameters(sketch))
        total, parameters = self._read(WORDS)
        sketch = words.sketch(self.template.query(self._num_classes, parameters))
        found, is_complete = sketch.decode(total["sketch"])
        if not is_complete:
            text = (
                f"Only {len(found):,} of the clients' words could be decoded, because they are too "
                "many or a client sent invalid ones. Try an 'encoder', or provide public texts."
            )
            self.context.folder.warn(Notice(text, code="incomplete_vocabulary", count=len(found)))
        return list(found)

    def _collect(self, name: str, parameters: Fields) -> None:
        """Sum a statistic, and save it with its noise level, clients and plan."""
        context = self.context
        secure = self._privacy.secure_aggregation
        sizes = eligible_members(context.folder, self._sizes) if secure else self._sizes
        statistic = self._privacy.released_statistics[name]
        query = self.template.query(self._num_classes, parameters)
        total = collect(context, statistic, query, sizes, secure=secure)
        absent = [client for client in context.clients if client not in total.clients]
        if absent:
            text = f"The synthetic transfer set lacks the statistics of {', '.join(absent)}."
            context.folder.warn(Notice(text, code="missing_statistics", clients=absent))
        metadata = {
            "_stddev": np.array(total.stddev),
            "_noise": np.array(total.noise),
            "_clients": np.array(total.clients),
            "_num_samples": np.array(sum(sizes[client] for client in total.clients)),
            "_parameters": np.array(json.dumps(dict(parameters))),
        }
        write_arrays(context.folder.statistic(name), {**total.arrays, **metadata})

    def _read(self, name: str) -> tuple[Mapping[str, GenericArray], Fields]:
        arrays = read_arrays(self.context.folder.statistic(name))
        return arrays, json.loads(str(arrays["_parameters"]))


def check_scattered_classes(
    generator: Generator, class_names: Sequence[str], num_clients: int
) -> Iterator[Notice]:
    """Name the classes whose people may often be the only one of their class at a client.

    Args:
        generator: A generator fitted to statistics without DP.
        class_names: The name of each class.
        num_clients: The number of clients in the statistics.
    """
    pairs = zip(class_names, generator.class_counts, strict=True)
    names = [name for name, count in pairs if 0 < count < MIN_PEOPLE_PER_CLIENT * num_clients]
    if names:
        text = (
            f"These classes average fewer than {MIN_PEOPLE_PER_CLIENT} people per client: "
            f"{format_truncated(names)}. A client's statistics do not describe its only person of "
            "a class, so they may understate effects, or reflect only how the clients differ. "
            "Merge small clients, or set `privacy.epsilon` and `privacy.secure_aggregation`, "
            "which count every person."
        )
        yield Notice(text, code="scattered_classes", classes=names)


def check_constant_columns(inputs: Inputs) -> Iterator[Notice]:
    """Name the columns of synthetic rows that have one value, as when noise hides the rare ones."""
    if not isinstance(inputs, TableRows):
        return
    columns = inputs.summarize()["columns"]
    names = [
        name
        for name, column in columns.items()
        # A column with one value is still informative if that value is sometimes missing.
        if column["distinct"] + (column["present"] < column["total"]) == 1
    ]
    if names:
        text = (
            f"The synthetic samples do not vary in {format_truncated(names)}, so the student "
            "cannot learn from these columns. Any other values are too rare to stand out from the "
            "noise in the statistics. If they matter, provide public data."
        )
        yield Notice(text, code="constant_synthetic_columns", columns=names)
