"""The students that learn from pseudo-documents, drawn from the summed word query responses."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from scipy import sparse

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_arrays, read_json
from fedkd._utils.seeds import derive_seed, make_rng
from fedkd.cache.keys import digest
from fedkd.errors import rescope_error_key
from fedkd.federation.plan import TopicPlan, num_pseudo_documents
from fedkd.federation.releases import WORD_ANSWERS
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.tasks import TOPIC_MODEL, Task, run_tasks
from fedkd.federation.topics.topic_interface import DistilledTopics, TopicReplies
from fedkd.models.determinism import single_thread
from fedkd.models.training.checkpoints import checkpointing
from fedkd.results.seed_result import SeedResult
from fedkd.students.topics.topic_scores import TopicScorer, write_topics
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.method import WORD_COUNT_CONTROL, word_query_students
from fedkd.topics.model.factory import fit_topic_model, load_embeddings
from fedkd.topics.model.files import load_topic_model, save_topic_model
from fedkd.topics.model.inference import TopicModel, topic_word_scores
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.settings import TopicModelSettings, resolve_student
from fedkd.topics.model.text_encoder import TextEncoder, fit_text_encoder
from fedkd.topics.word_queries import (
    NUM_RESTARTS,
    response_npmi,
    sample_pseudo_documents,
    word_counts_only,
)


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


class WordStudents:
    """The students and the word-count control of one seed, whose run directory is ``folder``."""

    def __init__(self, plan: TopicPlan, seed: int, folder: RunDirectory) -> None:
        self.plan = plan
        self.seed = seed
        self.folder = folder
        self.students = word_query_students(plan.method)

    def has_releases(self, replies: TopicReplies) -> bool:
        """Return whether the summed responses are stored."""
        return self.folder.statistic(WORD_ANSWERS).is_file()

    def distill(self, folder: RunDirectory, replies: TopicReplies) -> DistilledTopics:
        """Train the students and the control."""
        trainer = self._trainer(replies.vocabulary)
        names = (*self.students, WORD_COUNT_CONTROL)
        reads = [folder.statistic(WORD_ANSWERS).parent, folder.public]
        task = partial(Task, trainer.train, model=TOPIC_MODEL, reads=reads)
        results = run_tasks(task((name,), f"seed {self.seed}, {name}") for name in names)
        for name, seconds in zip(names, results, strict=True):
            folder.end_stage(f"distill {name}", seconds)
        student, _ = load_topic_model(trainer.model_dir(self.students[0]))
        return DistilledTopics(
            trainer.vocabulary, np.asarray(topic_word_scores(student), np.float64)
        )

    def evaluate(self) -> SeedResult:
        """Evaluate the students and the control. The server knows no single teacher."""
        folder = self.folder
        checkpoint = read_json(folder.topics_checkpoint(0))
        trainer = self._trainer(checkpoint["vocabulary"])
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
        sizes = checkpoint["sizes"]
        senders = read_arrays(folder.statistic(WORD_ANSWERS))["_clients"].tolist()
        return SeedResult(
            folder=folder,
            seed=self.seed,
            methods={name: metrics[name] for name in self.students},
            baselines={WORD_COUNT_CONTROL: metrics[WORD_COUNT_CONTROL]},
            clients={name: {"num_samples": sizes[name], "teacher": "topics"} for name in senders},
            hashes={
                "vocabulary": vocabulary.id,
                "teacher_predictions": digest(responses),
            },
            vocab_size=len(vocabulary.words),
        )

    def _trainer(self, words: Sequence[str]) -> PseudoDocumentTrainer:
        settings = resolve_student(self.plan.topics)
        size = num_pseudo_documents(self.plan)
        return PseudoDocumentTrainer(
            self.folder, settings, Vocabulary(tuple(words)), size, self.seed
        )
