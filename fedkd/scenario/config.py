"""The :class:`Scenario` configuration class and its main tables."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import Field, model_validator

from fedkd._utils.uploads import local_output_dir
from fedkd.errors import ScenarioError
from fedkd.registry import plugin_hash
from fedkd.scenario.adversaries import AdversaryConfig
from fedkd.scenario.aggregation import AggregationConfig
from fedkd.scenario.base import (
    BaseConfig,
    ExtensibleConfig,
    FolderName,
    OverrideConfig,
    PositiveFloat,
    PositiveInt,
    apply_overrides,
    unknown_client_error,
)
from fedkd.scenario.baselines import BaselineConfig
from fedkd.scenario.config_hash import config_hash, with_defaults
from fedkd.scenario.faults import FaultsConfig
from fedkd.scenario.label_sets import LabelName, LabelSetConfig
from fedkd.scenario.paths import unresolve_paths
from fedkd.scenario.privacy import MECHANISMS_PACKAGE, PrivacyConfig
from fedkd.scenario.rounds import RoundsConfig
from fedkd.scenario.runtime import RuntimeConfig
from fedkd.scenario.server import ServerConfig
from fedkd.scenario.sweep import SweepConfig
from fedkd.scenario.topics import TopicsConfig
from fedkd.transport.ground_cost import Geometry

Encoding = Literal["float16", "float32", "uint8", "top-k"]
Backend = Literal["inline", "ray", "remote"]


class TransferConfig(BaseConfig):
    """The public, unlabeled transfer set on which teachers are queried."""

    from_: str = Field("train", alias="from", description="Dataset split to distill on.")
    source: str | None = Field(
        None, description="Separate dataset whose training split supplies the transfer set."
    )
    max_samples: PositiveInt | None = Field(
        None, description="Maximum number of public samples to distill on. Unlimited by default."
    )
    num_augmented: Annotated[int, Field(ge=0, strict=True)] | None = Field(
        None,
        description="Maximum number of augmented texts to add, or 0 for none. Defaults to four per "
        "sample, up to 8,000, in one-shot runs with at most 100 bag-of-words teachers and no DP "
        "or quotas.",
    )
    num_selected: PositiveInt | None = Field(
        None,
        description="Treat the transfer set as a pool: teachers predict all of it, and students "
        "train on this many samples, those with the highest summed odds for each class.",
    )


class DataConfig(BaseConfig):
    """The dataset that supplies the private, transfer and test samples."""

    source: str | tuple[str, ...] | dict[str, str] = Field(
        description="Dataset to load: a built-in name such as 'generated:moods', a file or "
        "directory, 'hub:owner/name@revision', a list of these, or a table of files by split."
    )
    text_column: str = Field("text", description="Name of the text column.")
    label_column: str = Field("label", description="Name of the label column.")
    domain_column: str | None = Field(
        None,
        description="Column that assigns each sample to a domain, such as a site, for partitioning "
        "by domain. 'source' uses the name of the sample's dataset.",
    )
    transfer: TransferConfig = TransferConfig()
    labeled: bool = Field(
        True,
        description="Set to false to distill pretrained teachers on unlabeled texts. `source` is "
        "then the transfer set, and the classes come from `labels.keep` or the teachers.",
    )
    test_size: Annotated[float, Field(ge=0, lt=1)] = Field(
        0.2,
        description="Fraction of the training data held out if there is no test split. With 0, no "
        "test set is used and the run reports agreement with the teachers instead of accuracy.",
    )
    max_samples: PositiveInt | None = Field(
        None, description="Randomly subsample the training set to this size. Unlimited by default."
    )
    delimiter: Annotated[str, Field(min_length=1, max_length=1)] | None = Field(
        None, description="CSV delimiter. Detected from the header by default."
    )
    on_bad_rows: Literal["error", "drop"] = Field(
        "error",
        description="Whether malformed, empty or unlabeled rows raise an error or are dropped.",
    )
    context_turns: Annotated[int, Field(ge=0)] = Field(
        0, description="Number of previous dialogue turns appended to each text, most recent first."
    )
    dialogue_column: str = Field("dialogue_id", description="Name of the dialogue ID column.")
    turn_column: str = Field("utterance_id", description="Name of the dialogue turn number column.")

    @property
    def has_test_set(self) -> bool:
        """Whether students are evaluated on true labels rather than against the teachers."""
        return self.labeled and self.test_size > 0

    @model_validator(mode="after")
    def _check_context(self) -> Self:
        from_train = self.transfer.source is None and self.transfer.from_ == "train"
        if self.context_turns and self.labeled and from_train:
            message = (
                "$key would leak private dialogue turns into a transfer set drawn from 'train'."
            )
            hint = "Set `data.transfer.from = 'validation'`, or use `data.transfer.source`."
            raise ScenarioError(message, key="context_turns", value=self.context_turns, hint=hint)
        return self


class LabelsConfig(BaseConfig):
    """The classes, and the ground cost of confusing one class with another."""

    geometry: Geometry = Field(
        "onehot",
        description="Ground cost between classes: equal for all errors (onehot), a custom matrix, "
        "or the distance between `values` (ordinal), `coordinates`, `values` combined with class "
        "identity (hybrid) or class name embeddings (embedding).",
    )
    values: dict[str, float] | tuple[float, ...] | None = Field(
        None,
        description="Numeric value of each class by name, for the ordinal and hybrid geometries. A "
        "list is allowed if the labels are numeric or `keep` defines their order.",
    )
    coordinates: dict[str, tuple[float, ...]] | tuple[tuple[float, ...], ...] | None = Field(
        None,
        description="Coordinates of each class for the ground cost, by name or in class order.",
    )
    matrix: str | None = Field(
        None,
        description="CSV or npy file with the class-by-class ground cost for the matrix geometry, "
        "either in class order or with class names as row and column headers.",
    )
    encoder: str | None = Field(
        None, description="Sentence encoder that embeds class names to compute class distances."
    )
    power: PositiveFloat = Field(1.0, description="Ground cost is class distance to this power.")
    normalize: bool = Field(True, description="Divide the ground cost by its largest entry.")
    keep: tuple[LabelName, ...] | None = Field(
        None, description="Classes to use, in order. Samples of other classes are dropped."
    )
    rename: dict[str, LabelName] = Field(
        {},
        description="Mapping from old to new class names. Classes given the same name are merged.",
    )
    override: tuple[LabelSetConfig, ...] = ()


class PartitionConfig(BaseConfig):
    """The IID or non-IID partitioning of the private data across clients."""

    by: Literal["source", "domain", "iid", "dirichlet", "shards", "quantity", "custom"] = Field(
        "iid",
        description="Partitioning scheme: one client per entry of `data.source` (the default for a "
        "list, unless `count` differs), one per domain, IID, Dirichlet label skew, a few "
        "classes per client (shards), or dataset sizes in the ratio 1:2:3:... (quantity). "
        "`fedkd.run` sets 'custom' when it is given a flwr-datasets partitioner.",
    )
    alpha: PositiveFloat | None = Field(
        None,
        description="Concentration of the Dirichlet partition. Smaller values are more non-IID.",
    )
    shards_per_client: PositiveInt = Field(
        2, description="Number of label-sorted shards that each client gets with `by = 'shards'`."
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
        return self


class ClientsConfig(BaseConfig):
    """The clients, each of which has private data and a teacher model."""

    count: PositiveInt = Field(description="Number of clients. Optional with one file per client.")
    partition: PartitionConfig = PartitionConfig()
    quorum: PositiveInt | None = Field(
        None,
        description="Number of clients that must reply for the run to continue. Defaults to all.",
    )
    names: tuple[str, ...] | None = Field(
        None, description="Domains to use as clients when partitioning by domain. Defaults to all."
    )
    evaluate_student: bool = Field(
        False,
        description="Send the first method's student to the clients for federated evaluation.",
    )

    @model_validator(mode="after")
    def _check_quorum_and_names(self) -> Self:
        if self.quorum is not None and self.quorum > self.count:
            message = f"$key is $value, but there are only {self.count} clients."
            raise ScenarioError(message, key="quorum", value=self.quorum)
        if self.names is not None:
            if self.partition.by != "domain":
                raise ScenarioError("$key only applies to a partition by domain.", key="names")
            if len(set(self.names)) != len(self.names) or len(self.names) != self.count:
                message = (
                    f"$key must list {self.count} distinct names to match `count`, got $value."
                )
                raise ScenarioError(message, key="names", value=list(self.names))
        return self


class BaseModelSpec(ExtensibleConfig):
    """Raw model settings, which ``fedkd.models`` validates later."""

    model: str | None = Field(None, description="Model type. Inherited if not set.")

    @property
    def settings(self) -> dict[str, Any]:
        """The model type and settings, as stored in ``client.json`` and ``client.toml``."""
        kind = {} if self.model is None else {"model": self.model}
        return {**(self.model_extra or {}), **kind}


class ModelSpec(BaseModelSpec):
    """The type and hyperparameters of a teacher or student model."""

    model: str = Field("bow", description="Model type, which determines the other valid keys.")


class TeacherOverride(OverrideConfig, BaseModelSpec):
    """Teacher settings that apply only to specific clients."""


class TeacherSpec(ModelSpec):
    """The teacher model of every client, unless overridden."""

    override: tuple[TeacherOverride, ...] = ()

    def for_client(self, index: int, name: str) -> ModelSpec:
        """Return the settings of one client's teacher."""
        settings = self.settings
        for override in self.override:
            # A transformer's hidden size is unrelated to that of a small classification head.
            models = {settings["model"], override.model}
            switches = "transformer" in models and models & {"bow", "encoder", "static"}
            if switches and override.applies_to(index, name):
                settings.pop("hidden_size", None)
            settings = apply_overrides(settings, [override], index, name)
        return ModelSpec(**settings)


class MethodSpec(ExtensibleConfig):
    """A distillation method. Each [[method]] table trains a separate student."""

    name: str = Field(description="Distillation method, which determines the other valid keys.")


class ReleaseConfig(BaseConfig):
    """The encoding of the predictions that clients send, and teacher bias estimation."""

    encoding: Encoding = Field(
        "float16",
        description="Wire format of the predicted probabilities. uint8 quantizes them to one byte, "
        "and top-k sends only the `top_k` largest per sample.",
    )
    top_k: PositiveInt = Field(8, description="Classes sent per sample with the top-k encoding.")
    num_bias_inputs: PositiveInt = Field(
        2000, description="Number of random texts used to estimate a teacher's class bias."
    )
    bias_estimator: Literal["mean", "argmax"] = Field(
        "mean",
        description="Estimate a teacher's class bias from its mean probabilities on random text "
        "(mean) or from its predicted class frequencies, as in KNOT's code (argmax).",
    )


class ModelResources(BaseConfig):
    """Resources that Ray reserves to train or query one model."""

    num_cpus: PositiveFloat | None = Field(
        None, description="CPU cores per model; may be below 1. Defaults to `run.threads` or 1."
    )
    num_gpus: Annotated[float, Field(ge=0)] | None = Field(
        None,
        description="GPUs per model: 0.25 puts four on one GPU. If the cluster has GPUs, the "
        "default is 1, except for bow, mlp, static, endpoint and predictions models.",
    )
    memory_gb: PositiveFloat | None = Field(None, description="Memory per model, in GB.")

    @model_validator(mode="after")
    def _check_fractions(self) -> Self:
        for key, value in (("num_cpus", self.num_cpus), ("num_gpus", self.num_gpus)):
            if value and (value < 1e-4 or (value > 1 and value % 1)):
                message = "$key is $value, but Ray requires a whole number or 0.0001 to 1."
                raise ScenarioError(message, key=key, value=value)
        return self


class ResourcesConfig(ModelResources):
    """The Ray cluster, and the resources that it reserves for each model."""

    address: str | None = Field(
        None,
        description="Ray cluster: HOST:PORT, 'auto' for the one that this machine has joined, or "
        "'local' to start Ray for this run. Defaults to $RAY_ADDRESS, or else 'local'.",
    )
    teacher: ModelResources = Field(ModelResources(), description="Overrides for teachers.")
    student: ModelResources = Field(
        ModelResources(), description="Overrides for students and baselines."
    )
    models: dict[str, ModelResources] = Field(
        {}, description="Overrides by model type, such as 'transformer'. These take precedence."
    )


class ExecutionConfig(RuntimeConfig):
    """Execution settings: hardware, backend, output directory, retries and parallelism."""

    backend: Backend = Field(
        "inline",
        description="Run the clients in this process (inline), as Ray tasks (ray) or "
        "in a deployment (remote).",
    )
    input_dir: str | None = Field(
        None, description="Base of relative input paths. Defaults to the scenario file's directory."
    )
    output_dir: str = Field(
        "runs", description="Results path, relative to the working directory, or an fsspec URL."
    )
    chunk_size: PositiveInt = Field(4096, description="Number of samples per prediction request.")
    max_retries: Annotated[int, Field(ge=0)] = Field(
        1, description="Maximum number of retries for a failed request to a client."
    )
    backoff: Annotated[float, Field(ge=0)] = Field(
        0.2, description="Delay before the first retry, in seconds. It doubles with each retry."
    )
    timeout: PositiveFloat = Field(
        600.0,
        description="Seconds that a client may stay silent or idle before its request fails. It "
        "does not limit the duration of training.",
    )
    baselines: bool = Field(
        True,
        description="Evaluate baselines: each teacher on the test set, and students trained on "
        "true labels. With thousands of clients, these take most of the run time.",
    )
    num_workers: PositiveInt = Field(
        1,
        description="Number of processes that train teachers and students in parallel with the "
        "inline backend. It does not affect the results.",
    )
    code_version: str | None = Field(
        None,
        description="Version of your teacher functions, method classes and partitioner. Results "
        "are only reused for the same version. By default, `fedkd.run` assumes they have changed.",
    )
    resources: ResourcesConfig = ResourcesConfig()

    @model_validator(mode="after")
    def _check_workers(self) -> Self:
        if self.num_workers > 1 and self.backend != "inline":
            message = f"$key must be 1 for the {self.backend!r} backend, got $value."
            hint = "On Ray, control parallelism with `run.resources`."
            raise ScenarioError(message, key="num_workers", value=self.num_workers, hint=hint)
        return self


def _given_keys(table: object) -> dict[str, Any] | None:
    """Copy the explicitly set keys of a table, or return None if it is not a table."""
    if isinstance(table, BaseConfig):
        return table.model_dump(by_alias=True, exclude_unset=True)
    return dict(table) if isinstance(table, dict) else None


class Scenario(BaseConfig):
    """The validated configuration of a federated distillation experiment."""

    name: FolderName = Field(description="Name of the scenario and of its results directory.")
    seeds: Annotated[tuple[Annotated[int, Field(ge=0)], ...], Field(min_length=1)] = Field(
        (0,), description="Random seeds. The scenario runs once per seed."
    )
    data: DataConfig
    labels: LabelsConfig = LabelsConfig()
    clients: ClientsConfig
    teacher: TeacherSpec = TeacherSpec()
    student: ModelSpec = Field(ModelSpec(), description="The model distilled from the teachers.")
    server: ServerConfig | None = Field(
        None, description="Labeled data on the server, and the server model trained on it."
    )
    rounds: RoundsConfig | None = Field(
        None,
        description="Multi-round co-distillation. Without this table, distillation is one-shot.",
    )
    topics: TopicsConfig | None = Field(
        None, description="Distill topic models instead of classifiers."
    )
    method: Annotated[tuple[MethodSpec, ...], Field(min_length=1)]
    baseline: tuple[BaselineConfig, ...] = Field(
        (), description="FedAvg and FedProx baselines to compare with (simulation only)."
    )
    plugins: tuple[str, ...] = Field(
        (), description="Python files with custom methods, mechanisms or models (simulation only)."
    )
    aggregation: AggregationConfig = Field(
        AggregationConfig(), description="Aggregation of teacher predictions into soft labels."
    )
    release: ReleaseConfig = ReleaseConfig()
    run: ExecutionConfig = ExecutionConfig()
    privacy: PrivacyConfig | None = Field(
        None,
        description="Differential privacy, secure aggregation and limits on what clients send.",
    )
    faults: FaultsConfig = FaultsConfig()
    adversary: tuple[AdversaryConfig, ...] = Field(
        (), description="Byzantine clients that poison their predictions (simulation only)."
    )
    sweep: SweepConfig | None = Field(None, description="Hyperparameter search for `fedkd sweep`.")

    @model_validator(mode="before")
    @classmethod
    def _default_to_one_client_per_source(cls, values: Any) -> Any:
        if not isinstance(values, dict):
            return values
        data, clients = _given_keys(values.get("data")), _given_keys(values.get("clients", {}))
        if data is None or clients is None:
            return values
        count = len(data["source"]) if isinstance(data.get("source"), list | tuple) else 1
        if count > 1 and clients.setdefault("count", count) == count:
            clients.setdefault("partition", {"by": "source"})
        if (_given_keys(clients.get("partition")) or {}).get("by") != "source":
            return values | {"clients": clients} if clients else values
        hint = "Remove it, or pool the sources with another `clients.partition.by`."
        if clients.setdefault("count", count) != count:
            message = f"$key is $value, but one client per source gives {count}."
            raise ScenarioError(message, key="clients.count", value=clients["count"], hint=hint)
        if (column := data.get("domain_column")) not in (None, "source"):
            message = "$key does not apply with one client per source."
            raise ScenarioError(message, key="data.domain_column", value=column, hint=hint)
        return values | {"data": data | {"domain_column": "source"}, "clients": clients}

    @model_validator(mode="after")
    def _check_seeds(self) -> Self:
        if len(set(self.seeds)) != len(self.seeds):
            raise ScenarioError("$key has duplicates: $value.", key="seeds", value=list(self.seeds))
        return self

    @model_validator(mode="after")
    def _check_domain_column(self) -> Self:
        if self.clients.partition.by == "domain" and self.data.domain_column is None:
            raise ScenarioError(
                "A partition by domain requires $key.",
                key="data.domain_column",
                code="missing_key",
                hint="Name the client column, or use `by = 'source'` for one file per client.",
            )
        return self

    @model_validator(mode="after")
    def _check_student(self) -> Self:
        for key in ("num_subclasses", "loss", "balance_classes"):
            if key in self.student.settings:
                message = (
                    "$key does not apply to students. Configure it in [teacher] or [[method]]."
                )
                raise ScenarioError(message, key=f"student.{key}", value=self.student.settings[key])
        return self

    @model_validator(mode="after")
    def _check_overridden_clients(self) -> Self:
        for key, client in self._overridden_clients():
            if isinstance(client, int) and not 0 <= client < self.clients.count:
                message = f"Client index $value in $key must be 0 to {self.clients.count - 1}."
                raise ScenarioError(message, key=key, value=client)
        return self

    @model_validator(mode="after")
    def _check_faults(self) -> Self:
        faults, count = self.faults, self.clients.count
        num_healthy = 0 if faults.clients is None else count - len(set(faults.clients))
        if faults.always_fails and num_healthy < (self.clients.quorum or count):
            message = "$key is $value, so too few clients can ever reply to reach `clients.quorum`."
            raise ScenarioError(message, key="faults.rate", value=faults.rate, hint="Try 0.2.")
        return self

    def check_clients(self, names: Sequence[str]) -> None:
        """Raise :class:`ScenarioError` if an override or fault names a client not in ``names``.

        Otherwise a typo in a privacy override would silently leave the client unprotected.
        """
        for key, client in self._overridden_clients():
            if isinstance(client, str) and client not in names:
                raise unknown_client_error(key, client, names)

    def _overridden_clients(self) -> Iterator[tuple[str, int | str]]:
        """Yield (key path, client) for each client listed in an override or in ``[faults]``."""
        overrides: dict[str, Sequence[OverrideConfig]] = {
            "labels.override": self.labels.override,
            "teacher.override": self.teacher.override,
            "privacy.override": self.privacy.override if self.privacy else (),
            "topics.teacher.override": self.topics.teacher.override if self.topics else (),
        }
        for table, entries in overrides.items():
            for index, override in enumerate(entries):
                yield from ((f"{table}.{index}.clients", client) for client in override.clients)
        yield from (("faults.clients", client) for client in self.faults.clients or ())

    @property
    def config_hash(self) -> str:
        """A 12-digit hex hash of all settings that can affect the results."""
        return config_hash(self.resolved_config())

    def resolved_config(self) -> dict[str, Any]:
        """Return every setting that can change a result, defaults included, as JSON values."""
        config = self.model_dump(mode="json", by_alias=True, exclude={"seeds", "run", "sweep"})
        unresolve_paths(config, self.run.input_dir)
        config["chunk_size"] = self.run.chunk_size  # DP noise is drawn per chunk
        config |= self.run.numerics.model_dump(exclude_defaults=True)
        if self.run.code_version is not None:
            config["code_version"] = self.run.code_version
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
    def needs_instance_weights(self) -> bool:
        """Whether any method uses instance weights and the privacy settings may allow them."""
        if self.privacy and not (self.privacy.override or self.privacy.permits_instance_weights):
            return False
        tables = [(method.model_extra or {}).get("aggregation", {}) for method in self.method]
        configs = [self.aggregation.for_method(AggregationConfig(**table)) for table in tables]
        return self.topics is None and any(c.instance_weights == "open-set" for c in configs)

    def folder(self, seed: int | None = None) -> Path:
        """Return the results directory of this configuration, or of one of its seeds."""
        base = local_output_dir(self.run.output_dir) / self.name / self.config_hash
        return base if seed is None else base / str(seed)
