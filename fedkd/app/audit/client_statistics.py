"""Plan and compute the statistics that a client would release for a trial's training set."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array
from fedkd._utils.seeds import make_rng, seed_material
from fedkd.app.audit.trials import MembershipTrial
from fedkd.data.samples import Samples
from fedkd.data.types.base import Inputs
from fedkd.federation.client_config import ClientConfig
from fedkd.federation.privacy.config import PrivacyPolicy, get_mechanism
from fedkd.federation.privacy.secure_aggregation.shared_noise import planned_sharing
from fedkd.federation.releases import ENCODER_STATISTICS
from fedkd.federation.releases.drawn_queries import Template
from fedkd.federation.releases.encoder_statistics import embed_for_head
from fedkd.federation.releases.public_features import frozen_features
from fedkd.generators import SENSITIVITY, EmbeddingKind, GeneratorKind, Perturbation, PublicFacts
from fedkd.generators.discriminant import normalize
from fedkd.generators.perturbation import SiteShare
from fedkd.generators.registry import find_by_statistic
from fedkd.generators.tables.shares import divide_noise
from fedkd.generators.texts import list_terms
from fedkd.models.bow.pairs import link_pairs

MAX_TEXT_VOCABULARY = 8000


@dataclass(frozen=True)
class PlannedStatistic:
    """One statistic of a client, as the server would request it.

    Attributes:
        kind: The planned kind.
        encode: Converts samples to the kind's inputs.
        config: The client's settings for the job.
        noise: The DP noise multiplier, or 0.
        min_document_frequency: The setting in the client's policy.
    """

    kind: GeneratorKind
    encode: Callable[[Inputs], Any]
    config: ClientConfig
    noise: float
    min_document_frequency: int

    def compute(self, samples: Samples, share: SiteShare | None = None) -> dict[str, AnyArray]:
        """Return one client's arrays, before any DP noise."""
        labels = samples.label
        # The same key for every client is fine, since other values get other noise.
        key = seed_material(str(self.config.seed), "noise of a rehearsal")
        share = share and replace(share, key=key)
        perturbation = None if self.noise else Perturbation(key, share, self.min_document_frequency)
        inputs = self.encode(samples.inputs)
        groups = link_pairs(samples.inputs, samples.group) if perturbation else samples.group
        return dict(self.kind.compute(inputs, labels, perturbation, groups))

    def total(self, clients: Sequence[Samples], policy: PrivacyPolicy) -> dict[str, AnyArray]:
        """Return the sum that the server receives from one client, or from several with masks."""
        count = planned_sharing(policy, len(clients))
        sizes = {str(index): len(samples) for index, samples in enumerate(clients)}
        shares: Iterable[SiteShare | None] = [None] * len(clients)
        if count > 1:
            shares = divide_noise(sizes, count).values()
        parts = list(map(self.compute, clients, shares, strict=True))
        rng = make_rng(self.config.seed, self.config.name, 0, "noise of a rehearsal")
        stddev = self.noise * SENSITIVITY
        return {n: rng.normal(sum(part[n] for part in parts), stddev) for n in self.kind.shapes}


def plan_statistic(
    name: str,
    trial: MembershipTrial,
    *,
    config: ClientConfig,
    policy: PrivacyPolicy,
    public: Inputs | Template,
    cache_dir: Path,
) -> PlannedStatistic:
    """Plan a generator's statistic for a trial.

    Args:
        name: The statistic's name.
        trial: The client's samples, and the candidates.
        config: The client's settings for the job.
        policy: The policy under which it serves the job.
        public: The job's transfer set, or its template.
        cache_dir: The cache of the client's features.
    """
    mechanism = get_mechanism(policy.for_statistics())
    noise = mechanism.scale if mechanism.protection == "noisy-sums" else 0.0
    minimum = policy.min_document_frequency
    known = trial.reference.inputs
    if name == ENCODER_STATISTICS:
        assert config.algorithm is not None, "every job with a student has one"
        encode = partial(embed_for_head, config.algorithm.student, cache_dir=cache_dir)
        planned = EmbeddingKind.plan(encode(known[:1]).shape[1], len(config.class_names), 0)
        return PlannedStatistic(planned, encode, config, noise, minimum)
    kind = find_by_statistic(name)
    assert kind is not None
    schema = public.schema if isinstance(public, Template) else None
    facts = PublicFacts(len(config.class_names), len(trial.train), noise, schema)
    if kind.needs_vocabulary:  # The server has the client's list, and may add candidates' words.
        listed = list_terms(trial.train.inputs, trial.train.group, minimum)
        words = dict.fromkeys([*listed, *list_terms(known.concat([trial.challenge.inputs]))])
        facts = replace(facts, vocabulary=list(words)[:MAX_TEXT_VOCABULARY])
    if not kind.reads_features:
        return PlannedStatistic(
            kind.from_facts(facts), lambda inputs: inputs, config, noise, minimum
        )
    samples = public.inputs if isinstance(public, Template) else public
    encoder = (config.sampling and config.sampling.encoder) or config.teacher

    def embed(inputs: Inputs) -> Float64Array:
        features = frozen_features(encoder, samples, inputs, cache_dir).astype(np.float64)
        return features if kind.has_sampler else normalize(features)

    # The attacker of class sums is given all dimensions, instead of a projection.
    planned_noise = noise if kind.has_sampler else 0.0
    facts = replace(facts, features=embed(known[:1]), noise_multiplier=planned_noise)
    return PlannedStatistic(kind.from_facts(facts), embed, config, noise, minimum)
