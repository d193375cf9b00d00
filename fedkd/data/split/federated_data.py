"""Splitting of a corpus into private client datasets, server data and a public transfer set."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.session import current_session
from fedkd.columns.cells import Coded
from fedkd.data.checks.label_checks import LEAK
from fedkd.data.checks.quality_checks import find_similar_names
from fedkd.data.class_table import NO_CLASSES, ClassTable
from fedkd.data.clients_config import ClientsConfig
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.readers.sources import resolve_sources
from fedkd.data.samples import Samples, concat_datasets, format_truncated
from fedkd.data.schema import DataSchema
from fedkd.data.server_config import ServerConfig
from fedkd.data.split.corpus import Corpus, load_corpus
from fedkd.data.split.exposure import describe_exposure, find_seen
from fedkd.data.split.holdout import History
from fedkd.data.split.independent import find_time_order
from fedkd.data.split.keys import derive_keys, describe_keys
from fedkd.data.split.partition import ClientPartition, partition
from fedkd.data.split.server_data import ServerDataset, find_server_only_classes, split_server_data
from fedkd.data.split.transfer import split_transfer_set
from fedkd.data.types.table import TableRows
from fedkd.errors import DataError, Notice, rescope_error_key

MAX_CACHED_SAMPLES = 100_000


@dataclass(frozen=True)
class PublicSets:
    """The public data that a deployed server loads for a job.

    ``test`` is the student's test set. See :class:`FederatedData` for the other attributes.
    """

    class_names: tuple[str, ...]
    values: tuple[float, ...] | None
    coordinates: dict[str, tuple[float, ...]] | None
    transfer: Samples
    test: Samples
    warnings: tuple[str, ...]
    num_augmented: int = 0
    is_sampled: bool = False
    signal_to_noise: float | None = 0.0


@dataclass(frozen=True)
class ClientDataset:
    """One client's private training set and its similarly distributed test set.

    Attributes:
        fold_keys: With ``data.cv``, the split key of each training sample. They come from before
            the partition, which may deal the samples of one recording to several clients.
        test_keys: The split key of each test sample, if any keys were derived.
        exposure: Each test sample's kind in :mod:`fedkd.data.split.exposure`.
    """

    name: str
    train: Samples
    test: Samples
    fold_keys: tuple[str, ...] = ()
    test_keys: tuple[str, ...] = ()
    exposure: tuple[int, ...] = ()

    def select_tests(self, rows: Int64Array) -> ClientDataset:
        """Return this client with only the test samples at these indices."""
        return replace(
            self,
            test=self.test.select(rows),
            test_keys=_select(self.test_keys, rows),
            exposure=_select(self.exposure, rows),
        )


@dataclass(frozen=True)
class FederatedData:
    """All datasets of a simulated federation.

    Attributes:
        class_names: Class names, in label order.
        values: Ordinal value of each class, if the sources declare them.
        coordinates: Coordinates of each class by name, if the sources declare them.
        clients: Client datasets, ordered by client index.
        transfer: The public transfer set. Its true labels are only used for baselines.
        warnings: Warnings about dropped samples and data quality.
        server: The server's labeled data, or None without a ``[server]`` table.
        num_augmented: Number of augmented samples at the end of ``transfer``.
        text_loss: How much text each model loses, unless it is enough for a warning.
        sites: All labeled samples by domain or source, before any split, for the coverage check.
        is_sampled: Whether the transfer set will be drawn from a generator during the run.
            ``transfer`` then has as many placeholders, for checks and forecasts only.
        has_drafted_schema: Whether the run completed the schema from the clients' training sets.
        has_given_test_set: Whether a source has its own test split, rather than a random one.
        uses_dp: Whether any client has DP, under which no sample may affect another's split.
        signal_to_noise: What the clients' sizes and budgets give as ``Facts.signal_to_noise``.
        class_table: The numbers and other names by which the user knows the classes.
        brought: What each brought teacher needs at its site, by client, once it is checked.
        inferred_classes: The number of people of each class that nothing but their rows declares.
        ordered_domains: The domains whose time series are split sample by sample, as under DP.
    """

    class_names: tuple[str, ...]
    values: tuple[float, ...] | None
    coordinates: dict[str, tuple[float, ...]] | None
    clients: tuple[ClientDataset, ...]
    transfer: Samples
    warnings: tuple[str, ...]
    server: ServerDataset | None = None
    num_augmented: int = 0
    text_loss: tuple[str, ...] = ()
    sites: Mapping[str, Samples] = field(default_factory=dict, compare=False)
    is_sampled: bool = False
    has_drafted_schema: bool = False
    has_given_test_set: bool = False
    uses_dp: bool = False
    signal_to_noise: float | None = 0.0
    class_table: ClassTable = NO_CLASSES
    brought: Mapping[str, Any] = field(default_factory=dict, compare=False)
    inferred_classes: Mapping[str, int] = field(default_factory=dict, compare=False)
    ordered_domains: frozenset[str] = frozenset()

    def with_drafted_schema(self, schema: DataSchema) -> FederatedData:
        """Read all tables with a schema that was drafted from the clients' training sets.

        Other rows keep any values outside its ranges and categories, as in predictions.
        """

        def convert(samples: Samples) -> Samples:
            assert isinstance(samples.inputs, TableRows)
            return replace(samples, inputs=samples.inputs.apply(schema)[0].sharing(samples.inputs))

        server = self.server
        if server is not None:
            server = ServerDataset(convert(server.train), convert(server.validation))
        return replace(
            self,
            clients=tuple(
                replace(client, train=convert(client.train), test=convert(client.test))
                for client in self.clients
            ),
            transfer=convert(self.transfer),
            server=server,
            sites={name: convert(samples) for name, samples in self.sites.items()},
            has_drafted_schema=True,
        )

    def with_coverage(self, notes: Sequence[Notice]) -> FederatedData:
        """Add the results of :func:`fedkd.models.coverage.check_coverage`."""
        found = (*self.warnings, *(note for note in notes if note.code))
        # Only the first warnings are shown, and a leak makes all scores meaningless.
        warnings = tuple(sorted(found, key=lambda text: getattr(text, "code", "") != LEAK.code))
        return replace(self, warnings=warnings, text_loss=tuple(n for n in notes if not n.code))


def split_federation(
    data: DataConfig,
    labels_config: LabelsConfig,
    clients: ClientsConfig,
    seed: int,
    server: ServerConfig | None = None,
    *,
    uses_dp: bool = False,
    known_classes: ClassTable = NO_CLASSES,
    history: History | None = None,
) -> FederatedData:
    """Load a scenario's data, select the transfer set and partition the rest across clients.

    The result is deterministic and cached until an input file changes. Do not modify its arrays.

    Args:
        data: The ``[data]`` settings, which name the sources and their columns.
        labels_config: The ``[labels]`` settings, which rename and filter classes.
        clients: The number of clients and their partitioning scheme.
        seed: Seed for all splits and the partition.
        server: The settings of the server's labeled data, if it has any.
        uses_dp: Whether any client has DP, under which no sample may affect another's split.
        known_classes: The classes of a parent, which remain even if no source has them.
        history: Which samples the earlier students of an update have seen. It must be hashable.

    Raises:
        DataError: If a source, column, class or client does not match the configuration.
    """
    sources = resolve_sources(data.source)
    others = {
        "data.transfer.source": data.transfer.source,
        "server.source": None if server is None else server.source,
    }
    for key, other in others.items():
        with rescope_error_key("data.source", key):
            sources += () if other is None else resolve_sources(other)
    files = tuple(source.file_stats() for source in sources)
    schema = DataSchema.read(data.schema_) if data.schema_ else None
    environment = (str(Path.cwd()), files, schema, current_session().partition)
    tables = (data, labels_config, clients, server)
    texts = tuple(None if t is None else t.model_dump_json(by_alias=True) for t in tables)
    return _split(
        texts, seed, environment, uses_dp=uses_dp, known_classes=known_classes, history=history
    )


def forget_large_splits(federation: FederatedData) -> None:
    """Empty the cache of :func:`split_federation` if it would keep much memory during a run."""
    if sum(len(client.train) for client in federation.clients) > MAX_CACHED_SAMPLES:
        forget_splits()


def forget_splits() -> None:
    """Make :func:`split_federation` read its sources again."""
    _split.cache_clear()


@lru_cache(maxsize=4)
def _split(
    tables: tuple[str | None, ...],
    seed: int,
    environment: object,
    *,
    uses_dp: bool,
    known_classes: ClassTable,
    history: History | None,
) -> FederatedData:
    """Build a federation from JSON-encoded configs. ``environment`` is only a cache key."""
    data = DataConfig.model_validate_json(str(tables[0]))
    labels = LabelsConfig.model_validate_json(str(tables[1]))
    clients = ClientsConfig.model_validate_json(str(tables[2]))
    server = None if tables[3] is None else ServerConfig.model_validate_json(tables[3])
    corpus = load_corpus(
        data,
        labels,
        seed,
        server,
        uses_dp=uses_dp,
        known_classes=known_classes,
        history=history,
    )
    transfer_split = split_transfer_set(corpus, data, seed)
    server_data = None
    private = transfer_split.private
    warnings = list(transfer_split.warnings)
    if server is not None:
        server_split = split_server_data(corpus, transfer_split, data, labels, server, seed=seed)
        server_data = server_split.dataset
        private = server_split.private
        if not len(private):  # checked here because only simulations need private data
            message = "The server's data leaves no training samples for the sites. Lower $key."
            hint = f"Try {max(1, len(transfer_split.private) // 4)}."
            raise DataError(message, key="server.max_samples", value=server.max_samples, hint=hint)
        warnings += server_split.warnings
    test = corpus.splits["test"]
    if clients.partition.by == "source":
        clients = clients.model_copy(update={"names": source_names(data, private)})
    partitions = partition(private, test, clients, seed)
    fold_keys, notices = _fold_keys(private) if data.cv and not uses_dp else ((), [])
    warnings += notices
    ordered = find_time_order([private]) if data.cv and uses_dp else corpus.ordered_domains
    trained = [private, server_data.samples] if server_data else [private]
    is_seen = find_seen(test, trained, finds_near=_splits_near_copies(corpus, data, dp=uses_dp))
    exposure = describe_exposure(test, np.array(corpus.is_held_out, bool), is_seen, ordered)
    datasets = tuple(
        ClientDataset(
            part.name,
            private.select(part.train),
            test.select(part.test),
            _select(fold_keys, part.train),
            _select(corpus.test_keys, part.test),
            _select(exposure, part.test),
        )
        for part in partitions
    )
    if clients.label_shifts:
        datasets = tuple(
            _shift_labels(client, shift, len(corpus.class_names))
            for client, shift in zip(datasets, clients.label_shifts, strict=True)
        )
    if len(test) and not any(len(client.test) for client in datasets):
        domains = format_truncated(sorted(set(test.domain)))
        message = f"No site has test samples: their domains in $key are {domains or 'empty'}."
        hint = "Use the same domains in the training and test sets."
        raise DataError(message, key="data.domain_column", value=data.domain_column, hint=hint)
    if clients.partition.by == "domain":
        hint = "Use one spelling in the data to make them one site."
        warnings += find_similar_names("domains", sorted(set(private.domain)), hint)
        expected = {*private.domain, "", None if server is None else server.domain}
        empty = sorted({*corpus.splits["train"].domain, *test.domain} - expected)
        if empty:
            message = f"Domains without private samples get no site: {format_truncated(empty)}."
            warnings.append(Notice(message, code="empty_domains", domains=empty))
    warnings += _find_unassigned(partitions, private, test)
    warnings += _find_shared_groups(datasets, data.group_column)
    warnings += _find_degenerate_clients(datasets, len(corpus.class_names))
    if server_data is not None:
        warnings += find_server_only_classes(
            server_data, [client.train for client in datasets], corpus.class_names
        )
    return FederatedData(
        class_names=corpus.class_names,
        values=corpus.values,
        coordinates=corpus.coordinates,
        clients=datasets,
        transfer=transfer_split.transfer,
        warnings=(*corpus.warnings, *warnings),
        server=server_data,
        sites=_group_by_site(corpus, data),
        has_given_test_set=corpus.has_given_test_set,
        class_table=corpus.class_table,
        inferred_classes=corpus.inferred_classes,
        uses_dp=uses_dp,
        ordered_domains=ordered,
    )


def _splits_near_copies(corpus: Corpus, data: DataConfig, *, dp: bool) -> bool:
    """Whether near copies may be on both sides, since DP or the user has made a split.

    A named dataset's published split is taken as it is, so that its scores compare with others'.
    """
    sources = resolve_sources(data.source) if corpus.has_given_test_set else ()
    is_users = any(source.entry is None and (source.files or source.tables) for source in sources)
    return is_users or (dp and any(corpus.is_held_out))


def _fold_keys(private: Samples) -> tuple[tuple[str, ...], list[Notice]]:
    """Return the split keys for cross-validation, and any notices."""
    (keys,) = derive_keys([private])
    return keys.values, describe_keys([keys])


def _select[T](values: tuple[T, ...], rows: Int64Array) -> tuple[T, ...]:
    return tuple(map(values.__getitem__, rows.tolist())) if values else ()


def _shift_labels(client: ClientDataset, shift: int, num_classes: int) -> ClientDataset:
    """Move a client's training labels by ``shift`` classes, as a biased rater would."""
    label = (client.train.label + shift).clip(0, num_classes - 1)
    return replace(client, train=client.train.with_columns(label=label))


def _group_by_site(corpus: Corpus, data: DataConfig) -> dict[str, Samples]:
    """Group the samples by domain. Random partitions differ by design, so they count as one."""
    first, *others = resolve_sources(data.source)
    default = "the labeled data" if others else first.name
    parts: dict[str, list[tuple[Samples, Int64Array]]] = {}
    for samples in corpus.splits.values():
        domains = Coded.of_strings(samples.domain)
        sites = domains.rename(domain or default for domain in domains.values)
        blocks = np.split(np.argsort(sites.codes, kind="stable"), sites.counts().cumsum())
        for name, rows in zip(sites.values, blocks[:-1], strict=True):
            parts.setdefault(name, []).append((samples, rows))
    # Only one site at a time is in memory twice.
    return {
        name: concat_datasets(samples.select(rows) for samples, rows in parts[name])
        for name in sorted(parts)
    }


def source_names(data: DataConfig, private: Samples) -> tuple[str, ...]:
    """Return the names of the sources in order, checking that each has private samples."""
    names = tuple(source.name for source in resolve_sources(data.source))
    if empty := sorted(set(names) - set(private.domain)):
        message = "No private samples remain for the clients $value in $key."
        hint = "Remove their files, or lower `data.transfer.max_samples`."
        raise DataError(message, key="data.source", value=empty, hint=hint)
    return names


def _find_unassigned(
    partitions: tuple[ClientPartition, ...], private: Samples, test: Samples
) -> list[Notice]:
    warnings = []
    for kind, dataset, assigned in (
        ("private", private, [part.train for part in partitions]),
        ("test", test, [part.test for part in partitions]),
    ):
        unassigned = np.setdiff1d(
            np.arange(len(dataset)), np.concatenate(assigned), assume_unique=True
        )
        if len(unassigned):
            counts = Counter(dataset.domain[index] for index in unassigned)
            by_domain = format_truncated([f"{n} in {d!r}" for d, n in sorted(counts.items()) if d])
            suffix = f" ({by_domain})" if by_domain else ""
            message = f"{len(unassigned)} {kind} samples are not assigned to any site{suffix}."
            warnings.append(
                Notice(message, code="unassigned_samples", split=kind, count=len(unassigned))
            )
    return warnings


def _find_shared_groups(clients: tuple[ClientDataset, ...], column: str | None) -> list[str]:
    """Warn about IDs at several sites, which keep their own rows in a natural partition."""
    people = ({*client.train.group, *client.test.group} for client in clients)
    owners = Counter(group for groups in people for group in groups)
    count = sum(num_clients > 1 for num_clients in owners.values())
    message = (
        f"{count} IDs in the column {column!r} occur at several sites. A person at several "
        "sites is trained or tested on, and spends privacy budget, at each. "
        "If the sites number their people independently, prefix the IDs with the site."
    )
    return (
        [Notice(message, code="groups_at_several_clients", shareable=True, count=count)]
        if count
        else []
    )


def _find_degenerate_clients(clients: tuple[ClientDataset, ...], num_classes: int) -> list[str]:
    single_class = [c.name for c in clients if len(np.unique(c.train.label)) == 1]
    small = [c.name for c in clients if len(c.train) < num_classes]
    untested = [c.name for c in clients if not len(c.test)]
    problems = (
        ("single_class_clients", "samples of only one class", single_class),
        ("small_clients", f"fewer samples than there are classes ({num_classes})", small),
        (
            "clients_without_test",
            "no test samples",
            untested if len(untested) < len(clients) else [],
        ),
    )
    return [
        Notice(
            f"{len(names)} of {len(clients)} sites have {text}: {format_truncated(names)}.",
            code,
            shareable=True,
            clients=names,
        )
        for code, text, names in problems
        if names
    ]
