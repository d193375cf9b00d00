"""Follow-up questions: subclasses or embeddings, once the label probabilities are in."""

from __future__ import annotations

from collections.abc import Sequence

from fedkd.protocol.messages import Scalar
from fedkd.subclass.question import Question, encode_membership

from ..protocol import accept_figures, collect_blocks
from ..requests import Request, RequestDispatcher
from .store import FollowUpStore, ProbabilityStore


def ask_follow_up(
    dispatcher: RequestDispatcher,
    probabilities: ProbabilityStore,
    questions: Sequence[Question],
    parties: Sequence[str],
    quorum: int,
) -> None:
    """Ask every party each different question, after telling it the consensus of all.

    Args:
        dispatcher: sends the requests.
        probabilities: where the parties' answers on the transfer set are; answers to a question
            come to lie beside them, under its name.
        questions: what the methods want to know.
        parties: those whose answers are in the intake.
        quorum: how many of them must answer for each block.
    Raises:
        QuorumError: too few parties answer; the same run then asks only for what is missing.
    """
    for question in {question.name: question for question in questions}.values():
        store = FollowUpStore(
            probabilities.folder,
            probabilities.public,
            probabilities.label_id,
            probabilities.labels,
            question,
        )
        unfinished = [party for party in parties if store.missing(party)]
        failed = set(unfinished) - set(_send_consensus(dispatcher, store, unfinished))
        name, kind = question.name, question.kind
        fields: dict[str, Scalar] = {**question.split.fields(), "kind": kind, "name": name}
        queries = [Request(p, "query.further", f"further/{name}/{p}", fields) for p in parties]
        title = f"{kind} for transfer rows"
        collect_blocks(dispatcher, store, queries, title, quorum=quorum, skip=failed)
        for party in parties:
            store.fill_silent(party)


def _send_consensus(
    dispatcher: RequestDispatcher, store: FollowUpStore, parties: Sequence[str]
) -> list[str]:
    """Send the consensus in blocks; return the parties that took all of it."""
    active, question = list(parties), store.question
    for start, stop in store.public.blocks:
        fields: dict[str, Scalar] = {
            "name": question.name,
            "start": start,
            "membership": encode_membership(question.membership[start:stop]),
        }
        requests = [
            Request(party, "query.agree", f"agree/{question.name}/{party}/{start}", fields)
            for party in active
        ]
        title = f"telling the consensus on rows {start}–{stop}"
        active = dispatcher.ask(requests, accept_figures, title)
    return active
