"""The pairs of features that cannot be combined, and why."""

from collections.abc import Iterator

from fedkd.app.scenario.compatibility import features as f
from fedkd.app.scenario.compatibility.base import Feature, Rule
from fedkd.app.scenario.generators import ENCODER_ADVICE
from fedkd.federation.releases.base import ArrayRelease


def derive_rules(feature: Feature) -> Iterator[Rule]:
    """Yield the conflicts that follow from the declaration of the release that a feature needs."""
    release = feature.release
    if release is None:
        return
    needed = f"the clients' {release.reveals.removeprefix('the ')}"
    reasons = {}
    for protection, mechanism in f.PROTECTIONS.items():
        if protection in release.protected_by:
            continue
        if mechanism is not f.NO_TEACHERS:
            reasons[mechanism] = f"the mechanism does not protect {needed}"
        elif not feature.works_without_teachers:
            reasons[mechanism] = "the clients then train no independent teachers"
    if issubclass(release, ArrayRelease) and not (release.additive or feature.works_locally):
        reasons[f.SECURE_PREDICTIONS] = f"a sum cannot stand in for {needed}"
    for privacy, reason in reasons.items():
        if feature.is_purpose:
            remedy = f"{feature.remedy} Otherwise, change or remove this key."
            yield Rule(privacy, feature, reason, remedy)
        else:
            yield Rule(feature, privacy, reason)


_FEATURES = (*f.METHOD_RELEASES, *(v for v in vars(f).values() if isinstance(v, Feature)))
_DERIVED = tuple(rule for feature in _FEATURES for rule in derive_rules(feature))

_CANCELS = "an unchanged teacher cancels between two sums, which exposes the others"
_PRIVACY = (
    Rule(
        f.UNREACHABLE_THRESHOLD,
        f.SECURE_AGGREGATION,
        "a sum needs three clients, and enough honest ones to hide each other",
        "Add clients, or lower `privacy.min_clients` and `privacy.max_colluding`.",
    ),
    Rule(
        f.LOCAL_PRIOR_CORRECTION,
        f.PROTECTIONS["noisy-labels"],
        "the mechanism does not protect a teacher's mean prediction",
        "Set it to 'tuned'.",
    ),
    Rule(f.PERSON_LEVEL_DP, f.NO_GROUPS, "nothing says which records belong to one person"),
    Rule(f.CLIENT_SAMPLING, f.SECURE_AGGREGATION, "sums over different clients can be subtracted"),
    Rule(f.DECLINED_CODISTILLATION, f.SECURE_ROUNDS, _CANCELS),
    Rule(f.UNTRAINABLE_TEACHER, f.SECURE_ROUNDS, _CANCELS),
    Rule(f.TRAINING_MECHANISM, f.PRETRAINED_TEACHERS, "it has no training to make private"),
    Rule(f.GRADIENT_MECHANISM, f.ESTIMATOR_TEACHERS, "an estimator has no gradients"),
    Rule(
        f.UNLISTED_MECHANISM,
        f.STATISTICS,
        "one of them may not be released under this mechanism",
        "Use 'gaussian', or public data. 'dp-sgd' and 'pate' only cover a generator's statistic, "
        "in one round, and with a `statistics_cost` in any override.",
    ),
    Rule(
        f.DEVIATING_OVERRIDES,
        f.SHARED_POLICY,
        "either all clients send statistics instead of predictions or none",
    ),
)

_TRAINING = (
    Rule(
        f.ROBUST_MEAN,
        f.PER_TEACHER_LOSS,
        "the loss has no mean to replace",
        "Set `$method.aggregation.robust = 'none'`.",
    ),
    Rule(f.HIDDEN_TARGETS, f.ROUNDS, "each round only passes on one probability per class"),
    Rule(f.ENSEMBLE_MECHANISM, f.CONTINUED_TRAINING, "only a single teacher can continue training"),
    Rule(f.LARGE_QUORUM, f.ROUNDS, "no round could reach it", "Lower it, or sample more clients."),
    Rule(
        f.SAMPLES_PER_ROUND,
        f.SERVER_TEACHER,
        "that teacher predicts the whole transfer set",
        "Set `server.use_as_teacher = false`.",
    ),
    Rule(f.EARLY_STOPPING, f.NO_SERVER_DATA, "the metric needs a [server] table"),
    Rule(
        f.SERVER_CALIBRATION,
        f.NO_SERVER_DATA,
        "a saved model alone brings no samples",
        "Remove it, or set `server.source` or `server.max_samples`.",
    ),
    Rule(f.WARM_START, f.EXTRA_OUTPUTS, "the server model has another output layer"),
    Rule(f.PRETRAINING, f.SAVED_SERVER_MODEL, "the server's data is then only for validation"),
    Rule(
        f.CLIENT_EVALUATION,
        f.MAIN_EXTRA_OUTPUTS,
        "clients build a student with one output per class",
        "List a method such as 'knot' first.",
    ),
    Rule(
        f.HIDDEN_TARGETS,
        f.ESTIMATOR_STUDENT,
        "an estimator only fits soft labels",
        "Use 'cross-entropy', or an 'mlp' student.",
    ),
    Rule(f.WARM_START, f.ESTIMATOR_STUDENT, "an estimator is always fit from scratch"),
    Rule(f.WEIGHT_AVERAGING, f.ESTIMATOR_STUDENT, "an estimator is not trained in gradient steps"),
    Rule(
        f.LOCAL_STUDENT,
        f.CLIENT_EVALUATION,
        "clients cannot rebuild it from its weights",
        "Use a model such as 'bow', 'mlp' or a 'transformer' with a `name`, or "
        "set `clients.evaluate_student = false`.",
    ),
)

_ANCHORED = (
    Rule(f.ANCHORED, f.ANY_MECHANISM, "nothing bounds a record's effect on their teachers"),
    Rule(f.ANCHORED, f.NO_TEACHERS, "the clients then train no teachers"),
    Rule(f.ANCHORED, f.LOCAL_STUDENT, "clients cannot rebuild it from its weights"),
    Rule(
        f.ANCHORED,
        f.SERVER_OUTSIDE_ROUNDS,
        "the rounds would unlearn it",
        "Remove either setting, or set the algorithm to 'one-shot'.",
    ),
    Rule(
        f.MASKED_CONFIDENCE_WEIGHTS,
        f.ANCHORED,
        "under secure aggregation, no client knows the total of these weights",
        steers_defaults=False,  # A choice of weights does not ask for another protocol.
    ),
    Rule(f.UNMET_TEACHERS, f.NO_TEACHERS, "the clients then train no teachers"),
    Rule(
        f.PRIVATE_ROUNDS,
        f.NO_SHARED_BUDGET,
        "they need 'gaussian' noise for records or people, and synthetic queries, public rows with "
        "'mlp' or 'sklearn' teachers, or frozen text encoders as teachers",
    ),
    Rule(f.PRIVATE_ROUNDS, f.SERVER_OUTSIDE_ROUNDS, "the rounds would unlearn it"),
    Rule(
        f.PRIVATE_ROUNDS,
        f.CLIENT_SAMPLING,
        "each client sets its budget aside for all rounds",
        "Ask all clients. With public data, `algorithm.name = 'consensus'` can sample them.",
    ),
    Rule(f.BOUNDED_ROUNDS, f.SECURE_AGGREGATION, "no bound can be enforced inside a sum"),
)

_COMBINED = (
    Rule(
        f.COMBINED,
        f.PROTECTED_RELEASES,
        "its statistics have no such protection, and under DP it does not beat the encoder alone",
    ),
    Rule(
        f.COMBINED,
        f.INFLUENCE_LIMIT,
        "nothing validates its head, in which one client's statistics count in full",
    ),
    Rule(f.COMBINED, f.EXTRA_OUTPUTS, "the encoder's head has one output per class"),
    Rule(f.COMBINED, f.UNLABELED, "the encoder's head learns from the clients' labeled texts"),
    Rule(f.WEIGHT_AVERAGING, f.COMBINED, "it would train only the bag of words"),
)

_DATA = (
    Rule(f.AUGMENTATION, f.SAMPLES_PER_ROUND, "the rounds only divide the original samples"),
    Rule(f.BASELINES, f.NO_TEST_SET, "there is nothing to evaluate them on"),
    Rule(f.CLIENT_EVALUATION, f.NO_TEST_SET, "the clients have no test data either"),
    Rule(f.CROSS_VALIDATION, f.UNLABELED, "there are no labels to score the folds on"),
    Rule(f.CROSS_VALIDATION, f.LABEL_SHIFTS, "the folds would be scored on shifted labels"),
    Rule(f.CROSS_VALIDATION, f.PRETRAINED_TEACHERS, "it cannot be trained again without a fold"),
    Rule(f.CROSS_VALIDATION, f.CLIENT_EVALUATION, "the clients then hold out no test data"),
    Rule(f.LABELED_DATA_OPTIONS, f.UNLABELED, "all of the data is the transfer set"),
    Rule(
        f.SERVER_SPLIT, f.NO_LABELED_SOURCE, "the server needs labels", "Set it to a labeled file."
    ),
)

_NEEDS_REAL_SAMPLES = "that needs real samples"
_SAMPLED = (
    Rule(
        f.SAMPLED,
        f.NO_GENERATOR,
        "a schema only describes tables, images need a frozen backbone that teachers and student "
        "share, and texts under DP a student that is a frozen encoder or, except for pairs, a bag "
        "of words with the default `num_features`",
        f"{f.SAMPLED.remedy} {ENCODER_ADVICE}",
    ),
    Rule(
        f.FINE_TUNING,
        f.PSEUDO_TEXTS,
        "they have no word order, so fine-tuning on them can be less accurate than a frozen "
        "encoder, and takes far longer",
    ),
    Rule(
        f.TRANSFER_SOURCE,
        f.SAMPLED,
        "there is only one transfer set",
        "Remove `data.transfer.from` to use these samples.",
    ),
    Rule(f.AUGMENTATION, f.SAMPLED, "clients download no samples", "Raise `max_samples` instead."),
    Rule(f.CLASS_SUM_STATISTIC, f.SAMPLED, _NEEDS_REAL_SAMPLES),
    Rule(
        f.NO_TEACHERS,
        f.SCHEMA_ROWS,
        "the clients then send nothing but predictions",
        "Set `data.transfer.from = 'synthetic'`.",
    ),
    Rule(f.CLIENT_LEVEL_DP, f.SYNTHETIC, "it rescales the counts", "Provide public data."),
    Rule(
        f.PRETRAINING,
        f.SYNTHETIC_EMBEDDINGS,
        "a teacher cannot mix them with the server's samples",
        "Remove it, or provide public samples in `data.transfer.source`.",
    ),
    Rule(f.BACKDOOR, f.NO_WORDS, "its trigger is a word", "Choose another kind of attack."),
    Rule(f.GENERATOR_OPTIONS, f.NOT_SYNTHETIC, "no generator is fitted"),
    Rule(
        f.NO_SOURCE,
        f.SIMULATION,
        "simulated clients get their data from it",
        "Set it, or set `run.backend = 'remote'` if this is a job for a deployment.",
    ),
    Rule(f.NO_SOURCE, f.REAL_SAMPLES, "the samples come from it"),
)

_TOPICS = (
    Rule(f.OTHER_ORIGINS, f.TOPICS, "their public documents come from the training split"),
    Rule(
        f.DOMAIN_PARTITION,
        f.TOPICS,
        "their corpus has no domain column",
        "List one file per client in `data.source`, or use `by = 'dirichlet'`.",
    ),
)

_DEPLOYMENT = (
    Rule(f.FAULTS, f.DEPLOYMENT, "only simulated clients fail on request"),
    Rule(f.SEEDED_NOISE, f.DEPLOYMENT, "the server could subtract it"),
    Rule(f.PLUGINS, f.DEPLOYMENT, "clients never run the coordinator's code"),
    Rule(f.BASELINES, f.DEPLOYMENT, "they need all private data or weights"),
    Rule(f.CROSS_VALIDATION, f.DEPLOYMENT, "every fold would need its own releases and budget"),
    Rule(f.CENTRALIZED_TOPICS, f.DEPLOYMENT, "it needs the private documents"),
    Rule(f.LABEL_SHIFTS, f.DEPLOYMENT, "clients have their own labels"),
    Rule(f.CLIENT_INDICES, f.DEPLOYMENT, "clients have no order", "List them by name."),
    Rule(
        f.ADVERSARIES,
        f.DEPLOYMENT,
        "clients control their own behavior",
        "Remove it, or simulate the attack with `fedkd run`.",
    ),
    Rule(
        f.DISCLOSING_SEEDS,
        f.DEPLOYMENT,
        "each would send other training samples to the clients, more than were declared public",
        "Use one seed, or a separate public dataset.",
    ),
    Rule(
        f.PRIVATE_PRETRAINING,
        f.DEPLOYMENT,
        "it would send training samples of `data.source` to the clients, with their labels",
        "Set `server.source` to a file that every client may see.",
    ),
    Rule(
        f.SWEPT_PRIVACY,
        f.DEPLOYMENT,
        "a job ignores the sweep, so these settings would not apply",
        "Put one value of each key in [privacy] and remove [sweep].",
    ),
    Rule(
        f.SECURE_OVERRIDES,
        f.DEPLOYMENT,
        "they could silence all clients but one",
        "Use each client's policy.toml.",
    ),
    Rule(
        f.NO_SPARE_CLIENTS,
        f.DEPLOYMENT,
        "one client could stop the sum after the others have spent their budget",
        "Use at least four clients and the default `privacy.max_dropout`, turn secure aggregation "
        "off, or accept the risk with `privacy.spare_clients = 0`.",
    ),
)

RULES = (
    *_DERIVED,
    *_PRIVACY,
    *_TRAINING,
    *_ANCHORED,
    *_COMBINED,
    *_DATA,
    *_SAMPLED,
    *_TOPICS,
    *_DEPLOYMENT,
)
