"""The scenario: one TOML file as frozen, validated values."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import Field, model_validator

from fedkd.errors import ScenarioError, expected, one_of
from fedkd.registry import plugin_hash
from fedkd.scenario.adversaries import AdversaryConfig
from fedkd.scenario.aggregation import AggregationConfig
from fedkd.scenario.base import (
    BaseConfig,
    ExtensibleConfig,
    FolderName,
    Fraction,
    OverrideConfig,
    PositiveFloat,
    PositiveInt,
    apply_overrides,
)
from fedkd.scenario.config_hash import config_hash, with_defaults
from fedkd.scenario.faults import FaultsConfig
from fedkd.scenario.privacy import MECHANISMS_PACKAGE, PrivacyConfig
from fedkd.scenario.rounds import RoundsConfig
from fedkd.scenario.server import ServerConfig
from fedkd.scenario.sweep import SweepConfig
from fedkd.scenario.topics import TopicsConfig

Encoding = Literal["float16", "float32", "uint8", "top-k"]
Geometry = Literal["onehot", "ordinal", "coordinates", "hybrid", "embedding", "matrix"]
Solver = Literal["auto", "sinkhorn", "geomloss_compat"]
Backend = Literal["inline", "ray", "remote"]
LabelName = Annotated[str, Field(coerce_numbers_to_str=True, min_length=1)]


class TransferConfig(BaseConfig):
    """Where the public, unlabeled transfer set comes from."""

    from_: str = Field("train", alias="from", description="split of data.source to draw rows from")
    source: str | None = Field(
        None, description="another source, whose training split is used instead of `from`"
    )
    max_samples: PositiveInt | None = Field(
        None, description="number of rows at most; all of them when absent"
    )
    delivery: Literal["local", "server"] = Field(
        "local", description="clients have the set on their disks, or the server sends it in blocks"
    )


class DataConfig(BaseConfig):
    """The texts and labels that clients are given, and the public texts."""

    source: str | tuple[str, ...] | dict[str, str] = Field(
        description="name of a known data set such as 'generated:moods'; a file or folder; "
        "'hub:owner/name@revision'; a list of these; or a table of files by split"
    )
    text_column: str = Field("text", description="column that holds the texts")
    label_column: str = Field("label", description="column that holds the labels")
    domain_column: str | None = Field(
        None, description="column that holds a row's domain; 'source' takes the name of its source"
    )
    transfer: TransferConfig = TransferConfig()
    test_size: Fraction = Field(
        0.2, description="share of the training rows held out for testing if there is no test split"
    )
    max_samples: PositiveInt | None = Field(
        None, description="number of training rows at most, drawn by seed; all when absent"
    )
    delimiter: Annotated[str, Field(min_length=1, max_length=1)] | None = Field(
        None,
        description="what separates the columns of a csv file; found by the header when absent",
    )
    on_bad_rows: Literal["error", "drop"] = Field(
        "error",
        description="rows without a text or label, or that cannot be read, are an error, or are "
        "dropped and counted",
    )
    context_turns: Annotated[int, Field(ge=0)] = Field(
        0, description="utterances that are read behind each, the last ones before it first"
    )
    dialogue_column: str = Field(
        "dialogue_id", description="column that names a dialogue (context)"
    )
    turn_column: str = Field(
        "utterance_id", description="column of the number in a dialogue (context)"
    )

    @model_validator(mode="after")
    def _check_context(self) -> Self:
        if self.context_turns and self.transfer.source is None and self.transfer.from_ == "train":
            relation = (
                "be 0 where transfer rows are drawn from private dialogues, and would tell them"
            )
            remedy = "transfer = { from = 'validation' }, or another source"
            raise ValueError(expected("context_turns", self.context_turns, relation, remedy))
        return self


class LabelsConfig(BaseConfig):
    """Which labels there are, and what it costs to take one for another (the ground cost)."""

    geometry: Geometry = Field(
        "onehot",
        description="where the cost comes from: all mistakes cost the same (onehot), the distance "
        "of values (ordinal), of coordinates, of values and label identity (hybrid), of the label "
        "names' embeddings, or a matrix",
    )
    values: dict[str, float] | tuple[float, ...] | None = Field(
        None,
        description="position of each label on a line, by name (ordinal, hybrid); or a list, where "
        "labels are numbers or `keep` gives their order",
    )
    coordinates: dict[str, tuple[float, ...]] | tuple[tuple[float, ...], ...] | None = Field(
        None, description="a point for each label, by name or in the order of the labels"
    )
    matrix: str | None = Field(
        None,
        description="csv or npy file with a cost for every two labels (matrix), in their order, "
        "or with their names before the lines and above the columns",
    )
    encoder: str | None = Field(
        None, description="sentence encoder that embeds the label names (embedding)"
    )
    power: PositiveFloat = Field(1.0, description="the cost is the distance to this power")
    normalize: bool = Field(True, description="divide the cost by its largest entry")
    keep: tuple[LabelName, ...] | None = Field(
        None, description="names of the labels that are used; rows with others are dropped"
    )
    rename: dict[str, LabelName] = Field(
        {}, description="new names by old ones; equal new names merge"
    )


class PartitionConfig(BaseConfig):
    """How the private rows are dealt to the clients."""

    by: Literal["domain", "iid", "dirichlet", "shards", "quantity"] = Field(
        "iid",
        description="a client for each domain; alike at random (iid); label shares drawn from a "
        "Dirichlet distribution; few labels each (shards); sizes in proportion 1:2:3… (quantity)",
    )
    alpha: float | None = Field(
        None, description="concentration of the Dirichlet distribution; smaller is more skewed"
    )
    shards_per_client: PositiveInt = Field(
        2, description="pieces of the rows sorted by label that each client gets (shards)"
    )

    @model_validator(mode="after")
    def _check_alpha(self) -> Self:
        if self.by == "dirichlet" and self.alpha is None:
            raise ScenarioError(
                "A Dirichlet partition requires $key.",
                key="alpha",
                code="missing_key",
                hint="Try alpha = 0.5.",
            )
        if self.alpha is not None and self.by != "dirichlet":
            raise ScenarioError(
                "$key only applies to `by = 'dirichlet'`.", key="alpha", value=self.alpha
            )
        if self.alpha is not None and not self.alpha > 0:
            raise ValueError(expected("alpha", self.alpha, "be > 0", "alpha = 0.5"))
        return self


class ClientsConfig(BaseConfig):
    """The clients, each with private rows and a teacher of its own."""

    count: PositiveInt = Field(description="number of clients")
    partition: PartitionConfig = PartitionConfig()
    quorum: PositiveInt | None = Field(
        None, description="number of clients that must answer for the run to go on; all when absent"
    )
    names: tuple[str, ...] | None = Field(
        None, description="domains that take part, if not all of them (partition by domain)"
    )
    evaluate_student: bool = Field(
        False,
        description="the first method's student goes down to the clients, which measure it on test "
        "rows of their own",
    )

    @model_validator(mode="after")
    def _check_quorum_and_names(self) -> Self:
        if self.quorum is not None and self.quorum > self.count:
            raise ValueError(
                expected("quorum", self.quorum, f"be at most count={self.count}", "a smaller one")
            )
        if self.names is not None:
            if self.partition.by != "domain":
                raise ScenarioError("$key only applies to a partition by domain.", key="names")
            if len(set(self.names)) != len(self.names) or len(self.names) != self.count:
                raise ValueError(
                    expected(
                        "names",
                        list(self.names),
                        f"hold count={self.count} different names",
                        f"count = {len(set(self.names))}",
                    )
                )
        return self


class BaseModelSpec(ExtensibleConfig):
    """Settings of a model, as written; ``fedkd.models`` validates them."""

    model: str | None = Field(None, description="another kind of model")

    @property
    def settings(self) -> dict[str, Any]:
        """Settings and kind, as ``client.json`` and ``client.toml`` hold them."""
        kind = {} if self.model is None else {"model": self.model}
        return {**(self.model_extra or {}), **kind}


class ModelSpec(BaseModelSpec):
    """A teacher or a student."""

    model: str = Field("bow", description="kind of model; the keys of each are listed below")


class TeacherOverride(OverrideConfig, BaseModelSpec):
    """Other settings for the teachers of some clients."""


class TeacherSpec(ModelSpec):
    """The clients' teachers, which are alike but for overrides."""

    override: tuple[TeacherOverride, ...] = ()

    def for_client(self, index: int, name: str) -> ModelSpec:
        """Return the settings of one client's teacher."""
        return ModelSpec(**apply_overrides(self.settings, self.override, index, name))


class MethodSpec(ExtensibleConfig):
    """A distillation method; each [[method]] trains a student of its own."""

    name: str = Field(description="name of the method; the keys of each are listed below")


class ReleaseConfig(BaseConfig):
    """How a client's answers are stored when they leave it."""

    encoding: Encoding = Field(
        "float16",
        description="number format of probabilities; uint8 rounds them to bytes, top-k keeps the "
        "largest of a row",
    )
    top_k: PositiveInt = Field(8, description="labels of a row that are kept (top-k)")
    num_bias_inputs: PositiveInt = Field(
        2000, description="random texts that measure a teacher's bias (method weights = 'bias')"
    )
    bias_estimator: Literal["mean", "argmax"] = Field(
        "mean",
        description="a teacher's bias is its mean probabilities, or how often each label comes "
        "first, as in the code of KNOT",
    )


class ResourcesConfig(BaseConfig):
    """What a client may use while it works (backend 'ray')."""

    num_cpus: PositiveFloat = Field(
        1.0, description="cores for a client; 0.5 puts two clients on a core"
    )
    num_gpus: Annotated[float, Field(ge=0)] = Field(
        0.0, description="GPUs for a client; 0.25 puts four clients on a GPU"
    )
    memory_gb: PositiveFloat | None = Field(None, description="memory for a client, in GB")
    address: str | None = Field(
        None, description="host:port of a running Ray cluster; this machine when absent"
    )


class ExecutionConfig(BaseConfig):
    """Where and how the scenario runs."""

    backend: Backend = Field(
        "inline",
        description="all clients in this process; in Flower's simulation on Ray; on real machines",
    )
    output_dir: str = Field("runs", description="folder for results, from the current directory")
    chunk_size: PositiveInt = Field(
        4096, description="rows that a client is asked for in one request"
    )
    max_retries: Annotated[int, Field(ge=0)] = Field(
        1, description="how often a request that failed is made again"
    )
    backoff: Annotated[float, Field(ge=0)] = Field(
        0.2, description="seconds before the first repetition; doubled before each further one"
    )
    timeout: PositiveFloat = Field(600.0, description="seconds that a request may take")
    baselines: bool = Field(
        True,
        description="measure what students are compared with: every teacher on the test set, and "
        "students on true labels; off saves most of the time with thousands of clients",
    )
    num_workers: PositiveInt = Field(
        1,
        description="processes that train clients and students side by side (backend inline); "
        "results are the same for any number",
    )
    resources: ResourcesConfig = ResourcesConfig()

    @model_validator(mode="after")
    def _check_workers(self) -> Self:
        if self.num_workers > 1 and self.backend != "inline":
            relation = f"be 1 for backend = {self.backend!r}, which places clients itself"
            raise ValueError(expected("num_workers", self.num_workers, relation, "run.resources"))
        return self


class Scenario(BaseConfig):
    """One scenario file."""

    name: FolderName = Field(description="name of the scenario and of its folder of results")
    seeds: Annotated[tuple[Annotated[int, Field(ge=0)], ...], Field(min_length=1)] = Field(
        (0,), description="random seeds; the whole scenario runs once for each"
    )
    data: DataConfig
    labels: LabelsConfig = LabelsConfig()
    clients: ClientsConfig
    teacher: TeacherSpec = TeacherSpec()
    student: ModelSpec = Field(ModelSpec(), description="The model that all teachers teach.")
    server: ServerConfig | None = Field(
        None, description="Labeled rows that the server has of its own, and what they are for."
    )
    rounds: RoundsConfig | None = Field(
        None, description="With this table, clients learn from each other's answers, in rounds."
    )
    topics: TopicsConfig | None = Field(
        None, description="With this table, clients and student have topic models, not classifiers."
    )
    method: Annotated[tuple[MethodSpec, ...], Field(min_length=1)]
    plugins: tuple[str, ...] = Field(
        (),
        description="Python files with methods, privacy mechanisms and models of your own; in "
        "simulations only",
    )
    aggregation: AggregationConfig = Field(
        AggregationConfig(), description="How the teachers' answers become the students' targets."
    )
    release: ReleaseConfig = ReleaseConfig()
    run: ExecutionConfig = ExecutionConfig()
    privacy: PrivacyConfig | None = Field(
        None, description="What may leave the clients, and how it is protected."
    )
    faults: FaultsConfig = FaultsConfig()
    adversary: tuple[AdversaryConfig, ...] = Field(
        (), description="Clients that answer wrongly on purpose; in simulations only."
    )
    sweep: SweepConfig | None = Field(
        None, description="Settings that `fedkd sweep` tries one after the other, or side by side."
    )

    @model_validator(mode="after")
    def _check_seeds(self) -> Self:
        if len(set(self.seeds)) != len(self.seeds):
            raise ValueError(expected("seeds", list(self.seeds), "differ", "dropping the repeats"))
        return self

    @model_validator(mode="after")
    def _check_domain_column(self) -> Self:
        if self.clients.partition.by == "domain" and self.data.domain_column is None:
            raise ScenarioError(
                "A partition by domain requires $key.",
                key="data.domain_column",
                code="missing_key",
                hint="Set it to the column that holds the domain.",
            )
        return self

    @model_validator(mode="after")
    def _check_student(self) -> Self:
        for key in ("num_subclasses", "loss", "balance_classes"):
            if key in self.student.settings:
                value, remedy = self.student.settings[key], f"[teacher] {key}, or the method's own"
                raise ValueError(expected(f"student.{key}", value, "be absent", remedy))
        return self

    @model_validator(mode="after")
    def _check_overridden_clients(self) -> Self:
        for key, client in self._overridden_clients():
            if isinstance(client, int) and not 0 <= client < self.clients.count:
                relation = f"be below clients.count={self.clients.count}"
                raise ValueError(expected(key, client, relation, "a client number from 0"))
        return self

    @model_validator(mode="after")
    def _check_faults(self) -> Self:
        faults, count = self.faults, self.clients.count
        spared = 0 if faults.clients is None else count - len(set(faults.clients))
        if faults.always_fails and spared < (self.clients.quorum or count):
            relation = f"leave clients.quorum={self.clients.quorum or count} clients a whole reply"
            raise ValueError(expected("faults.rate", faults.rate, relation, "rate = 0.2"))
        return self

    def check_clients(self, names: Sequence[str]) -> None:
        """Raise :class:`ScenarioError` for tables about a client that is none of ``names``.

        They would hold for nobody, and the client that was meant would stay unprotected.
        """
        for key, client in self._overridden_clients():
            if isinstance(client, str) and client not in names:
                relation = "name a client of this scenario"
                raise ScenarioError(expected(key, client, relation, one_of(client, names)))

    def _overridden_clients(self) -> Iterator[tuple[str, int | str]]:
        """Yield every client that differs from the others, with the key that names it."""
        overrides: dict[str, Sequence[OverrideConfig]] = {
            "teacher.override": self.teacher.override,
            "privacy.override": self.privacy.override if self.privacy else (),
            "topics.teacher.override": self.topics.teacher.override if self.topics else (),
        }
        for table, rows in overrides.items():
            for number, override in enumerate(rows):
                yield from ((f"{table}.{number}.clients", client) for client in override.clients)
        yield from (("faults.clients", client) for client in self.faults.clients or ())

    @property
    def config_hash(self) -> str:
        """Twelve hex digits that name everything which can change a result."""
        return config_hash(self.resolved_config())

    def resolved_config(self) -> dict[str, Any]:
        """Return every setting that can change a result, defaults included, as JSON values."""
        config = self.model_dump(mode="json", by_alias=True, exclude={"seeds", "run", "sweep"})
        config["chunk_size"] = self.run.chunk_size  # noise is drawn per block
        config["plugins"] = [plugin_hash(file) for file in self.plugins]
        privacy = config["privacy"]
        for policy in (privacy, *privacy["override"]) if privacy else ():
            if policy["mechanism"]:
                policy["mechanism"] = with_defaults(policy["mechanism"], MECHANISMS_PACKAGE)
        if self.topics is None:
            config["method"] = [with_defaults(m, "fedkd.methods") for m in config["method"]]
            config["student"] = with_defaults(config["student"], "fedkd.models")
            common = config["teacher"]
            overrides = [
                common | override | {"model": override["model"] or common["model"]}
                for override in common["override"]
            ]
            config["teacher"] = [with_defaults(t, "fedkd.models") for t in (common, *overrides)]
        return config

    @property
    def needs_density_ratios(self) -> bool:
        """Whether any method weights the teachers by density ratios."""
        tables = [(method.model_extra or {}).get("aggregation", {}) for method in self.method]
        combinations = [self.aggregation.for_method(AggregationConfig(**table)) for table in tables]
        return any(c.abstain == "density-ratio" for c in combinations)

    def folder(self, seed: int | None = None) -> Path:
        """Return the folder of this configuration's results, or of one seed's."""
        base = Path(self.run.output_dir) / self.name / self.config_hash
        return base if seed is None else base / str(seed)
