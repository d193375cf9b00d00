"""The server side of a topic modeling run with word queries, which has a single round."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from scipy import sparse

from fedkd._utils.arrays import Float64Array
from fedkd._utils.cache.keys import digest
from fedkd._utils.files import read_arrays, read_json, write_arrays, write_json
from fedkd._utils.seeds import derive_seed, make_rng
from fedkd.app.engines.tasks import TOPIC_MODEL, Task, run_tasks
from fedkd.app.report.results import SeedResult
from fedkd.app.tasks.topics.scoring import TopicScorer, write_topics
from fedkd.app.tasks.topics.word_plan import num_pseudo_documents
from fedkd.errors import Notice, rescope_error_key
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.releases import WORD_ANSWERS
from fedkd.federation.releases.statistic import Query, Statistic
from fedkd.federation.releases.word_queries import SKETCH, TopicWords, WordAnswers, WordFrequencies
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.topics.vocabulary import build_shared_vocabulary
from fedkd.models.determinism import single_thread
from fedkd.models.training.checkpoints import checkpointing
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.method import WORD_COUNT_CONTROL, word_query_students
from fedkd.topics.model.factory import fit_topic_model, load_embeddings
from fedkd.topics.model.files import load_topic_model, save_topic_model
from fedkd.topics.model.inference import TopicModel
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.settings import TopicModelSettings, resolve_student
from fedkd.topics.model.text_encoder import TextEncoder, fit_text_encoder
from fedkd.topics.word_queries import (
    NUM_RESTARTS,
    response_npmi,
    sample_pseudo_documents,
    word_counts_only,
)

from ..result import student_hash
from ..statistics import collect, discover_contributors
from ..task import ClientSample, TopicContext
from .protocol import TopicProtocol

Checkpoint = dict[str, Any]


@dataclass(frozen=True)
class PseudoDocumentTrainer:
    """Train a student or the word-count control from the stored sum of the clients' responses.

    Attributes:
        folder: Run directory of one seed.
        settings: The student's settings.
        vocabulary: The shared vocabulary.
        num_documents: Number of pseudo-documents. Any public documents are added to them.
        seed: Seed of the run.
    """

    folder: RunDirectory
    settings: TopicModelSettings
    vocabulary: Vocabulary
    num_documents: int
    seed: int

    def model_dir(self, name: str) -> Path:
        """Return the directory of a student or of the control."""
        is_control = name == WORD_COUNT_CONTROL
        return self.folder.baselines / name if is_control else self.folder.student(name)

    def read_responses(self) -> Float64Array:
        """Read the summed responses, shape (vocab_size, vocab_size)."""
        responses = read_arrays(self.folder.statistic(WORD_ANSWERS))["answers"]
        # Under masks, nobody can check that a client's values are non-negative.
        return np.maximum(np.asarray(responses, np.float64), 0)

    def train(self, name: str) -> float:
        """Train and save a model unless it is cached, and return the seconds taken."""
        start = time.perf_counter()
        responses = self.read_responses()
        is_control = name == WORD_COUNT_CONTROL
        if is_control:
            responses = word_counts_only(responses)
        public = self.folder.public_inputs("transfer")
        settings = self.settings
        key = [responses, settings, self.vocabulary.id, self.num_documents, self.seed, public]

        def fit_and_save() -> None:
            with (
                single_thread(),
                checkpointing(self.folder.root, lambda: digest(key)),
                rescope_error_key("model", "topics.student"),
            ):
                model = self._fit(name, responses, public, 0)
                # Gibbs sampling ends in local optima. The control has no topics to rank them by.
                if settings.is_lda and not is_control:
                    others = (self._fit(name, responses, public, n) for n in range(1, NUM_RESTARTS))
                    model = max((model, *others), key=partial(response_npmi, responses))
                encoder: TextEncoder | str = settings.encoder
                if settings.inputs != "bow":
                    encoder = fit_text_encoder(settings.encoder, public)
            save_topic_model(model, self.model_dir(name), self.vocabulary.words, encoder)

        output = str(self.model_dir(name).relative_to(self.folder.root))
        self.folder.cache.run("students", key, self.folder.root, [output], fit_and_save)
        return time.perf_counter() - start

    def _fit(
        self, name: str, responses: Float64Array, public: Sequence[str], restart: int
    ) -> TopicModel:
        generator = make_rng(self.seed, "server", restart, "pseudo-documents")
        sampled = sample_pseudo_documents(responses, self.num_documents, generator)
        bags = sparse.csr_array(sparse.vstack([sampled, self.vocabulary.to_bow(public)]))
        vectors = None
        if self.settings.inputs != "bow":
            texts = [*self.vocabulary.to_texts(sampled), *public]
            vectors = load_embeddings(self.settings, self.folder.root, "pseudo", texts, public)
        seed = derive_seed(self.seed, "server", restart, "topic student")
        documents = DocumentInputs(bags, vectors)
        return fit_topic_model(self.settings, documents, seed=seed, progress=f"student {name}")


class WordQueryServer:
    """Implementation of :class:`server.task.ServerTask` for word queries."""

    def __init__(self, context: TopicContext) -> None:
        self.context = context
        self.topics = context.plan.topics
        self.students = word_query_students(context.plan.method)
        self.is_secure = context.plan.privacy.secure_aggregation
        self.protocol = TopicProtocol.for_run(context)

    def run_round(
        self, draw: ClientSample, history: Sequence[PseudoDocumentTrainer]
    ) -> PseudoDocumentTrainer:
        """Sum the teachers' responses, then train the students and the control."""
        context = self.context
        folder = context.folder
        with folder.stage("clients"):
            if not folder.statistic(WORD_ANSWERS).is_file():
                self._query_clients()
        vocabulary = Vocabulary(tuple(read_json(folder.topics_checkpoint(0))["vocabulary"]))
        trainer = PseudoDocumentTrainer(
            folder,
            resolve_student(self.topics),
            vocabulary,
            num_pseudo_documents(context.plan),
            context.seed,
        )
        names = (*self.students, WORD_COUNT_CONTROL)
        reads = [folder.statistic(WORD_ANSWERS).parent, folder.public]
        task = partial(Task, trainer.train, model=TOPIC_MODEL, reads=reads)
        results = run_tasks(task((name,), f"seed {context.seed}, {name}") for name in names)
        for name, seconds in zip(names, results, strict=True):
            folder.end_stage(f"distill {name}", seconds)
        return trainer

    def score(self, outcome: PseudoDocumentTrainer) -> float:
        """Return the coherence of the first student's topics according to the responses."""
        student, _ = load_topic_model(outcome.model_dir(self.students[0]))
        return response_npmi(outcome.read_responses(), student)

    def evaluate(self, history: Sequence[PseudoDocumentTrainer]) -> SeedResult:
        """Evaluate the students and the control. The server knows no single teacher."""
        trainer = history[-1]
        folder = trainer.folder
        vocabulary = trainer.vocabulary
        responses = trainer.read_responses()
        scorer = TopicScorer(folder, vocabulary, cross_validates=True)
        metrics = {}
        for name in (*self.students, WORD_COUNT_CONTROL):
            model, _ = load_topic_model(trainer.model_dir(name))
            with single_thread():
                metrics[name] = scorer.score(model, trainer.settings)
            metrics[name]["answer_npmi"] = response_npmi(responses, model)
        matches: dict[str, Any] = {name: {} for name in self.students}
        write_topics(folder, metrics, vocabulary_id=vocabulary.id, matches=matches)
        sizes = read_json(folder.topics_checkpoint(0))["sizes"]
        senders = read_arrays(folder.statistic(WORD_ANSWERS))["_clients"].tolist()
        return SeedResult(
            folder=folder,
            seed=self.context.seed,
            methods={name: metrics[name] for name in self.students},
            baselines={WORD_COUNT_CONTROL: metrics[WORD_COUNT_CONTROL]},
            clients={name: {"num_samples": sizes[name], "teacher": "topics"} for name in senders},
            hashes={
                "vocabulary": vocabulary.id,
                "teacher_predictions": digest(responses),
                "student": {name: student_hash(folder, name) for name in self.students},
            },
            vocab_size=len(vocabulary.words),
        )

    def _query_clients(self) -> None:
        """Agree on a vocabulary, have the teachers trained, and store their summed responses."""
        context = self.context
        folder = context.folder
        sizes = discover_contributors(context)
        file = folder.topics_checkpoint(0)
        # A deployed client serves one vocabulary only, so a resumed run must keep it.
        checkpoint = read_json(file) if file.is_file() else self._build_vocabulary(sizes)
        checkpoint["sizes"] = checkpoint.get("sizes", {}) | sizes
        write_json(file, checkpoint)
        vocabulary = Vocabulary(tuple(checkpoint["vocabulary"]))
        present = [client for client in checkpoint["members"] if client in sizes]
        trained = self.protocol.train_for_word_queries(present, vocabulary)
        statistic = WordAnswers()
        self._sum(statistic, statistic.parameters(vocabulary), {c: sizes[c] for c in trained})

    def _build_vocabulary(self, sizes: Mapping[str, int]) -> Checkpoint:
        """Return the shared vocabulary, and the clients that took part in building it."""
        members = list(sizes)
        counts: Mapping[str, Mapping[str, int]] = {}
        if not self.is_secure:
            counts = self.protocol.collect_word_counts(sizes)
            members = list(counts)
        elif self.topics.vocabulary.strategy != "public":
            frequencies, members = self._sum_word_counts(sizes)
            counts = {"the clients": frequencies}
            reported = {**sizes, **self.context.dispatcher.outgrown}  # A masked sum has no caps.
            sizes = {"the clients": sum(reported[client] for client in members)}
        public = self.context.transfer.inputs
        vocabulary, warnings = build_shared_vocabulary(counts, sizes, public, self.topics)
        for warning in warnings:
            self.context.folder.warn(warning)
        return {"vocabulary": list(vocabulary.words), "members": members}

    def _sum_word_counts(self, sizes: Mapping[str, int]) -> tuple[dict[str, int], list[str]]:
        """Find the clients' words and then count them, in two masked sums."""
        total = self._sum(TopicWords(), {}, sizes)
        members = total["_clients"].tolist()
        found, is_complete = SKETCH.decode(total["sketch"])
        if not is_complete:
            text = (
                f"Only {len(found):,} of the clients' words could be decoded, because they are too "
                "many or a client sent invalid ones. Raise `topics.vocabulary.min_client_df`."
            )
            notice = Notice(text, code="incomplete_vocabulary", count=len(found))
            self.context.folder.warn(notice)
        if not found:
            return {}, members
        words = Vocabulary(tuple(sorted(found)))
        statistic = WordFrequencies()
        total = self._sum(statistic, statistic.parameters(words), {c: sizes[c] for c in members})
        counts = zip(words.words, np.rint(total["frequencies"]).astype(int).tolist(), strict=True)
        return {word: count for word, count in counts if count > 0}, total["_clients"].tolist()

    def _sum(
        self, statistic: Statistic, parameters: Fields, sizes: Mapping[str, int]
    ) -> dict[str, Any]:
        """Return the arrays of a statistic's sum, and "_clients". It is only collected once."""
        context = self.context
        file = context.folder.statistic(statistic.name)
        if not file.is_file():
            query = Query(len(context.manifest.class_names), context.transfer.inputs, parameters)
            total = collect(context, statistic, query, sizes, secure=self.is_secure)
            write_arrays(file, {**total.arrays, "_clients": np.array(total.clients)}, compress=True)
        return read_arrays(file)
