"""Compute a client's releases for a trial's training set, and attack them as the server could.

Client replicas in a temporary directory run the same code as real ones, but have no ledger and send
nothing.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.aggregation.anchored_targets import DEFAULT_TEMPERATURE
from fedkd.aggregation.instance_weights import MAX_WEIGHT
from fedkd.algorithms import client_schedule
from fedkd.algorithms.anchored import is_teaching, validate
from fedkd.app.audit.client_statistics import PlannedStatistic, plan_statistic
from fedkd.app.audit.probes import PROBE_MODULE, probe_anchored, probe_correction
from fedkd.app.audit.shadow_models import distilled_predictions
from fedkd.app.audit.trials import MembershipTrial, Scores
from fedkd.app.engines.apps import import_app_module
from fedkd.attacks.membership import confidence_scores
from fedkd.attacks.queries import TeacherOutputs, chosen_query_scores, word_probe_scores
from fedkd.attacks.statistics import statistic_scores
from fedkd.data.samples import Samples
from fedkd.data.types.base import Inputs
from fedkd.data.types.storage import write_dataset
from fedkd.data.types.text import Texts
from fedkd.federation.client_config import ClientConfig
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.policy import (
    write_policy,
)
from fedkd.federation.protocol.encoding import decode
from fedkd.federation.releases import ENCODER_STATISTICS, EVALUATION, WORDS
from fedkd.federation.releases.drawn_queries import Template
from fedkd.generators import GENERATORS
from fedkd.losses.subclass.assignment import SubclassConfig
from fedkd.models import TrainableModel, is_trainable, parse_model, parse_teacher
from fedkd.models.architecture import has_same_architecture, round_model
from fedkd.models.open_set_model import MIN_BACKGROUND, small_model
from fedkd.models.spec import ModelSpec
from fedkd.text import tokenize

MAX_ATTACKED_ROUNDS = 10
MAX_ANCHOR_QUERIES = 1000  # The anchor is a mean, so more queries only take longer.
_STATISTICS = tuple(kind.statistic for kind in GENERATORS.built_in().values())
_ATTACKED = (*_STATISTICS, ENCODER_STATISTICS)


@dataclass(frozen=True)
class ClientAudit:
    """A leakage audit of one simulated client that has no pretrained teacher.

    Attributes:
        config: The client's settings for the job.
        policy: The policy under which it serves the job.
        public: The job's transfer set, or the template if clients draw it from a generator.
        predicts: Whether the client sends a teacher's predictions.
        follow_ups: The job's queries for embeddings or subclasses.
        cache_dir: The cache of the client's features.
        trained: The directory of the simulated client, which was trained on the trial's data.
        peers: The directories of the other simulated clients in a secure sum. Without them, the
            attacker sees this client's own contribution.
    """

    config: ClientConfig
    policy: PrivacyPolicy
    public: Inputs | Template
    predicts: bool
    follow_ups: Sequence[tuple[str, SubclassConfig]]
    cache_dir: Path
    trained: Path
    peers: Sequence[Path]

    @property
    def can_draw_queries(self) -> bool:
        """Whether the job's generator, if any, is one that the audit can fit."""
        return self.config.sampling is None or self.config.sampling.statistic in ("", *_STATISTICS)

    @property
    def num_anchored(self) -> int:
        """The number of anchored rounds in which the client would teach."""
        return sum(map(is_teaching, client_schedule(self.config, self.policy)))

    @property
    def anchors(self) -> bool:
        """Whether the job has anchored rounds, and the client takes part in them."""
        return self.num_anchored > 0

    @property
    def validates(self) -> bool:
        """Whether the job sends students, and the client reports their loss and predictions."""
        return any(step.compute is validate for step in client_schedule(self.config, self.policy))

    @property
    def attacks_anchored_teachers(self) -> bool:
        """Whether :meth:`attack` covers the rounds. Its replicas predict without DP noise."""
        is_exact = not self.policy.protected_unit
        return self.anchors and self.predicts and self.can_draw_queries and is_exact

    @property
    def gaps(self) -> list[str]:
        """The releases from the training set that :meth:`attack` leaves out, as noun phrases."""
        config = self.config
        known = {*_ATTACKED, WORDS, EVALUATION}
        gaps = [f"the statistic {n!r}" for n in self.policy.released_statistics if n not in known]
        for name, step in client_schedule(config, self.policy).on_samples.kinds.items():
            if step.release and not (is_teaching(step) or step.compute is validate):
                gaps.append(f"the step {name!r}")
            if step.statistics_share < 1:
                gaps.append("the split of the budget (the statistics are attacked with all of it)")
        if self.anchors and not self.attacks_anchored_teachers:
            gaps.append("anchored rounds")
        elif self.num_anchored > MAX_ATTACKED_ROUNDS:
            gaps.append(f"anchored rounds after the first {MAX_ATTACKED_ROUNDS}")
        if self.validates:
            gaps.append("the validation of students")
        if not self.predicts:
            return gaps
        has_rounds = config.rounds is not None and config.rounds.count > 1
        conditions = {
            "predictions for samples of this kind of generator": not self.can_draw_queries,
            "embeddings of synthetic samples": self.follow_ups and config.sampling,
            "the rounds after the first": has_rounds
            and self.policy.allows("codistillation", deployed=True),
            "the effect of pretraining": config.pretrain_teacher
            and self.policy.allows("pretraining", deployed=True),
        }
        return gaps + [text for text, applies in conditions.items() if applies]

    def attack(self, trial: MembershipTrial, workspace: Path) -> Scores:
        """Run every attack that the job allows.

        Args:
            trial: The training set and candidates.
            workspace: A directory that may hold private data. Nothing is left in it.
        """
        self.cache_dir.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=workspace, prefix="audit-") as name:
            return trial.split(_Attacker(self, trial, Path(name).resolve()).run())


@dataclass(frozen=True)
class _Attacker:
    """Attacks one trial. The client replicas live in ``folder``."""

    job: ClientAudit
    trial: MembershipTrial
    folder: Path

    def run(self) -> dict[str, Float64Array]:
        job = self.job
        scores: dict[str, Float64Array] = {}
        for name in filter(_ATTACKED.__contains__, job.policy.released_statistics):
            statistic = self._plan_statistic(name)
            known = self.trial.reference
            found = statistic_scores(
                statistic.kind,
                statistic.total(self._client_data, job.policy),
                (statistic.encode(known.inputs), known.label),
                (statistic.encode(self._candidates.inputs), self._candidates.label),
            )
            # The queries' statistics have attacks of the same names.
            prefix = "encoder-" if name == ENCODER_STATISTICS else ""
            scores |= {prefix + attack: values for attack, values in found.items()}
        if job.predicts and job.can_draw_queries:
            if isinstance(job.public, Template):
                scores |= self._attack_drawn_queries(job.public)
            else:
                scores |= self._attack_chosen_queries(job.public)
        return scores

    @property
    def _candidates(self) -> Samples:
        challenge = self.trial.challenge
        return Samples.of(challenge.inputs, challenge.label)

    @property
    def _num_classes(self) -> int:
        return len(self.job.config.class_names)

    @cached_property
    def _client_data(self) -> list[Samples]:
        """The training sets of the attacked client and of its peers."""
        peers = (Samples.read(peer / "private.jsonl") for peer in self.job.peers)
        return [self.trial.train, *peers]

    def _plan_statistic(self, name: str) -> PlannedStatistic:
        job = self.job
        return plan_statistic(
            name,
            self.trial,
            config=job.config,
            policy=job.policy,
            public=job.public,
            cache_dir=job.cache_dir,
        )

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
        """Attack the predictions for an honest generator's samples."""
        transfer = self._draw_queries(template)
        target, reference = self._write_replicas(transfer)
        own = self._distill(transfer, self._observe(target, transfer, transfer))
        expected = self._distill(transfer, self._query(reference, transfer))
        scores = {"distilled-copy": own, "reference-model": own - expected}
        return scores | self._attack_anchored(target, reference, transfer)

    def _draw_queries(self, template: Template) -> Inputs:
        """Return the transfer set of an honest generator."""
        config = self.job.config
        assert config.sampling is not None
        if config.sampling.statistic:
            statistic = self._plan_statistic(config.sampling.statistic)
            if self.job.policy.generator_statistic:
                total = statistic.total(self._client_data, self.job.policy)
            else:  # The known samples stand in for those of the clients that send statistics.
                total = statistic.compute(self.trial.reference)
            generator = statistic.kind.fit(total)
        else:
            generator = template.schema_generator(self._num_classes)
        transfer, _ = template.draw(generator, config.sampling.num_samples, config.seed)
        return transfer

    def _distill(self, transfer: Inputs, outputs: TeacherOutputs) -> Float64Array:
        """Distill a copy of a model, which can be asked anything, and score the candidates."""
        config = self.job.config
        candidates = self._candidates
        model = small_model(parse_teacher(config.teacher, "teacher"), transfer)
        probs = distilled_predictions(
            model,
            transfer,
            outputs.probs,
            candidates.inputs,
            seed=config.seed,
            cache_dir=self.job.cache_dir,
        )
        return confidence_scores(probs, candidates.label)

    def _attack_anchored(
        self, target: Path, reference: Path, queries: Inputs
    ) -> dict[str, Float64Array]:
        """Send the reference model as the student, and see which candidates its teachers learn.

        The server is assumed to recover each teacher from its predictions, which least squares does
        exactly for a linear model.
        """
        rounds = self.job.config.algorithm
        if rounds is None or not self.job.attacks_anchored_teachers:
            return {}
        clients = [target, *self.job.peers]
        candidates = self._candidates
        teacher = parse_teacher(self.job.config.teacher, "teacher")
        student = parse_model(rounds.student, "student")
        trained = round_model(teacher, student)
        temperature = rounds.settings.get("temperature", DEFAULT_TEMPERATURE)
        if isinstance(trained, TrainableModel) and has_same_architecture(trained, student):
            if trained != teacher:  # Attack the student, which the rounds train in its place.
                reference = self._write_client(
                    "reference-student",
                    self.trial.reference,
                    queries,
                    self._plain_policy,
                    rounds.student,
                )
            count = min(self.job.num_anchored, MAX_ATTACKED_ROUNDS)
            anchor = queries[:MAX_ANCHOR_QUERIES]
            after = probe_anchored(
                reference,
                clients,
                anchor,
                candidates.inputs,
                count,
                settings=trained,
                temperature=temperature,
            )
        else:
            after = probe_correction(reference, clients, candidates.inputs, temperature)
        before = self._query(reference, candidates.inputs).probs
        own, expected = (confidence_scores(probs, candidates.label) for probs in (after, before))
        return {"anchored-update": own - expected}

    @property
    def _plain_policy(self) -> PrivacyPolicy:
        """The policy of the attacker's own models, to which it adds no noise."""
        job = self.job
        has_odds = job.config.instance_weights and job.policy.permits_instance_weights
        return PrivacyPolicy(
            min_document_frequency=job.policy.min_document_frequency,
            allow=("defaults",) if has_odds else ("defaults", "-instance_weights"),
        )

    def _write_replicas(self, transfer: Inputs) -> tuple[Path, Path]:
        """Return the directories of the attacked client and of the reference model."""
        job = self.job
        plain = self._plain_policy
        reference = self._write_client("reference", self.trial.reference, transfer, plain)
        # With anchored rounds, the simulated teacher has not seen the held-out members.
        if not (plain.permits_instance_weights or job.config.sampling or job.anchors):
            return job.trained, reference  # Only the open-set model learns from the queries.
        return self._write_client("target", self.trial.train, transfer, job.policy), reference

    def _write_client(
        self,
        name: str,
        train: Samples,
        transfer: Inputs,
        policy: PrivacyPolicy,
        teacher: ModelSpec | None = None,
    ) -> Path:
        folder = self.folder / name
        write_dataset(folder / "public" / "transfer.jsonl", transfer)
        train.write(folder / "private.jsonl")
        write_policy(folder, policy)
        config = replace(self.job.config, public_dir="public", teacher_dir=".", deployed=False)
        config = replace(config, sampling=None, num_augmented=0, teacher=teacher or config.teacher)
        config = replace(config, secret_noise=False)  # A replica releases nothing.
        replace(config, rounds=None, algorithm=None, pretrain_teacher=False).write(folder)
        (folder / "cache").symlink_to(self.job.cache_dir.resolve())
        return folder

    def _query(self, client: Path, queries: Inputs) -> TeacherOutputs:
        probe = import_app_module(PROBE_MODULE)
        probs = decode(probe.probe(client, queries), self._num_classes).astype(np.float64)
        return TeacherOutputs(probs, probe.probe_odds(client, queries))

    def _observe(self, target: Path, queries: Inputs, transfer: Inputs) -> TeacherOutputs:
        """Return the client's predictions, or the weighted sum over it and its peers."""
        if not self.job.peers:
            return self._query(target, queries)
        sizes = list(map(len, self._client_data))
        total = np.zeros((len(queries), self._num_classes))
        for client, size in zip([target, *self.job.peers], sizes, strict=True):
            probs, odds = self._query(client, queries)
            # This approximates the instance weights, which also have per-class scales.
            mean = import_app_module(PROBE_MODULE).probe_odds(client, transfer).mean()
            total += size * np.minimum(odds / mean, MAX_WEIGHT)[:, None] * probs
        weights = total.sum(axis=1).clip(1e-12)
        return TeacherOutputs(total / weights[:, None], weights / sum(sizes))


def _is_text(inputs: Inputs) -> bool:
    """Return whether the inputs are single texts, of which one word is a valid query."""
    return type(inputs) is Texts
