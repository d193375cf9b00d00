"""The ``[data]`` and ``[labels]`` tables."""

from collections.abc import Mapping
from itertools import pairwise
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, Field, FiniteFloat, model_validator

from fedkd.config import BaseConfig, PositiveFloat, PositiveInt
from fedkd.errors import ScenarioError
from fedkd.transport.ground_cost import Geometry


def _check_edges(edges: tuple[float, ...]) -> tuple[float, ...]:
    if len(edges) < 3 or any(low >= high for low, high in pairwise(edges)):
        raise ValueError("must be three or more increasing numbers")
    return edges


BinEdges = Annotated[tuple[FiniteFloat, ...], AfterValidator(_check_edges)]
LabelName = Annotated[str, Field(coerce_numbers_to_str=True, min_length=1)]
SAMPLED_ORIGINS = ("synthetic", "schema")
DEFAULT_NUM_SAMPLED = 8000
TOP_UP_SIZE = 4000  # as many queries as one anchored round asks for
DEFAULT_TEST_SIZE = 0.2


class BaseTransferConfig(BaseConfig):
    """The unlabeled transfer set on which teachers are queried: public or synthetic samples."""

    from_: str | None = Field(
        None,
        alias="from",
        description="Dataset split to treat as public, or 'synthetic' to sample from the clients' "
        "summed statistics, or 'schema' to sample rows from the schema alone. The default is "
        "'synthetic', unless there is a `source`. "
        "No client gets the training samples that become public. Rows from the schema have no "
        "missing values, so write an absent amount as 0.",
    )
    source: str | None = Field(
        None, description="Separate dataset whose training split supplies the transfer set."
    )
    max_samples: PositiveInt | None = Field(
        None,
        description="Maximum number of samples to distill on. By default, all public samples or "
        "8,000 synthetic ones.",
    )

    @property
    def is_sampled(self) -> bool:
        """Whether the samples are drawn from a generator, so that none is real."""
        return self.from_ in SAMPLED_ORIGINS

    @property
    def num_sampled(self) -> int:
        """Number of samples to draw from a generator."""
        return self.max_samples or DEFAULT_NUM_SAMPLED


class TransferConfig(BaseTransferConfig):
    """The unlabeled samples on which classifiers are queried: public or synthetic ones."""

    generator: str | None = Field(
        None,
        description="The generator of a synthetic transfer set: 'table', 'embeddings', 'text', "
        "'hashed_text' or one from a plugin. By default, the first of these four that is suitable.",
    )
    num_augmented: Annotated[int, Field(ge=0, strict=True)] | None = Field(
        None,
        description="Maximum number of samples to derive from the public ones and add to them. "
        "Teachers predict these too, so they count toward uploads, quotas and PATE's budget. By "
        "default, anchored rounds and a table's private votes top up a small public set to 4,000 "
        "queries, except with images, fine-tuning or a function as a teacher. Up to 32 new texts "
        "mention each class whose name is a word, even in a large set. 0 turns that off. "
        "To turn it on in those cases, set about four per public sample.",
    )

    @property
    def split(self) -> str:
        """The split of ``data.source`` that public samples come from, if they do."""
        return "train" if self.source or self.is_sampled else self.from_ or "train"


class BaseReaderConfig(BaseConfig):
    """The columns and parsing options of a file of texts."""

    text_column: str = Field("text", description="Name of the text column.")
    label_column: str = Field("label", description="Name of the label column.")
    group_column: str | None = Field(
        None,
        description="Column that identifies a person with several rows, such as a patient ID. A "
        "group stays in one split and one client, and the column is never an input. In a "
        "deployed client's settings, false says that each row is another person.",
    )
    delimiter: Annotated[str, Field(min_length=1, max_length=1)] | None = Field(
        None, description="CSV delimiter. Detected from the first lines by default."
    )
    on_bad_rows: Literal["error", "drop"] = Field(
        "error",
        description="Whether malformed, empty or unlabeled rows raise an error or are dropped.",
    )


class ReaderConfig(BaseReaderConfig):
    """The columns and parsing options that a scenario and a ``client.toml`` have in common."""

    input_type: str | None = Field(
        None,
        description="What a sample is: 'text', 'pair', 'table', 'image', 'array' or a plugin's "
        "type. The default is 'text', except for arrays and image folders. "
        "An npz file's arrays count as images if they look like pixels. In Python, arrays with "
        "several axes do if any model is a 'cnn' or 'backbone'.",
    )
    input_columns: tuple[str, ...] = Field(
        (), description="Columns that make up a sample, in order. The default depends on the type."
    )
    schema_: str | None = Field(
        None,
        alias="schema",
        description="JSON file with the public Table Schema: each column's type, range or "
        "categories and missing-value codes, or the format of images. `fedkd init` drafts one. "
        "In a scenario, 'heart_disease' names that dataset's bundled schema.",
    )
    on_bad_cells: Literal["error", "repair"] | None = Field(
        None,
        description="Whether table cells that violate the schema raise an error, or are clipped "
        "to their range or count as missing, with a warning. Test rows are never clipped. The "
        "default is 'repair' with differential privacy or `on_bad_rows = 'drop'`.",
    )

    @model_validator(mode="before")
    @classmethod
    def _read_no_group(cls, values: Any) -> Any:
        """Let TOML, which has no null, state that there is no group column."""
        given = values.get("group_column") if isinstance(values, dict) else None
        return values | {"group_column": None} if given is False or given == "" else values

    @property
    def repairs_cells(self) -> bool:
        """Whether table cells that violate the schema are repaired rather than refused."""
        if self.on_bad_cells is None:
            return self.on_bad_rows == "drop"
        return self.on_bad_cells == "repair"


class BaseDataConfig(BaseReaderConfig):
    """The dataset that supplies the private, transfer and test samples."""

    source: str | tuple[str, ...] | dict[str, str] = Field(
        description="Dataset to load: a built-in name such as 'sklearn:digit-images', a file or "
        "directory, 'hub:owner/name[:configuration][@revision]', a list of these, or a table of "
        "files by split. `fedkd datasets` lists the datasets that are downloaded by name. "
        "A deployment with a synthetic transfer set needs none."
    )
    transfer: BaseTransferConfig = BaseTransferConfig()
    test_size: Annotated[float, Field(ge=0, lt=1)] = Field(
        DEFAULT_TEST_SIZE,
        description="Fraction of the training data held out if there is no test split. With 0, no "
        "test set is used and the run reports agreement with the teachers instead of accuracy.",
    )

    @property
    def has_test_set(self) -> bool:
        """Whether students are evaluated on true labels rather than against the teachers."""
        return self.test_size > 0 and self.has_source

    @property
    def has_test_scores(self) -> bool:
        """Whether the result has scores on true labels."""
        return self.has_test_set

    @property
    def has_source(self) -> bool:
        """Whether there is a dataset. Without one, only deployed clients have samples."""
        return self.source != ()

    @model_validator(mode="before")
    @classmethod
    def _allow_missing_source(cls, table: Any) -> Any:
        if not isinstance(table, Mapping):
            return table
        transfer = table.get("transfer")
        transfer = transfer if isinstance(transfer, Mapping) else {}
        is_sampled = transfer.get("from") in SAMPLED_ORIGINS
        return {"source": (), **table} if is_sampled or table.get("schema") else table


class DataConfig(ReaderConfig, BaseDataConfig):
    """The dataset that supplies a classifier's private, transfer and test samples."""

    transfer: TransferConfig = TransferConfig()
    labeled: bool = Field(
        True,
        description="Set to false to distill pretrained teachers on unlabeled texts. `source` is "
        "then the transfer set, and the classes come from `labels.keep` or the teachers. "
        "A coordinator that only has public samples sets it too. Without DP, such a job has one "
        "round unless `algorithm.name` is 'anchored'.",
    )
    domain_column: str | None = Field(
        None,
        description="Column that assigns each sample to a domain, such as a site, for partitioning "
        "by domain. 'source' uses the name of the sample's dataset.",
    )
    max_samples: PositiveInt | None = Field(
        None, description="Randomly subsample the training set to this size. Unlimited by default."
    )
    cv: Annotated[int, Field(ge=2, strict=True)] | None = Field(
        None,
        description="Number of cross-validation folds, each of which is one more simulation. The "
        "student then holds out no test set, and every score is out-of-fold. ε covers that student "
        "alone, not the folds. "
        "Folds are stratified by client and class, and keep groups together. A supplied test set "
        "stays unused.",
    )

    @property
    def has_test_set(self) -> bool:
        """Whether the run itself holds out labeled samples. With ``cv``, only its folds do."""
        return super().has_test_set and self.labeled and not self.cv

    @property
    def has_test_scores(self) -> bool:
        """Whether the result has scores on true labels, from a test set or out of fold."""
        return self.has_test_set or bool(self.cv)

    @property
    def discloses_samples(self) -> bool:
        """Whether the transfer set consists of training samples, which thereby become public."""
        return self.labeled and self.transfer.source is None and self.transfer.from_ == "train"

    @model_validator(mode="after")
    def _check_folds(self) -> Self:
        if self.cv and self.test_size not in (0, DEFAULT_TEST_SIZE):
            message = "$key = $value has no effect, since `data.cv` replaces the test set."
            raise ScenarioError(message, key="test_size", value=self.test_size, hint="Remove it.")
        return self


class LabelsConfig(BaseConfig):
    """The classes, and the ground cost of confusing one class with another."""

    geometry: Geometry | None = Field(
        None,
        description="Ground cost between classes: equal for all errors (onehot), a custom matrix, "
        "or the distance between `values` (ordinal), `coordinates`, `values` combined with class "
        "identity (hybrid) or class name embeddings (embedding). If unset, it is ordinal with "
        "`bins`, and otherwise onehot.",
    )
    bins: BinEdges | None = Field(
        None,
        description="Bin edges of a continuous target. The bins become classes with an ordinal "
        "ground cost, and their `values`, by default the midpoints, give the expected value.",
    )
    drafted: bool = Field(
        False,
        description="Whether `bins` and their `values` were drafted from private rows, as by "
        "`fedkd init`. A job with DP refuses those.",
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
        None,
        description="Classes to use, in order. Samples of other classes are dropped. A marker "
        "such as -1, 'unlabeled' or, beside numbers or a table's two classes, 'Unknown' counts as "
        "a missing label unless it is listed here.",
    )
    rename: dict[str, LabelName] = Field(
        {},
        description="Mapping from old to new class names. Classes given the same name are merged.",
    )
    original: dict[str, bool] | dict[str, int] | dict[str, float] | dict[str, str] = Field(
        {},
        description="What a student's `predict` returns for each class name, such as the string "
        "'1' instead of the number. It must list every class. `fedkd.fit` sets it where needed.",
    )
    pos_label: LabelName | bool | None = Field(
        None,
        description="The positive class among two, to which thresholds, coefficients and risk "
        "metrics refer. The default is the second class, unless the first is rare (under 30%).",
    )
    min_frequency: Annotated[float, Field(gt=0, le=0.5)] | None = Field(
        None,
        description="A public estimate of the rarest class's share of all samples, for the "
        "forecast of a DP run. The default assumes a fifth of an even share.",
    )

    @property
    def resolved_geometry(self) -> Geometry:
        """The value of ``geometry``, or else "ordinal" for bins and "onehot" for other classes."""
        return self.geometry or ("ordinal" if self.bins else "onehot")

    @model_validator(mode="after")
    def _check_bins(self) -> Self:
        keys = [key for key in ("keep", "rename", "coordinates") if getattr(self, key)]
        if self.geometry in ("coordinates", "embedding"):
            keys.append("geometry")
        if self.bins and keys:
            message = "$key cannot be $value, since `labels.bins` defines and places the classes."
            raise ScenarioError(
                message, key=keys[0], value=getattr(self, keys[0]), hint="Remove the key."
            )
        return self
