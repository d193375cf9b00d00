"""Find the user's own samples for a simulation's brought teachers, and check each at its site."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from fedkd._utils.session import current_session
from fedkd.app.prepare.brought_checks import SiteCheck, describe_unchecked, must_stay_unchecked
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.own_code import CacheVersions
from fedkd.cache.stages import shared_cache_dir
from fedkd.data.readers.sources import ResolvedSource, resolve_sources
from fedkd.data.samples import Samples
from fedkd.data.split.federated_data import ClientDataset, FederatedData, PublicSets
from fedkd.data.split.partition import client_name
from fedkd.data.types.base import Inputs
from fedkd.data.types.text import Texts
from fedkd.errors import Notice
from fedkd.models import ModelConfig, is_pretrained
from fedkd.models.spec import teacher_tables
from fedkd.models.tabular.user_rows import Layout
from fedkd.models.teachers.base import PretrainedTeacher
from fedkd.models.teachers.label_maps import check_cycles
from fedkd.models.teachers.originals import Originals
from fedkd.models.teachers.site import BroughtSite, describe_site, known_spellings
from fedkd.models.teachers.user_tables import match_source


def bind_sites(
    scenario: Scenario,
    federation: FederatedData,
    teachers: Sequence[ModelConfig],
) -> tuple[dict[str, BroughtSite], list[Notice]]:
    """Return what each brought teacher needs in the run, by client, and any warnings.

    Raises:
        FedkdError: If a teacher cannot predict the transfer set.
    """
    brought = {i: t for i, t in enumerate(teachers) if isinstance(t, PretrainedTeacher)}
    check_cycles((teacher.label_map for teacher in brought.values()), "teacher.label_map")
    tables = _Tables(scenario, federation, known_spellings(brought.values()))
    shared = _answers(scenario)
    sites = {}
    notices: list[Notice] = []
    unchecked = []
    for index, teacher in brought.items():
        client = federation.clients[index]
        labeled = client.train if scenario.plan.has_client_data else client.train.select([])
        key = scenario.plan.teacher.table_key(index, client.name)
        check = SiteCheck(
            client.name, labeled, federation.transfer.inputs, federation.class_names, key
        )
        bound = teacher.at_site(table=federation.class_table, **shared)
        site, found = check.run(bound, tables.describe(client, teacher))
        is_unchecked = must_stay_unchecked(teacher)
        sites[client.name] = site.for_run(client.test.inputs[: 0 if is_unchecked else None])
        notices += found
        unchecked += [client.name] if is_unchecked and len(labeled) else []
    return sites, [*notices, *describe_unchecked(unchecked)]


def without_sites(
    scenario: Scenario, teachers: Sequence[ModelConfig], transfer: Samples
) -> list[PretrainedTeacher]:
    """Return the brought teachers for public samples, before the classes and clients are known."""
    brought = [teacher for teacher in teachers if isinstance(teacher, PretrainedTeacher)]
    public = PublicSets((), None, None, transfer, transfer.select([]), ())
    tables = _Tables(scenario, public, known_spellings(brought))
    empty = ClientDataset("", public.test, public.test)
    return [tables.describe(empty, t).bind(t).at_site(**_answers(scenario)) for t in brought]


def _answers(scenario: Scenario) -> dict[str, Any]:
    """Return where the run keeps a function's answers. A cache that is missing is not created."""
    cache_dir = shared_cache_dir(scenario.run.output_dir)
    version = CacheVersions.of(scenario).own
    return {"code_version": version, "cache_dir": cache_dir, "stores": current_session().answers}


def unparsed_texts(scenario: Scenario, public: PublicSets) -> dict[int, str]:
    """Return each transfer text that parsing has changed by its index, if a teacher is brought."""
    kinds = (table.model for table in teacher_tables(scenario.plan.teacher).values())
    texts = public.transfer.inputs
    if not (isinstance(texts, Texts) and any(map(is_pretrained, kinds))):
        return {}
    _, rows = _Tables(scenario, public, ()).public
    found = {} if rows is None or "text" not in rows.frame else rows.frame["text"].to_dict()
    real = texts[: len(texts) - public.num_augmented]
    return {index: found[text] for index, text in enumerate(real) if found.get(text, text) != text}


@dataclass
class _Tables:
    """The tables of a scenario's sources, each of which is read at most once."""

    scenario: Scenario
    federation: FederatedData | PublicSets
    categories: Collection[str]
    _read: dict[object, tuple[Layout, list[Originals | None]]] = field(default_factory=dict)

    def describe(self, client: ClientDataset, teacher: PretrainedTeacher) -> BroughtSite:
        """Return how a client's teacher gets its samples."""
        public_layout, public = self.public
        categories = known_spellings([teacher]) if self.categories else set()
        layout: Layout = {}
        own: list[Originals | None] = []
        if len(client.train) and self._sources:
            source = self._sources.get(client.name) or next(iter(self._sources.values()))
            layout, own = self._match(source, client.train.inputs, categories)
        layout = self._in_stated_order(layout or public_layout)
        transfer = self.federation.transfer.inputs
        return BroughtSite(
            describe_site(client.train.inputs, transfer, layout, own, public, categories=categories)
        )

    @cached_property
    def _sources(self) -> Mapping[str, ResolvedSource]:
        data = self.scenario.data
        sources = resolve_sources(data.source) if data.has_source else ()
        return {client_name(source.name): source for source in sources}

    @cached_property
    def public(self) -> tuple[Layout, Originals | None]:
        """The columns of the transfer set's table, and its real samples."""
        federation = self.federation
        if federation.is_sampled:
            return {}, None
        data = self.scenario.data
        real = federation.transfer.inputs[: len(federation.transfer) - federation.num_augmented]
        given = data.transfer.source
        sources = resolve_sources(given) if given else tuple(self._sources.values())
        layout, matches = (
            self._match(sources[0], real, self.categories) if len(sources) == 1 else ({}, [])
        )
        if not matches or matches[0] is None:
            return {}, Originals.of_keys(real)
        rows = matches[0].select(real.content_keys())
        if data.labeled and not given:  # Only the inputs of a private file's rows are public.
            rows = replace(rows, frame=rows.frame[list(getattr(real, "columns", ()))])
        return layout, rows

    def _match(
        self, source: ResolvedSource, like: Inputs, categories: Collection[str]
    ) -> tuple[Layout, list[Originals | None]]:
        """Return the columns of a source, and the rows of each of its splits."""
        key = source.spec, frozenset(categories)
        if key not in self._read:
            self._read[key] = match_source(source, like, self.scenario.data, categories)
        return self._read[key]

    def _in_stated_order(self, layout: Layout) -> Layout:
        """Put the inputs in their listed order, unless that is only the order of the first site."""
        listed = list(self.scenario.data.input_columns)
        sources = list(self._sources.values())[:1]
        if not (listed and sources and layout.keys() >= set(listed)):
            return layout
        first, _ = self._match(sources[0], self.federation.transfer.inputs, ())
        if [name for name in first if name in listed] in (listed, []):
            return layout
        return {name: layout[name] for name in dict.fromkeys([*listed, *layout])}
