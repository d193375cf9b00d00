"""What parties with classifiers are asked: train, answer, tell the bias, measure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from math import log
from typing import Self

from flwr.app import RecordDict

from fedkd.data.rows import Rows
from fedkd.errors import rejected
from fedkd.metrics.calibration import FLOOR
from fedkd.protocol.intake import Intake
from fedkd.protocol.messages import Figures, Scalar, content_release, metrics_figures
from fedkd.protocol.release import fingerprint
from fedkd.run_folder import RunFolder

from ..protocol import (
    MOST_ROWS,
    accept_figures,
    collect_blocks,
    collect_replies,
    deliver_texts,
    describe_parties,
)
from ..requests import Request, RequestDispatcher, require_quorum
from ..store import FRAMING, PublicSet
from .digest import Digest, send_digest
from .pretraining import send_rows
from .store import WIDEST_VALUE, ProbabilityStore, VectorName

_MOST = {"rows": MOST_ROWS, "accuracy": 1, "macro_f1": 1, "nll": -log(FLOOR), "ece": 1}
_ROUNDING = 1e-9


@dataclass(frozen=True)
class ProtocolSettings:
    """What the parties are asked for, from the scenario.

    Attributes:
        parties: names of those that take part.
        quorum: how many must answer each question.
        labels: names of the labels, in order.
        transfer: The transfer set, restricted to the slice of this round.
        test: The public test set.
        bias_inputs: random inputs behind a bias vector. None where nobody is asked for one.
        density_ratios: whether to request density ratios.
        deliver: whether the server sends the public texts.
        measure: whether teachers answer for the test set and measure themselves on their own.
        absent: Clients that were not sampled for this round.
        known: Clients whose teachers were trained in an earlier round.
        digest: The previous round's consensus, which teachers train on before they predict.
        labelled: rows that teachers learn before their private ones. None: there are none.
    """

    parties: tuple[str, ...]
    quorum: int
    labels: tuple[str, ...]
    transfer: PublicSet
    test: PublicSet
    bias_inputs: int | None
    deliver: bool = False
    density_ratios: bool = False
    measure: bool = True
    absent: frozenset[str] = frozenset()
    known: frozenset[str] = frozenset()
    digest: Digest | None = None
    labelled: Rows | None = None

    @property
    def vectors(self) -> tuple[VectorName, ...]:
        """What each party is asked for once."""
        bias: tuple[VectorName, ...] = () if self.bias_inputs is None else ("bias",)
        return (*bias, "domain") if self.density_ratios else bias

    def stores(self, folder: RunFolder) -> tuple[ProbabilityStore, ProbabilityStore]:
        """Open a round's prediction stores for the transfer set and the test set."""
        label_id, num_classes = fingerprint(self.labels), len(self.labels)
        return (
            ProbabilityStore(folder.intake, self.transfer, label_id, num_classes),
            ProbabilityStore(folder.evaluation, self.test, label_id, num_classes),
        )


@dataclass(frozen=True)
class Answers:
    """What the parties answered on both public sets, and each teacher's own figures.

    ``sizes`` holds the private rows of every party that stayed to the end.
    """

    transfer: Intake
    test: Intake
    teachers: dict[str, Figures]
    sizes: dict[str, int]

    @classmethod
    def read(
        cls,
        transfer: ProbabilityStore,
        test: ProbabilityStore,
        *,
        sizes: dict[str, int],
        vectors: Collection[VectorName],
        teachers: dict[str, Figures],
    ) -> Self:
        """Return what these parties delivered; ``vectors`` are those that they were asked for."""
        of_rows = [name for name in vectors if name == "domain"]
        return cls(transfer.intake(sizes, vectors), test.intake(sizes, of_rows), teachers, sizes)


@dataclass(frozen=True)
class TrainedParties:
    """The private rows of parties whose teachers are trained, and what will keep their answers."""

    sizes: dict[str, int]
    transfer: ProbabilityStore
    test: ProbabilityStore


def run_protocol(dispatcher: RequestDispatcher, settings: ProtocolSettings) -> Answers:
    """Ask all parties everything that needs no other party's answer.

    A party that fails on a block is missing on its rows alone and is asked again for the next.
    Answers on the test set serve the references and need no quorum.

    Raises:
        QuorumError: too few parties train, answer for a block of the transfer set, or tell their
            bias. What was accepted stays, and the same run asks only for what is missing.
    """
    trained = train_parties(dispatcher, settings)
    parties = list(trained.sizes)
    _collect(dispatcher, trained.transfer, parties, settings.quorum)
    for name in settings.vectors:
        parties = _collect_vector(dispatcher, trained, parties, name, settings.bias_inputs or 0)
        require_quorum(name, len(parties), settings.quorum)
    if settings.measure:
        _collect(dispatcher, trained.test, parties, 0)  # last: a policy may allow no further rows
    sizes = {party: trained.sizes[party] for party in parties}
    for party in sizes:
        missing = sum(stop - start for start, stop in trained.transfer.missing(party))
        if unanswered := trained.transfer.unanswered(party) + missing:
            total = len(trained.transfer.public)
            dispatcher.folder.warn(f"{party} has no answer for {unanswered} of {total} public rows")
    teachers = _evaluate(dispatcher, parties) if settings.measure else {}
    return Answers.read(
        *(trained.transfer, trained.test),
        sizes=sizes,
        vectors=settings.vectors,
        teachers=teachers,
    )


def train_parties(dispatcher: RequestDispatcher, settings: ProtocolSettings) -> TrainedParties:
    """Learn who is there, send the public texts where that is agreed, and have teachers trained.

    Arguments and errors are those of :func:`run_protocol`.
    """
    sizes = describe_parties(
        dispatcher, settings.parties, settings.quorum, fingerprint(settings.labels)
    )
    present = [party for party in sizes if party not in settings.absent]
    parties = [party for party in present if party not in settings.known]
    stores = settings.stores(dispatcher.folder)
    if settings.deliver:
        for store in stores:
            parties = deliver_texts(dispatcher, replace(store.public, asked=None), parties)
    if settings.labelled is not None:
        send_rows(dispatcher, settings.labelled, parties, settings.transfer.block_rows)
    requests = [Request(party, "train.teacher", f"train/{party}") for party in parties]
    parties = dispatcher.ask(requests, accept_figures, "training teachers")
    if settings.digest is not None:
        parties = sorted([*parties, *(party for party in present if party in settings.known)])
        parties = send_digest(dispatcher, settings.digest, settings.transfer, parties)
    require_quorum("train", len(parties), settings.quorum)
    return TrainedParties({party: sizes[party] for party in parties}, *stores)


def _collect(
    dispatcher: RequestDispatcher, store: ProbabilityStore, parties: Sequence[str], quorum: int
) -> None:
    """Ask for the label probabilities that are missing; ``quorum`` parties must have each block."""
    name = store.public.name
    queries = [Request(p, "query.answer", f"answer/{name}/{p}", {"set": name}) for p in parties]
    collect_blocks(dispatcher, store, queries, f"answers for {name} rows", quorum=quorum)


def _collect_vector(
    dispatcher: RequestDispatcher,
    trained: TrainedParties,
    parties: Sequence[str],
    name: VectorName,
    inputs: int,
) -> list[str]:
    """Ask for the vectors that are missing; return the parties whose vector is there.

    Args:
        dispatcher: sends the requests.
        trained: keeps the vectors.
        parties: who is asked.
        name: what for.
        inputs: random inputs behind a bias vector.
    """
    store, test = trained.transfer, trained.test
    rows = len(store.public.texts)
    count = {"bias": inputs, "domain": rows + len(test.public)}[name]

    def accept(request: Request, content: RecordDict) -> Callable[[], None]:
        release = content_release(content, request.identifier)
        store.check_vector(name, release, count)
        (values,) = release.arrays.values()

        def write() -> None:
            if name == "domain":
                test.write_vector(request.party, name, values[rows:])
            own = values[slice(*store.public.rows)] if name == "domain" else values
            store.write_vector(request.party, name, own)

        return write

    fields: dict[str, Scalar] = {"transfer_id": store.public.id}
    if name == "domain":
        fields["test_id"] = test.public.id
    limit = FRAMING + WIDEST_VALUE * max(store.labels, count)
    requests = [
        Request(party, f"query.{name}", f"{name}/{party}", fields, limit)
        for party in parties
        if not store.has_vector(party, name)
    ]
    titles = {"bias": "bias vectors", "domain": "density ratios"}
    dispatcher.ask(requests, accept, titles[name])
    return [party for party in parties if store.has_vector(party, name)]


def _evaluate(dispatcher: RequestDispatcher, parties: Sequence[str]) -> dict[str, Figures]:
    """Return the measures of each teacher on its party's own test rows."""
    requests = [Request(party, "evaluate.teacher", f"evaluate/{party}") for party in parties]
    return collect_replies(dispatcher, requests, own_measures, "measuring teachers")


def own_measures(content: RecordDict) -> Figures:
    """Return what a party tells of a classifier on its own test rows, which the report relies on.

    Raises :class:`~fedkd.errors.ReleaseError` for other names, and for values that no measure has.
    """
    figures = metrics_figures(content)
    if figures == {"rows": 0}:
        return figures
    personal = {f"personal_{name}": most for name, most in _MOST.items() if name != "rows"}
    due = _MOST | personal if figures.keys() & personal.keys() else _MOST
    if figures.keys() != due.keys():
        raise rejected("figures", sorted(figures)[:20], f"be {', '.join(due)}")
    for name, value in figures.items():
        if not 0 <= value <= due[name] + _ROUNDING:
            raise rejected(name, value, f"lie in 0..{due[name]:g}")
    return figures
