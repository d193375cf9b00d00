"""The server's labeled data, which is disjoint from the test, transfer and client data."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from fedkd.data.catalog.recipes import unknown_name_error
from fedkd.data.checks.quality_checks import find_duplicates
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.samples import Samples, concat_datasets, format_truncated
from fedkd.data.server_config import ServerConfig
from fedkd.data.split.corpus import Corpus, load_labeled
from fedkd.data.split.transfer import TransferSplit, unique_indices, whole_groups
from fedkd.data.types.image_paths import refuse_image_paths
from fedkd.data.types.spec import InputSpec
from fedkd.errors import DataError, Notice

VALIDATION_FRACTION = 0.25


@dataclass(frozen=True)
class ServerDataset:
    """The server's labeled samples.

    Attributes:
        train: Training set of the server model. Empty if that model is pretrained.
        validation: Validation set for model selection, which no model is trained on.
    """

    train: Samples
    validation: Samples

    @property
    def samples(self) -> Samples:
        """All samples, those for validation first."""
        return concat_datasets([self.validation, self.train])

    def write(self, folder: Path) -> None:
        """Write both splits to a directory as JSON Lines."""
        self.train.write(folder / "train.jsonl")
        self.validation.write(folder / "validation.jsonl")

    @classmethod
    def read(cls, folder: Path) -> ServerDataset:
        """Load a dataset saved with :meth:`write`."""
        return cls(Samples.read(folder / "train.jsonl"), Samples.read(folder / "validation.jsonl"))


@dataclass(frozen=True)
class ServerSplit:
    """The server's dataset, the training samples left for the clients, and any warnings."""

    dataset: ServerDataset
    private: Samples
    warnings: tuple[str, ...]


def split_server_data(
    corpus: Corpus,
    transfer_split: TransferSplit,
    data: DataConfig,
    labels_config: LabelsConfig,
    server: ServerConfig,
    *,
    seed: int,
) -> ServerSplit:
    """Sample the server's labeled data by content hash, and remove it from the private data.

    Args:
        corpus: All splits of the scenario's data.
        transfer_split: The transfer set, which the server's data avoids, and the private data.
        data: The ``[data]`` settings, which name the columns of a separate source.
        labels_config: The ``[labels]`` settings, which rename and filter its classes.
        server: The source or split, domain and maximum size of the server's data.
        seed: Seed for the sample.

    Raises:
        DataError: If the split or domain does not exist, or has fewer samples than classes.
    """
    train = corpus.splits["train"]
    if not server.has_samples:
        empty = train.select([])
        return ServerSplit(ServerDataset(empty, empty), transfer_split.private, ())
    if server.source is not None:
        spec = InputSpec.of(train.inputs)
        table = corpus.class_table.with_classes(corpus.class_names)
        candidates, load_warnings = load_labeled(
            server.source, data, labels_config, table, spec, server=server
        )
        refuse_image_paths(candidates.inputs, "server.source")
        origin = "`server.source`"
        warnings = [*load_warnings, *_find_conflicting_labels(candidates)]
    elif server.from_ == "test" or server.from_ not in corpus.splits:
        splits = [split for split in corpus.splits if split != "test"]
        raise unknown_name_error("non-test split", "server.from", server.from_, splits)
    else:
        candidates = corpus.splits[server.from_]
        origin = repr(server.from_)
        warnings = []
    if server.domain is not None:
        candidates = _select_domain(candidates, server.domain)
    excluded = {"the test set": corpus.reserved, "the transfer set": transfer_split.transfer}
    pool, overlaps = unique_indices(candidates, seed, excluded, "server")
    for other, overlap in overlaps.items():
        if not (candidates is train and other == "the transfer set"):
            message = f"{overlap} samples of {origin} are in {other}, so the server skips them."
            warnings.append(
                Notice(message, code="server_data_overlap", shareable=True, count=overlap)
            )
    samples = candidates.select(pool[: whole_groups(candidates, pool, server.max_samples)])
    if len(samples) < len(corpus.class_names):
        message = f"The server has only $value samples for {len(corpus.class_names)} classes."
        hint = "Increase `server.max_samples`, or use a larger split. Samples that are also in "
        hint += "the test set or the transfer set do not count, so remove them there."
        raise DataError(message, key="server.max_samples", value=len(samples), hint=hint)
    private = transfer_split.private.without(samples)
    if server.source is not None or server.from_ != "train":
        overlap = len(transfer_split.private) - len(private)
        if overlap:
            message = f"Dropped {overlap} private samples that also occur in the server's data."
            warnings.append(
                Notice(message, code="private_server_overlap", shareable=True, count=overlap)
            )
    missing = [name for label, name in enumerate(corpus.class_names) if label not in samples.label]
    if missing:
        message = f"The server has no samples of these classes: {format_truncated(missing)}."
        warnings.append(
            Notice(message, code="server_missing_classes", shareable=True, classes=missing)
        )
    return ServerSplit(_hold_out(samples, server), private, tuple(warnings))


def _hold_out(samples: Samples, server: ServerConfig) -> ServerDataset:
    """Divide the server's samples into a training and a validation set, between two groups."""
    fraction = VALIDATION_FRACTION if server.model_path is None else 1
    num_val = max(1, round(fraction * len(samples)))
    while 0 < num_val < len(samples.group) and samples.group[num_val - 1] == samples.group[num_val]:
        num_val += 1
    if samples.group and num_val == len(samples) and server.model_path is None:
        message = "$key is $value, which gives too few groups for both training and validation."
        raise DataError(
            message, key="server.max_samples", value=server.max_samples, hint="Increase it."
        )
    return ServerDataset(
        samples.select(range(num_val, len(samples))), samples.select(range(num_val))
    )


def find_server_only_classes(
    dataset: ServerDataset, private: Sequence[Samples], names: Sequence[str]
) -> list[str]:
    """Warn if the server's data has classes that no client has."""
    labels = {*dataset.train.label.tolist(), *dataset.validation.label.tolist()}
    exclusive = sorted(labels.difference(*(client.label.tolist() for client in private)))
    classes = [names[i] for i in exclusive]
    message = f"Only the server has these classes: {format_truncated(classes)}."
    return (
        [Notice(message, code="server_only_classes", shareable=True, classes=classes)]
        if exclusive
        else []
    )


def _find_conflicting_labels(samples: Samples) -> list[Notice]:
    """Warn about duplicates that disagree. Others do no harm, since the server keeps one copy."""
    found = (notice for notice in find_duplicates(samples) if notice.code == "conflicting_labels")
    return [Notice(f"In `server.source`: {text}", text.code, **text.details) for text in found]


def _select_domain(dataset: Samples, domain: str) -> Samples:
    index = [row for row, name in enumerate(dataset.domain) if name == domain]
    if not index:
        domains = sorted({name for name in dataset.domain if name})
        error = unknown_name_error("domain in the server's data", "server.domain", domain, domains)
        if not domains:
            error.hint = "Set `data.domain_column`."
        raise error
    return dataset.select(index)
