"""Compute a client's releases for a trial's training set, and attack them as the server could.

``fedkd deploy review`` and ``fedkd audit`` both use this. Client replicas in a temporary directory
run the same code as real ones, but have no ledger and send nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array
from fedkd._utils.seeds import make_rng, seed_material
from fedkd._utils.text import tokenize
from fedkd.aggregation.open_set import MAX_WEIGHT
from fedkd.app.audit.attacks.membership import confidence_scores
from fedkd.app.audit.attacks.queries import TeacherOutputs, chosen_query_scores, word_probe_scores
from fedkd.app.audit.attacks.statistics import statistic_scores
from fedkd.app.audit.probes import PROBE_MODULE
from fedkd.app.audit.shadow_models import distilled_predictions
from fedkd.app.audit.trials import Scores, Trial, pool_scores
from fedkd.app.engines.apps import import_app_module
from fedkd.data.samples import Samples
from fedkd.data.types.base import Inputs
from fedkd.data.types.storage import load_dataset, write_dataset
from fedkd.data.types.text import Texts
from fedkd.federation.privacy.config import PrivacyPolicy, get_mechanism
from fedkd.federation.privacy.policy import (
    accepts_anchored_rounds,
    accepts_validation,
    write_policy,
)
from fedkd.federation.privacy.public_features import frozen_features
from fedkd.federation.protocol.client_config import ClientConfig
from fedkd.federation.protocol.encoding import decode
from fedkd.federation.protocol.sampling import Template
from fedkd.federation.releases import (
    EVALUATION,
    WORDS,
)
from fedkd.generators import (
    GENERATORS,
    SENSITIVITY,
    GeneratorKind,
    Perturbation,
    PublicFacts,
)
from fedkd.generators.discriminant import normalize
from fedkd.generators.registry import find_by_statistic
from fedkd.generators.texts import is_word
from fedkd.losses.subclass.assignment import SubclassConfig
from fedkd.models import is_pretrained, is_trainable, parse_model, parse_teacher
from fedkd.models.training.anchored import has_same_architecture
from fedkd.models.training.open_set import MIN_BACKGROUND, open_set_config

MAX_TEXT_VOCABULARY = 8000
_STATISTICS = tuple(kind.statistic for kind in GENERATORS.built_in().values())


@dataclass(frozen=True)
class ClientAudit:
    """What one job lets the server learn from one client.

    Attributes:
        config: The client's settings for the job.
        policy: The policy under which it serves the job.
        public: The job's transfer set, or the template if clients draw it from a generator.
        predicts: Whether the client sends a teacher's predictions.
        follow_ups: The job's queries for embeddings or subclasses.
        cache_dir: An existing cache of the client's features, if any.
        trained: The directory of the simulated client, if it was trained on the trials' data.
        peers: The directories of the other simulated clients in a secure sum. Without them, the
            attacker sees this client's own contribution.
    """

    config: ClientConfig
    policy: PrivacyPolicy
    public: Inputs | Template
    predicts: bool
    follow_ups: Sequence[tuple[str, SubclassConfig]] = ()
    cache_dir: Path | None = None
    trained: Path | None = None
    peers: Sequence[Path] = ()

    @property
    def can_draw_queries(self) -> bool:
        """Whether the job's generator, if any, is one that the audit can fit."""
        return self.config.sampling is None or self.config.sampling.statistic in ("", *_STATISTICS)

    @property
    def anchors(self) -> bool:
        """Whether the job has anchored rounds, and the client takes part in them."""
        config = self.config
        accepts = accepts_anchored_rounds(self.policy, config.teacher, deployed=config.deployed)
        return accepts and config.has_anchored_rounds

    @property
    def attacks_anchored_teacher(self) -> bool:
        """Whether :meth:`attack` covers a round, which needs a teacher built like the student."""
        rounds = self.config.anchored
        if rounds is None or not (self.anchors and self.predicts and self.can_draw_queries):
            return False
        teacher = parse_teacher(self.config.teacher, "teacher")
        return has_same_architecture(teacher, parse_model(rounds.student, "student"))

    @property
    def gaps(self) -> list[str]:
        """The releases from the training set that :meth:`attack` leaves out, as noun phrases."""
        config = self.config
        known = {*_STATISTICS, WORDS, EVALUATION}
        gaps = [f"the statistic {n!r}" for n in self.policy.released_statistics if n not in known]
        if self.anchors:
            rounds = "later anchored rounds" if self.attacks_anchored_teacher else "anchored rounds"
            gaps.append(rounds)
        if config.anchored and accepts_validation(self.policy, deployed=config.deployed):
            gaps.append("the validation of students")
        if not self.predicts:
            return gaps
        has_rounds = config.rounds is not None and config.rounds.count > 1
        conditions = {
            "the predictions of a pretrained teacher": is_pretrained(config.teacher.model),
            "predictions for samples of this kind of generator": not self.can_draw_queries,
            "embeddings of synthetic samples": self.follow_ups and config.sampling,
            "the rounds after the first": has_rounds and self.policy.allow_codistillation,
            "the effect of pretraining": config.pretrain_teacher and self.policy.allow_pretraining,
        }
        return gaps + [text for text, applies in conditions.items() if applies]

    def attack(self, trials: Iterable[Trial], workspace: Path) -> Scores:
        """Run every attack that the job allows, and pool the scores of all trials.

        Args:
            trials: The training sets and candidates.
            workspace: A directory that may hold private data. Nothing is left in it.
        """
        with TemporaryDirectory(dir=workspace, prefix="audit-") as name:
            root = Path(name).resolve()
            cache_dir = (self.cache_dir or root / "cache").resolve()
            cache_dir.mkdir(parents=True, exist_ok=True)
            job = replace(self, cache_dir=cache_dir)
            attacks = (_Attacker(job, t, root / str(index)) for index, t in enumerate(trials))
            return pool_scores(attacker.trial.split(attacker.run()) for attacker in attacks)


@dataclass(frozen=True)
class _Attacker:
    """Attacks one trial. The client replicas live in ``folder``."""

    job: ClientAudit
    trial: Trial
    folder: Path

    def run(self) -> dict[str, Float64Array]:
        job = self.job
        scores: dict[str, Float64Array] = {}
        for name in filter(_STATISTICS.__contains__, job.policy.released_statistics):
            kind, encode = self._plan_statistic(name)
            known = self._own_labels(self.trial.reference)
            scores |= statistic_scores(
                kind,
                self._total(kind, encode),
                (encode(known.inputs), known.label),
                (encode(self._candidates.inputs), self._candidates.label),
            )
        if job.predicts and job.can_draw_queries and not is_pretrained(job.config.teacher.model):
            if isinstance(job.public, Template):
                scores |= self._attack_drawn_queries(job.public)
            else:
                scores |= self._attack_chosen_queries(job.public)
        return scores

    @property
    def _candidates(self) -> Samples:
        return self._own_labels(Samples.of(self.trial.challenge.inputs, self.trial.challenge.label))

    @property
    def _num_classes(self) -> int:
        return len(self.job.config.class_names)

    def _own_labels(self, samples: Samples) -> Samples:
        own = self.job.config.label_set
        return replace(samples, label=np.asarray(own.groups)[samples.label]) if own else samples

    def _attack_chosen_queries(self, public: Inputs) -> dict[str, Float64Array]:
        """Plant the candidates in the transfer set, and thus in the open-set background."""
        candidates = self._candidates
        count = len(candidates)
        transfer = candidates.inputs.concat([public[: max(0, MIN_BACKGROUND - count)]])
        target, reference = self._write_replicas(transfer)
        queries = candidates.inputs
        tokens = [sorted(set(tokenize(text))) for text in queries] if _is_text(queries) else []
        words = {word: i for i, word in enumerate(sorted({w for row in tokens for w in row}))}
        if words:
            queries = queries.concat([Texts(list(words))])
        seen = self._observe(target, queries, transfer)
        expected = self._query(reference, queries)
        follow_ups = [
            import_app_module(PROBE_MODULE).probe_follow_up(target, transfer, kind, split)[:count]
            for kind, split in self.job.follow_ups
            if is_trainable(self.job.config.teacher.model)
        ]
        whole, single = slice(count), slice(count, None)
        num_members = len(self.trial.challenge.members)
        scores = chosen_query_scores(
            seen.select(whole), expected.select(whole), candidates.label, num_members, follow_ups
        )
        if words:
            indices = [[words[word] for word in row] for row in tokens]
            scores["word-probes"] = word_probe_scores(
                seen.select(single), expected.select(single), indices, candidates.label
            )
        return scores | self._attack_anchored(target, reference, public)

    def _attack_drawn_queries(self, template: Template) -> dict[str, Float64Array]:
        """Distill copies of the teacher and the reference model, which can be asked anything."""
        config = self.job.config
        assert config.sampling is not None
        if config.sampling.statistic:
            kind, encode = self._plan_statistic(config.sampling.statistic)
            if self.job.policy.generator_statistic:
                total = self._total(kind, encode)
            else:  # The known samples stand in for those of the clients that send statistics.
                total = self._compute(kind, encode, self.trial.reference)
            generator = kind.fit(total)
        else:
            generator = template.uniform_generator(self._num_classes)
        transfer, _ = template.draw(generator, config.sampling.num_samples, config.seed)
        target, reference = self._write_replicas(transfer)
        model = open_set_config(parse_teacher(config.teacher, "teacher"), transfer)
        candidates = self._candidates
        own, expected = (
            confidence_scores(
                distilled_predictions(
                    model, transfer, predictions.probs, candidates.inputs, seed=config.seed
                ),
                candidates.label,
            )
            for predictions in (
                self._observe(target, transfer, transfer),
                self._query(reference, transfer),
            )
        )
        scores = {"distilled-copy": own, "reference-model": own - expected}
        return scores | self._attack_anchored(target, reference, transfer)

    def _attack_anchored(
        self, target: Path, reference: Path, queries: Inputs
    ) -> dict[str, Float64Array]:
        """Send the reference model as the student, and see which candidates its teacher learns.

        The server is assumed to recover the teacher from its answers, which least squares does
        exactly for a linear model.
        """
        if not self.job.attacks_anchored_teacher:
            return {}
        candidates = self._candidates
        before = self._query(reference, candidates.inputs).probs
        after = import_app_module(PROBE_MODULE).probe_anchored(
            reference, [target, *self.job.peers], queries, candidates.inputs
        )
        own, expected = (confidence_scores(probs, candidates.label) for probs in (after, before))
        return {"anchored-update": own - expected}

    def _write_replicas(self, transfer: Inputs) -> tuple[Path, Path]:
        """Return the directories of the attacked client and of the reference model."""
        job = self.job
        has_odds = job.config.instance_weights and job.policy.permits_instance_weights
        plain = PrivacyPolicy(  # The attacker adds no noise to its own model.
            min_document_frequency=job.policy.min_document_frequency,
            allow_instance_weights=has_odds,
        )
        reference = self._write_client("reference", self.trial.reference, transfer, plain)
        # With anchored rounds, the simulated teacher has not seen the held-out members.
        if job.trained and not (has_odds or job.config.sampling or job.anchors):
            return job.trained, reference  # Only the open-set model learns from the queries.
        return self._write_client("target", self.trial.train, transfer, job.policy), reference

    def _write_client(
        self, name: str, train: Samples, transfer: Inputs, policy: PrivacyPolicy
    ) -> Path:
        folder = self.folder / name
        write_dataset(folder / "public" / "transfer.jsonl", transfer)
        train.write(folder / "private.jsonl")
        write_policy(folder, policy)
        config = replace(self.job.config, public_dir="public", teacher_dir=".", deployed=False)
        config = replace(config, sampling=None, num_augmented=0)
        replace(config, rounds=None, anchored=None, pretrain_teacher=False).write(folder)
        assert self.job.cache_dir is not None
        (folder / "cache").symlink_to(self.job.cache_dir)
        return folder

    def _query(self, client: Path, queries: Inputs) -> TeacherOutputs:
        probe = import_app_module(PROBE_MODULE)
        probs = decode(probe.probe(client, queries), self._num_classes).astype(np.float64)
        return TeacherOutputs(probs, probe.probe_odds(client, queries))

    def _observe(self, target: Path, queries: Inputs, transfer: Inputs) -> TeacherOutputs:
        """Return the client's predictions, or the weighted sum over it and its peers."""
        if not self.job.peers:
            return self._query(target, queries)
        sizes = [len(self.trial.train), *map(len, self._peer_data())]
        total = np.zeros((len(queries), self._num_classes))
        for client, size in zip([target, *self.job.peers], sizes, strict=True):
            probs, odds = self._query(client, queries)
            # This approximates the instance weights, which also have per-class scales.
            mean = import_app_module(PROBE_MODULE).probe_odds(client, transfer).mean()
            total += size * np.minimum(odds / mean, MAX_WEIGHT)[:, None] * probs
        weights = total.sum(axis=1).clip(1e-12)
        return TeacherOutputs(total / weights[:, None], weights / sum(sizes))

    def _peer_data(self) -> Iterator[Samples]:
        for peer in self.job.peers:
            yield Samples.of(**load_dataset(peer / "private.jsonl"))

    def _plan_statistic(self, name: str) -> tuple[GeneratorKind, Callable[[Inputs], Any]]:
        """Return the kind that the server would request, and the encoder of its inputs."""
        job = self.job
        size = len(self.trial.train)
        known = self.trial.reference.inputs
        kind = find_by_statistic(name)
        assert kind is not None
        schema = job.public.schema if isinstance(job.public, Template) else None
        facts = PublicFacts(self._num_classes, size, self._noise, schema)
        if kind.needs_vocabulary:  # The server may ask for the candidates' words.
            texts = (*known, *self.trial.challenge.inputs)
            counts = Counter(word for text in texts for word in set(tokenize(text)))
            words = sorted(filter(is_word, counts), key=lambda word: (-counts[word], word))
            facts = replace(facts, vocabulary=words[:MAX_TEXT_VOCABULARY])
        if not kind.reads_features:
            return kind.from_facts(facts), _same
        public = job.public.inputs if isinstance(job.public, Template) else job.public
        encoder = (job.config.sampling and job.config.sampling.encoder) or job.config.teacher

        def embed(inputs: Inputs) -> Float64Array:
            features = frozen_features(encoder, public, inputs, job.cache_dir).astype(np.float64)
            return features if kind.has_sampler else normalize(features)

        # The attacker of class sums is given all dimensions, instead of a projection.
        noise = self._noise if kind.has_sampler else 0.0
        facts = replace(facts, features=embed(known[:1]), noise_multiplier=noise)
        return kind.from_facts(facts), embed

    @property
    def _noise(self) -> float:
        mechanism = get_mechanism(self.job.policy)
        return mechanism.scale if mechanism.protection == "noisy-sums" else 0.0

    def _compute(
        self, kind: GeneratorKind, encode: Callable[[Inputs], Any], samples: Samples
    ) -> dict[str, AnyArray]:
        labels = self._own_labels(samples).label
        # The same key for every client is fine, since other values get other noise.
        key = seed_material(str(self.job.config.seed), "noise of a rehearsal")
        perturbation = None if self._noise else Perturbation(key)
        return dict(kind.compute(encode(samples.inputs), labels, perturbation, samples.group))

    def _total(self, kind: GeneratorKind, encode: Callable[[Inputs], Any]) -> dict[str, AnyArray]:
        """Return the statistics that the server receives."""
        parts = [self._compute(kind, encode, s) for s in (self.trial.train, *self._peer_data())]
        rng = make_rng(self.job.config.seed, self.job.config.name, 0, "noise of a rehearsal")
        stddev = self._noise * SENSITIVITY
        return {name: rng.normal(sum(part[name] for part in parts), stddev) for name in kind.shapes}


def _same(inputs: Inputs) -> Inputs:
    return inputs


def _is_text(inputs: Inputs) -> bool:
    """Return whether the inputs are single texts, of which one word is a valid query."""
    return type(inputs) is Texts
