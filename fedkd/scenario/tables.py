"""The scenario: one TOML file as frozen, validated values."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import Field, model_validator

from fedkd.errors import ScenarioError, expected, one_of
from fedkd.registry import plugin_digest
from fedkd.scenario.adversaries import Adversary
from fedkd.scenario.base import (
    Count,
    FolderName,
    Fraction,
    Frozen,
    OpenTable,
    OverrideTable,
    Positive,
    lay_over,
)
from fedkd.scenario.config_hash import config_hash, with_defaults
from fedkd.scenario.faults import Faults
from fedkd.scenario.privacy import MECHANISMS, Privacy
from fedkd.scenario.rounds import Rounds
from fedkd.scenario.server import ServerData
from fedkd.scenario.sweep import SweepSettings
from fedkd.scenario.targets import Combination
from fedkd.scenario.topics import Topics

Encoding = Literal["float16", "float32", "uint8", "top-k"]
Geometry = Literal["onehot", "ordinal", "coordinates", "hybrid", "embedding", "matrix"]
Solver = Literal["auto", "sinkhorn", "geomloss_compat"]
Backend = Literal["inline", "ray", "remote"]
LabelName = Annotated[str, Field(coerce_numbers_to_str=True, min_length=1)]


class Transfer(Frozen):
    """Where the public, unlabelled transfer set comes from."""

    from_: str = Field("train", alias="from", description="split of data.source to draw rows from")
    source: str | None = Field(
        None, description="another source, whose training split is used instead of `from`"
    )
    rows: Count | None = Field(None, description="number of rows at most; all of them when absent")
    delivery: Literal["local", "server"] = Field(
        "local", description="parties have the set on their disks, or the server sends it in blocks"
    )


class Data(Frozen):
    """The texts and labels that parties are given, and the public texts."""

    source: str | tuple[str, ...] | dict[str, str] = Field(
        description="name of a known data set such as 'generated:moods'; a file or folder; "
        "'hub:owner/name@revision'; a list of these; or a table of files by split"
    )
    text: str = Field("text", description="column that holds the texts")
    label: str = Field("label", description="column that holds the labels")
    domain: str | None = Field(
        None, description="column that holds a row's domain; 'source' takes the name of its source"
    )
    transfer: Transfer = Transfer()
    test: Fraction = Field(
        0.2, description="share of the training rows held out for testing if there is no test split"
    )
    rows: Count | None = Field(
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
    context: Annotated[int, Field(ge=0)] = Field(
        0, description="utterances that are read behind each, the last ones before it first"
    )
    dialogue: str = Field("dialogue_id", description="column that names a dialogue (context)")
    turn: str = Field("utterance_id", description="column of the number in a dialogue (context)")

    @model_validator(mode="after")
    def _check_context(self) -> Self:
        if self.context and self.transfer.source is None and self.transfer.from_ == "train":
            relation = (
                "be 0 where transfer rows are drawn from private dialogues, and would tell them"
            )
            remedy = "transfer = { from = 'validation' }, or another source"
            raise ValueError(expected("context", self.context, relation, remedy))
        return self


class Labels(Frozen):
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
    power: Positive = Field(1.0, description="the cost is the distance to this power")
    normalise: bool = Field(True, description="divide the cost by its largest entry")
    keep: tuple[LabelName, ...] | None = Field(
        None, description="names of the labels that are used; rows with others are dropped"
    )
    rename: dict[str, LabelName] = Field(
        {}, description="new names by old ones; equal new names merge"
    )


class Partition(Frozen):
    """How the private rows are dealt to the parties."""

    by: Literal["domain", "iid", "dirichlet", "shards", "quantity"] = Field(
        "iid",
        description="a party for each domain; alike at random (iid); label shares drawn from a "
        "Dirichlet distribution; few labels each (shards); sizes in proportion 1:2:3… (quantity)",
    )
    alpha: float | None = Field(
        None, description="concentration of the Dirichlet distribution; smaller is more skewed"
    )
    shards: Count = Field(
        2, description="pieces of the rows sorted by label that each party gets (shards)"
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


class Parties(Frozen):
    """The parties, each with private rows and a teacher of its own."""

    count: Count = Field(description="number of parties")
    partition: Partition = Partition()
    quorum: Count | None = Field(
        None, description="number of parties that must answer for the run to go on; all when absent"
    )
    names: tuple[str, ...] | None = Field(
        None, description="domains that take part, if not all of them (partition by domain)"
    )
    measure_student: bool = Field(
        False,
        description="the first method's student goes down to the parties, which measure it on test "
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


class ModelTable(OpenTable):
    """Settings of a model, as written; ``fedkd.models`` validates them."""

    model: str | None = Field(None, description="another kind of model")

    @property
    def settings(self) -> dict[str, Any]:
        """Settings and kind, as ``party.json`` and ``party.toml`` hold them."""
        kind = {} if self.model is None else {"model": self.model}
        return {**(self.model_extra or {}), **kind}


class ModelSpec(ModelTable):
    """A teacher or a student."""

    model: str = Field("bow", description="kind of model; the keys of each are listed below")


class TeacherOverride(OverrideTable, ModelTable):
    """Other settings for the teachers of some parties."""


class TeacherSpec(ModelSpec):
    """The parties' teachers, which are alike but for overrides."""

    override: tuple[TeacherOverride, ...] = ()

    def for_party(self, index: int, name: str) -> ModelSpec:
        """Return the settings of one party's teacher."""
        return ModelSpec(**lay_over(self.settings, self.override, index, name))


class MethodSpec(OpenTable):
    """A distillation method; each [[method]] trains a student of its own."""

    name: str = Field(description="name of the method; the keys of each are listed below")


class ReleaseSettings(Frozen):
    """How a party's answers are stored when they leave it."""

    encoding: Encoding = Field(
        "float16",
        description="number format of probabilities; uint8 rounds them to bytes, top-k keeps the "
        "largest of a row",
    )
    top: Count = Field(8, description="labels of a row that are kept (top-k)")
    bias_inputs: Count = Field(
        2000, description="random texts that measure a teacher's bias (method weights = 'bias')"
    )
    bias: Literal["mean", "argmax"] = Field(
        "mean",
        description="a teacher's bias is its mean probabilities, or how often each label comes "
        "first, as in the code of KNOT",
    )


class Resources(Frozen):
    """What a party may use while it works (backend 'ray')."""

    cpus: Positive = Field(1.0, description="cores for a party; 0.5 puts two parties on a core")
    gpus: Annotated[float, Field(ge=0)] = Field(
        0.0, description="GPUs for a party; 0.25 puts four parties on a GPU"
    )
    memory: Positive | None = Field(None, description="memory for a party, in GB")
    address: str | None = Field(
        None, description="host:port of a running Ray cluster; this machine when absent"
    )


class Run(Frozen):
    """Where and how the scenario runs."""

    backend: Backend = Field(
        "inline",
        description="all parties in this process; in Flower's simulation on Ray; on real machines",
    )
    out: str = Field("runs", description="folder for results, from the current directory")
    block_rows: Count = Field(4096, description="rows that a party is asked for in one request")
    retries: Annotated[int, Field(ge=0)] = Field(
        1, description="how often a request that failed is made again"
    )
    backoff: Annotated[float, Field(ge=0)] = Field(
        0.2, description="seconds before the first repetition; doubled before each further one"
    )
    deadline: Positive = Field(600.0, description="seconds that a request may take")
    references: bool = Field(
        True,
        description="measure what students are compared with: every teacher on the test set, and "
        "students on true labels; off saves most of the time with thousands of parties",
    )
    workers: Count = Field(
        1,
        description="processes that train parties and students side by side (backend inline); "
        "results are the same for any number",
    )
    resources: Resources = Resources()

    @model_validator(mode="after")
    def _check_workers(self) -> Self:
        if self.workers > 1 and self.backend != "inline":
            relation = f"be 1 for backend = {self.backend!r}, which places parties itself"
            raise ValueError(expected("workers", self.workers, relation, "run.resources"))
        return self


class Scenario(Frozen):
    """One scenario file."""

    name: FolderName = Field(description="name of the scenario and of its folder of results")
    seeds: Annotated[tuple[Annotated[int, Field(ge=0)], ...], Field(min_length=1)] = Field(
        (0,), description="random seeds; the whole scenario runs once for each"
    )
    data: Data
    labels: Labels = Labels()
    parties: Parties
    teacher: TeacherSpec = TeacherSpec()
    student: ModelSpec = Field(ModelSpec(), description="The model that all teachers teach.")
    server: ServerData | None = Field(
        None, description="Labelled rows that the server has of its own, and what they are for."
    )
    rounds: Rounds | None = Field(
        None, description="With this table, parties learn from each other's answers, in rounds."
    )
    topics: Topics | None = Field(
        None, description="With this table, parties and student have topic models, not classifiers."
    )
    method: Annotated[tuple[MethodSpec, ...], Field(min_length=1)]
    plugins: tuple[str, ...] = Field(
        (),
        description="Python files with methods, privacy mechanisms and models of your own; in "
        "simulations only",
    )
    targets: Combination = Field(
        Combination(), description="How the teachers' answers become the students' targets."
    )
    release: ReleaseSettings = ReleaseSettings()
    run: Run = Run()
    privacy: Privacy | None = Field(
        None, description="What may leave the parties, and how it is protected."
    )
    faults: Faults = Faults()
    adversary: tuple[Adversary, ...] = Field(
        (), description="Parties that answer wrongly on purpose; in simulations only."
    )
    sweep: SweepSettings | None = Field(
        None, description="Settings that `fedkd sweep` tries one after the other, or side by side."
    )

    @model_validator(mode="after")
    def _check_seeds(self) -> Self:
        if len(set(self.seeds)) != len(self.seeds):
            raise ValueError(expected("seeds", list(self.seeds), "differ", "dropping the repeats"))
        return self

    @model_validator(mode="after")
    def _check_domain_column(self) -> Self:
        if self.parties.partition.by == "domain" and self.data.domain is None:
            raise ScenarioError(
                "A partition by domain requires $key.",
                key="data.domain",
                code="missing_key",
                hint="Set it to the column that holds the domain.",
            )
        return self

    @model_validator(mode="after")
    def _check_student(self) -> Self:
        for key in ("subclasses", "loss", "class_weights"):
            if key in self.student.settings:
                value, remedy = self.student.settings[key], f"[teacher] {key}, or the method's own"
                raise ValueError(expected(f"student.{key}", value, "be absent", remedy))
        return self

    @model_validator(mode="after")
    def _check_overridden_parties(self) -> Self:
        for key, party in self._overridden_parties():
            if isinstance(party, int) and not 0 <= party < self.parties.count:
                relation = f"be below parties.count={self.parties.count}"
                raise ValueError(expected(key, party, relation, "a party number from 0"))
        return self

    @model_validator(mode="after")
    def _check_faults(self) -> Self:
        faults, count = self.faults, self.parties.count
        spared = 0 if faults.parties is None else count - len(set(faults.parties))
        if faults.spoils_all and spared < (self.parties.quorum or count):
            relation = f"leave parties.quorum={self.parties.quorum or count} parties a whole reply"
            raise ValueError(expected("faults.rate", faults.rate, relation, "rate = 0.2"))
        return self

    def check_parties(self, names: Sequence[str]) -> None:
        """Raise :class:`ScenarioError` for tables about a party that is none of ``names``.

        They would hold for nobody, and the party that was meant would stay unprotected.
        """
        for key, party in self._overridden_parties():
            if isinstance(party, str) and party not in names:
                relation = "name a party of this scenario"
                raise ScenarioError(expected(key, party, relation, one_of(party, names)))

    def _overridden_parties(self) -> Iterator[tuple[str, int | str]]:
        """Yield every party that differs from the others, with the key that names it."""
        overrides: dict[str, Sequence[OverrideTable]] = {
            "teacher.override": self.teacher.override,
            "privacy.override": self.privacy.override if self.privacy else (),
            "topics.teacher.override": self.topics.teacher.override if self.topics else (),
        }
        for table, rows in overrides.items():
            for number, override in enumerate(rows):
                yield from ((f"{table}.{number}.parties", party) for party in override.parties)
        yield from (("faults.parties", party) for party in self.faults.parties or ())

    @property
    def config_hash(self) -> str:
        """Twelve hex digits that name everything which can change a result."""
        return config_hash(self.resolved_config())

    def resolved_config(self) -> dict[str, Any]:
        """Return every setting that can change a result, defaults included, as JSON values."""
        config = self.model_dump(mode="json", by_alias=True, exclude={"seeds", "run", "sweep"})
        config["block_rows"] = self.run.block_rows  # noise is drawn per block
        config["plugins"] = [plugin_digest(file) for file in self.plugins]
        privacy = config["privacy"]
        for policy in (privacy, *privacy["override"]) if privacy else ():
            if policy["mechanism"]:
                policy["mechanism"] = with_defaults(policy["mechanism"], MECHANISMS)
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
        tables = [(method.model_extra or {}).get("targets", {}) for method in self.method]
        combinations = [self.targets.for_method(Combination(**table)) for table in tables]
        return any(c.abstain == "density-ratio" for c in combinations)

    def folder(self, seed: int | None = None) -> Path:
        """Return the folder of this configuration's results, or of one seed's."""
        base = Path(self.run.out) / self.name / self.config_hash
        return base if seed is None else base / str(seed)
