"""Estimate the memory and CPU time that a job demands of a client, and enforce its limits.

A few bytes of a job can ask for any number of samples, classes, features, weights or epochs. The
estimate uses only the job and declared sizes, and is made before any of them is allocated. It is
rough, and leaves out what the operator chose: the size of the teacher and of pretrained models.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from fedkd.app.deploy.approval.sizes import (
    AUGMENTED_IMAGE_SIZE,
    CHARACTER_BYTES,
    FEATURE_BYTES,
    OUTPUT_BYTES,
    PIXEL_BYTES,
    TYPICAL_EPOCHS,
    TYPICAL_HIDDEN_SIZE,
    TYPICAL_IMAGE_SIZE,
    TYPICAL_WIDTH,
    CostItem,
    Network,
    dense,
    drawn_bytes,
    max_features,
    network_size,
    text_length,
)
from fedkd.app.prepare.forecast.cpu_time import seconds_per_record
from fedkd.app.scenario.config import AnyScenario, Scenario, TopicScenario
from fedkd.data.types.image import Images
from fedkd.data.types.table import TableRows, to_data_schema
from fedkd.errors import PolicyError
from fedkd.federation.admission import Admission
from fedkd.federation.client_settings import ClientSettings
from fedkd.federation.privacy.config import ApprovalPolicy, PrivacyPolicy, get_mechanism
from fedkd.federation.privacy.policy import POLICY_FILE
from fedkd.federation.protocol.job import Job, PublicData
from fedkd.federation.protocol.roster import ROSTER_FILE, read_roster
from fedkd.federation.releases.steps import Delivery, Outputs, Sums
from fedkd.federation.schedule import Schedule
from fedkd.federation.step import Step
from fedkd.models import parse_model
from fedkd.models.hf.transformer import Transformer
from fedkd.models.vision.backbone import EVAL_BATCH_SIZE, BackboneModel
from fedkd.topics.clusters import MAX_BLOCK_SIZE, MIN_GROUP_SIZE
from fedkd.topics.config import encoder_names
from fedkd.topics.encoder import MAX_EMBEDDING_DIM

# A client's processes before any job, mostly for PyTorch, as measured with its CPU build. No job
# can change this, so `max_memory_gb` does not count it.
SERVICE_MEMORY_GB = 0.6
_TYPICAL_BACKBONE_IMAGE_SIZE = 224
_BATCH_PIXEL_BYTES = 100  # three float copies of an RGB pixel, and the first layer's activations
_TYPICAL_MAX_TOKENS = 512
_BATCH_TOKEN_BYTES = 32_000  # the activations of one layer of BERT-base, which has 3,072 units


@dataclass(frozen=True)
class JobCost:
    """The demands of each seed of a job. Seeds run one after another."""

    seeds: Sequence[Sequence[CostItem]]

    @property
    def memory_gb(self) -> float:
        """The estimated peak memory."""
        return max(sum(part.num_bytes for part in seed) for seed in self.seeds) / 1e9

    @property
    def cpu_hours(self) -> float:
        """The estimated time on one core."""
        return sum(part.seconds for seed in self.seeds for part in seed) / 3600

    def check(self, rules: ApprovalPolicy) -> None:
        """Raise :class:`PolicyError`, which names the largest demand, if a limit is exceeded."""
        parts = [part for seed in self.seeds for part in seed]
        if self.memory_gb > rules.max_memory_gb:
            largest = max(parts, key=lambda part: part.num_bytes)
            need = f"{self.memory_gb:,.1f} GB of memory"
            raise _too_expensive("max_memory_gb", rules.max_memory_gb, need, largest)
        if self.cpu_hours > rules.max_cpu_hours:
            largest = max(parts, key=lambda part: part.seconds)
            need = f"{self.cpu_hours:,.1f} CPU hours for {len(self.seeds)} seeds"
            raise _too_expensive("max_cpu_hours", rules.max_cpu_hours, need, largest)


def estimate_cost(
    folder: Path, job: Job, scenario: AnyScenario, settings: ClientSettings, policy: PrivacyPolicy
) -> JobCost:
    """Estimate a job's cost without reading private data or building a model.

    Args:
        folder: The client's directory.
        job: The job.
        scenario: Its validated scenario.
        settings: The client's ``client.toml``.
        policy: The policy under which the client would serve the job.
    """
    size = _public_size(folder, settings)
    seeds = []
    for public in job.public.values():
        if isinstance(scenario, TopicScenario):
            seeds.append([*_topic_demands(scenario, public, settings, size)])
        else:
            secure = scenario.plan.privacy.secure_aggregation
            admission = Admission(policy, settings.teacher, deployed=True, secure=secure)
            schedule = scenario.plan.full_schedule(
                policy, public.class_names, public.transfer, signal_to_noise=job.signal_to_noise
            )
            steps = schedule.admitted(admission)
            seeds.append([*_ClassifierJob(scenario, public, policy, size, steps).demands()])
    return JobCost(seeds)


def _too_expensive(name: str, limit: float, need: str, largest: CostItem) -> PolicyError:
    return PolicyError(
        f"The job needs about {need}, mostly for {largest.cause}, but $key is $value.",
        key=f"approval.{name}",
        value=limit,
        hint=f"Ask the coordinator to reduce `{largest.key}`, or raise the limit in {POLICY_FILE}.",
    )


def _public_size(folder: Path, settings: ClientSettings) -> int:
    """Return the declared or agreed number of samples. A refusal must not reveal the exact one."""
    if settings.data.num_samples:
        return settings.data.num_samples
    members = read_roster(folder).active if (folder / ROSTER_FILE).is_file() else {}
    agreed = members[settings.name].num_samples if settings.name in members else 0
    return max(agreed, settings.data.num_people or 0)


@dataclass(frozen=True)
class _ClassifierJob:
    """One seed of a classification job, for a client with about ``num_private`` samples."""

    scenario: Scenario
    public: PublicData
    policy: PrivacyPolicy
    num_private: int
    schedule: Schedule

    def demands(self) -> Iterator[CostItem]:
        num_classes = len(self.public.class_names)
        num_public = self._num_queries + len(self.public.test) + len(self.public.labeled)
        # Outputs without a row per query summarize inputs that the client generates.
        summaries = (s.release for s in self.schedule.kinds.values())
        num_public += sum(
            len(r.rows) for r in summaries if isinstance(r, Outputs) and not r.is_chunked
        )
        num_samples = num_public + self.num_private
        num_outputs = (num_samples + num_classes) * num_classes  # with the ground cost
        cause = f"{num_classes:,} classes × {num_samples:,} samples"
        yield CostItem(cause, "data.transfer.max_samples", OUTPUT_BYTES * num_outputs)

        width, inputs = self._inputs(num_public)
        yield inputs
        teacher = dense([width, TYPICAL_HIDDEN_SIZE, num_classes])
        yield from self._teacher_demands(teacher, num_public)
        yield from self._student_demands(width)
        yield self._step_demand(teacher)

    def _num_passes(self, step: Step) -> int:
        """Return the number of samples that pass through a model in a step."""
        num_public = (
            self._num_queries
            if step.epochs or isinstance(step.release, Delivery)
            else step.num_queries
        )
        epochs = step.epochs or (TYPICAL_EPOCHS if step.trains else 1)
        return epochs * (num_public + self.num_private)

    def _step_demand(self, teacher: Network) -> CostItem:
        """The client stores the inputs and sums of all steps, and may run its teacher in each."""
        steps = self.schedule.on_samples
        num_values = sum(s.release.num_values for s in steps if isinstance(s.release, Sums))
        for slot in steps.inputs.values():
            num_values += sum(map(math.prod, (slot.shapes or {}).values()))
        own = (step for step in steps if step.keeps_state or not step.uses_student)
        seconds = teacher.seconds(sum(map(self._num_passes, own)))
        seconds += self.num_private * sum(map(seconds_per_record, steps))
        return CostItem(f"{len(steps):,} steps", "algorithm", OUTPUT_BYTES * num_values, seconds)

    @property
    def _num_queries(self) -> int:
        sampling = self.scenario.plan.sampling
        return sampling.num_samples if sampling else len(self.public.transfer)

    def _inputs(self, num_public: int) -> tuple[float, CostItem]:
        """Return the number of features of a sample, and the memory of all samples."""
        public = self.public
        transfer = public.transfer
        if isinstance(transfer, TableRows):
            return self._table_inputs(transfer, num_public)
        width: float = TYPICAL_WIDTH
        num_bytes = CHARACTER_BYTES * width * num_public
        if isinstance(transfer, Images) and transfer:
            width = math.prod(transfer.typical_shape(TYPICAL_IMAGE_SIZE))
            augmented = math.prod(transfer.typical_shape(AUGMENTED_IMAGE_SIZE))
            num_bytes = PIXEL_BYTES * (width * num_public + augmented * public.num_augmented)
        elif texts := transfer.as_text():
            width = text_length(texts)
            others = (*public.test.as_text(), *public.labeled.as_text())
            num_derived = num_public - len(others)
            num_bytes = CHARACTER_BYTES * (width * num_derived + sum(map(len, others)))
        return width, CostItem(f"{num_public:,} samples", "data.transfer.max_samples", num_bytes)

    def _table_inputs(self, rows: TableRows, num_public: int) -> tuple[float, CostItem]:
        """The job's schema also decides what the client's own rows expand to."""
        columns = to_data_schema(rows.schema).fields
        width = sum(max_features(column, len(rows)) for column in columns)
        num_samples = num_public + self.num_private
        num_bytes = FEATURE_BYTES * width * num_samples
        if self.scenario.plan.sampling:  # An approval holds rows for all seeds at once.
            row_bytes = sum(map(drawn_bytes, columns))
            num_bytes += row_bytes * self._num_queries * (1 + len(self.scenario.seeds))
        cause = f"{width:,} features × {num_samples:,} rows"
        return width, CostItem(cause, "data.schema", num_bytes)

    def _teacher_demands(self, teacher: Network, num_public: int) -> Iterator[CostItem]:
        mechanism = get_mechanism(self.policy)
        rounds = self.scenario.plan.teacher_rounds
        training = teacher.seconds(TYPICAL_EPOCHS * (self.num_private + num_public))
        yield CostItem("training a teacher", "seeds", teacher.num_bytes, training)

        steps = rounds.num_trainings * getattr(mechanism, "steps", 0)
        seconds = teacher.seconds(steps * self.num_private)
        yield CostItem(f"{steps:,} DP-SGD steps", "privacy.mechanism.steps", seconds=seconds)

        num_teachers = rounds.count * getattr(mechanism, "num_teachers", 0)
        seconds = teacher.seconds(num_teachers * num_public)
        cause = f"{num_teachers:,} sub-teachers"
        yield CostItem(cause, "privacy.mechanism.num_teachers", seconds=seconds)

        num_passes = sum(self._num_passes(step) for step in self.schedule if step.changes_teacher)
        yield CostItem(
            "the teacher's further epochs", "algorithm", seconds=teacher.seconds(num_passes)
        )

        sizes = [s.release.declared.sizes for s in self.schedule if isinstance(s.release, Outputs)]
        counts = [s["num_classes"] * s["num_subclasses"] for s in sizes if "num_subclasses" in s]
        if counts:
            fitting = dense([TYPICAL_HIDDEN_SIZE, sum(counts)])
            yield CostItem(
                f"{sum(counts):,} pseudo-subclasses",
                "method.num_subclasses",
                OUTPUT_BYTES * max(counts) * self._num_queries,
                fitting.seconds(TYPICAL_EPOCHS * self._num_queries),
            )

    def _student_demands(self, width: float) -> Iterator[CostItem]:
        num_passes = sum(self._num_passes(step) for step in self.schedule if step.uses_student)
        if num_passes:
            model = parse_model(self.scenario.student, "student")
            values = model.model_dump()
            student = network_size(
                values, self.public.transfer, width, len(self.public.class_names)
            )
            cause = f"a student with {student.weights:,.0f} weights"
            yield CostItem(cause, "student", num_bytes=student.num_bytes)
            yield CostItem(
                f"the rounds of {cause}", "algorithm", seconds=student.seconds(num_passes)
            )
            if isinstance(model, BackboneModel):
                yield _image_batch_demand(model)
            elif isinstance(model, Transformer):
                yield _text_batch_demand(model)
            elif tokens := values.get("eval_batch_tokens"):  # Even one text is padded to a batch.
                num_bytes = OUTPUT_BYTES * TYPICAL_WIDTH * tokens
                yield CostItem("the encoder's batches", "student.eval_batch_tokens", num_bytes)


def _image_batch_demand(model: BackboneModel) -> CostItem:
    """Even one small image is enlarged to the input size, and may be repeated to fill a batch."""
    size = model.image_size or _TYPICAL_BACKBONE_IMAGE_SIZE
    count = model.eval_batch_size or EVAL_BATCH_SIZE
    key = "student.eval_batch_size" if count > EVAL_BATCH_SIZE else "student.image_size"
    cause = f"batches of {count:,} images of {size:,} × {size:,} pixels"
    return CostItem(cause, key, _BATCH_PIXEL_BYTES * count * size**2)


def _text_batch_demand(model: Transformer) -> CostItem:
    """Every text counts as a long one, since the server chooses queries and the rest is private."""
    length = model.max_length or _TYPICAL_MAX_TOKENS
    # A batch that has grown with the data is computed in parts, which may be merged up to a limit.
    merged = 0 if model.batch_size else model.step_config.merged_tokens or 0
    tokens, key = max(
        (max(model.samples_per_step * length, merged), "student.batch_size"),
        (model.eval_batch_tokens or 0, "student.eval_batch_tokens"),
    )
    return CostItem(f"batches of {tokens:,} tokens", key, _BATCH_TOKEN_BYTES * tokens)


def _topic_demands(
    scenario: TopicScenario, public: PublicData, settings: ClientSettings, num_private: int
) -> Iterator[CostItem]:
    """The server sends the vocabulary later, so it counts as the largest that a client accepts."""
    topics = scenario.topics
    documents = public.transfer.as_text()
    cause = f"{len(documents):,} documents"
    yield CostItem(cause, "data.transfer.max_samples", CHARACTER_BYTES * sum(map(len, documents)))

    num_words = topics.vocabulary.max_size
    num_topics = (settings.topics and settings.topics.num_topics) or topics.num_topics
    model = dense([num_words, TYPICAL_HIDDEN_SIZE, num_topics, num_words])
    num_passes = TYPICAL_EPOCHS * num_private + len(scenario.method) * len(documents)
    yield CostItem("the topic model", "topics", model.num_bytes, model.seconds(num_passes))

    # A step holds one release, and the vector of each group of private documents.
    releases = [
        step.release for step in scenario.plan.schedule(public.class_names, public.transfer)
    ]
    sizes = [release.num_values for release in releases if isinstance(release, Sums)]
    width = max(num_words, MAX_EMBEDDING_DIM if encoder_names(topics) else 0)
    # Forming the groups compares all pairs of documents in a block, at half the bytes of an output.
    pairs = min(num_private, MAX_BLOCK_SIZE) ** 2 // 2
    largest = max(*sizes, width * len(documents), width * num_private // MIN_GROUP_SIZE, pairs)
    yield CostItem(
        "the vectors over the words", "topics.vocabulary.max_size", OUTPUT_BYTES * largest
    )
