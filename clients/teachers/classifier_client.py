"""Train, query and evaluate a client's classification teacher.

:mod:`clients.teacher_steps` calls this module. In a one-shot run, ``train`` fits the teacher to the
private data, and ``release_predictions`` returns its probabilities for the transfer set. ``bias``
estimates the class bias from which KNOT can weight the teachers. In co-distillation, ``learn``
continues training on the server's soft labels. Every release still has to pass the gate.
"""

import logging
import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import compress
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array, GenericArray
from fedkd._utils.files import read_json, write_json
from fedkd._utils.gradient_steps import UNKNOWN, count_steps
from fedkd._utils.remote_files import fetch
from fedkd._utils.seeds import make_rng
from fedkd.aggregation.class_sets import find_answered_classes
from fedkd.aggregation.ensemble import smooth_probs
from fedkd.aggregation.priors import prior_correction_factors
from fedkd.aggregation.weights import bias_vector
from fedkd.cache.keys import digest
from fedkd.data.types.spec import InputSpec
from fedkd.errors import ReleaseError
from fedkd.federation.privacy.allow_list import PRETRAINED_EMBEDDINGS
from fedkd.federation.privacy.config import get_mechanism
from fedkd.federation.protocol.encoding import prediction_mask, probability_dtype, value_dtype
from fedkd.federation.protocol.messages import Metrics
from fedkd.federation.protocol.release import Release, RowRange
from fedkd.federation.releases.metric_noise import noisy_sums
from fedkd.federation.releases.predictions import Probabilities
from fedkd.federation.releases.replies import SCORES
from fedkd.federation.run_directory import PERSONALIZED_LINK, ROUNDS_DIR
from fedkd.metrics.additive import scores_from_sums
from fedkd.metrics.scores import compute_scores
from fedkd.models import Classifier, parse_teacher, saved_classifier
from fedkd.models.base import EstimatorModel, TrainableModel
from fedkd.models.determinism import single_thread
from fedkd.models.serialization import METADATA_FILE, README_FILE
from fedkd.models.training import trainer
from fedkd.models.training.label_loss import teacher_loss
from fedkd.models.training.linear import fit_single_class

from ..client import RELEASES_DIR, Client
from ..gate import charge_training
from ..public_sets import public_fingerprint
from ..state import out_of_order_error
from .cached_stages import cached_outputs, cached_teacher
from .instance_odds import class_prior, has_open_set, open_set_odds, train_open_set
from .pretrained import (
    get_pretrained_teacher,
    hidden_layers_error,
    predict_pretrained,
    prepare_pretrained,
)
from .retraining import (
    link_personalized_model,
    load_with_extended_vocab,
    must_change_teacher,
    pretrain,
    record_history,
    train_on_soft_labels,
)


@dataclass(frozen=True)
class ClassifierClient:
    """A client's classifier, which is trained under its policy's mechanism.

    Predictions are computed once per public set and cached, so retries return identical bytes.

    Attributes:
        client: The client.
        step_outputs: Returns the probabilities that the current step releases, by public set.
    """

    client: Client
    step_outputs: Mapping[str, Callable[[], GenericArray]] = field(default_factory=dict)

    def train(self) -> Metrics:
        """Train the teacher if it is not already saved, and return the training metrics."""
        client = self.client
        file = self.client.round_dir / "teacher.json"
        if not file.is_file():
            if client.round:  # No budget is set aside for a second teacher from scratch.
                raise ReleaseError("Only co-distillation trains a later $key.", key="teacher")
            # Discard models derived from a previous teacher, which may not have been private.
            (client.folder / PERSONALIZED_LINK).unlink(missing_ok=True)
            for derived in (fetch(client.folder / ROUNDS_DIR), client.round_dir / RELEASES_DIR):
                if derived.exists():
                    shutil.rmtree(derived)
            metrics = cached_teacher(client, self._fit)
            # Teachers are never published, so they need no model card.
            (client.round_dir / "teacher" / README_FILE).unlink(missing_ok=True)
            write_json(file, metrics)
        if client.round and not (client.round_dir / "teacher" / METADATA_FILE).is_file():
            raise out_of_order_error("round", client.round)  # A later teacher has replaced it.
        return dict(read_json(file))

    def teacher(self, *, private_inputs: bool = False) -> Classifier:
        """Load the locally trained teacher, raising :class:`ReleaseError` for a pretrained one."""
        self.train()
        if get_pretrained_teacher(self.client) is not None:
            raise hidden_layers_error(self.client)
        cache_dir = self.client.cache_dir if private_inputs else self.client.public_cache_dir
        model = parse_teacher(self.client.config.teacher, "teacher")
        return saved_classifier.load_trained(self.client.round_dir / "teacher", model, cache_dir)

    def predict(self, inputs: Sequence[Any], *, private: bool = False) -> Float64Array:
        """Return class probabilities or PATE vote fractions, shape (num_samples, num_classes).

        An all-zero row marks a missing prediction, as a function gives for ``private`` samples.
        """
        pretrained = get_pretrained_teacher(self.client)
        if pretrained is not None:
            return predict_pretrained(self.client, pretrained, inputs, private=private)
        self.train()
        with single_thread():
            mechanism = get_mechanism(self.client.policy)
            setup = replace(self.client.teacher_setup, cache_dir=self.client.public_cache_dir)
            fractions = mechanism.predict_ensemble(setup, inputs)
            if fractions is not None:
                return fractions
            return trainer.predict_proba(self.teacher(), inputs)

    def learn(self, inputs: Sequence[Any], soft_labels: Float32Array, digest: str) -> None:
        """Train this round's teacher from the last one, unless it is already saved.

        Args:
            inputs: Public samples.
            soft_labels: Their targets, shape (len(inputs), num_classes).
            digest: The hash of the step, its inputs and its queries, for the teacher's history.

        Raises:
            ReleaseError: If there is no earlier teacher.
        """
        client = self.client
        file = client.round_dir / "teacher.json"
        previous = client.at_round(client.round - 1).round_dir
        if not (previous / "teacher.json").is_file():
            raise ReleaseError("The teacher must be trained before co-distillation.", key="teacher")
        if file.is_file():
            return
        record_history(client, digest)
        targets = soft_labels / soft_labels.sum(axis=1, keepdims=True)

        def fit() -> Metrics:
            with single_thread():
                teacher = train_on_soft_labels(client, inputs, targets)
            if teacher is not None:
                teacher.save(client.round_dir / "teacher", client.config.class_names)
            self._save_input_spec()
            return {"num_samples": len(targets)}

        must_change = must_change_teacher(client)
        metrics = cached_teacher(client, fit, previous / "teacher", inputs, targets, must_change)
        link_personalized_model(client)
        write_json(file, metrics)

    def probabilities(self, set_name: str = "transfer") -> GenericArray:
        """Return the predictions for a whole public set, shape (num_samples, num_classes)."""
        inputs = self.client.public_inputs(set_name)
        public_id = public_fingerprint(self.client.folder, self.client.config, set_name)
        return self._probabilities(f"{set_name}-{public_id[:16]}", inputs)

    def outputs(self, key: str, compute: Callable[[Any], Float64Array]) -> GenericArray:
        """Apply a function to the teacher once per key, and return it in the job's encoding.

        The function gets the trained ``Classifier``, or else the ``PretrainedTeacher``.
        """
        client = self.client
        dtype = value_dtype(client.config.encoding)
        pretrained = get_pretrained_teacher(client)
        if pretrained is not None:
            if not client.policy.allows(PRETRAINED_EMBEDDINGS, deployed=client.config.deployed):
                raise hidden_layers_error(client)
            # Simulated clients share such a teacher's outputs, but each seeds its own subclasses.
            key = f"{key}-{digest(client.config.name)}"

        def encode() -> GenericArray:
            with single_thread():
                values = compute(pretrained or self.teacher())
            with np.errstate(over="ignore"):
                encoded = values.astype(dtype)
            if not np.isfinite(encoded).all():
                message = f"The teacher's outputs overflow {dtype}. Set $key to 'float32'."
                raise ReleaseError(message, key="release.encoding")
            return encoded

        return self._cached(f"{key}-{dtype}", encode)

    def release_predictions(self, set_name: str, row_range: RowRange, public_id: str) -> Release:
        """Release the teacher's class probabilities for a range of the transfer or test set."""
        inputs = self.client.check_public_set(set_name, public_id, row_range)
        name = f"{set_name}-{public_id[:16]}"
        rows = slice(*row_range)
        compute = self.step_outputs.get(set_name, partial(self._probabilities, name, inputs))
        probs = compute()
        arrays = {"probs": np.ascontiguousarray(probs[rows])}
        if has_open_set(self.client):
            arrays["log_odds"] = np.array(self._log_odds(name, inputs)[rows])
            # Send no class frequencies for a pretrained teacher. They describe the client's data,
            # whereas the teacher may also know classes that this data lacks.
            if get_pretrained_teacher(self.client) is None:
                arrays["class_prior"] = self._class_prior(probs)
        # Class frequencies already tell the server how far to trust the teacher on each class.
        if set_name == "transfer" and "class_prior" not in arrays and self._declares_classes:
            classes = np.array(self._cached(f"classes-{public_id[:16]}", self._find_classes))
            pretrained = get_pretrained_teacher(self.client)
            nesting = pretrained.nesting(self.client.config.class_names) if pretrained else None
            if classes.any() and nesting is not None and (nesting >= 0).any():
                arrays |= {"classes": classes, "nesting": (nesting + 1).astype(np.uint32)}
            elif classes.any() and not classes.all():
                arrays["classes"] = classes
        return Release(
            Probabilities.kind,
            arrays,
            transfer_id=public_id,
            label_id=self.client.label_id,
            row_range=row_range,
        )

    @property
    def _declares_classes(self) -> bool:
        """Whether the teacher may list its classes. Once it learns from others, it has them all."""
        client = self.client
        is_protected = get_mechanism(client.policy).protection is not None
        return not (is_protected or client.round or client.pretrains)

    def _find_classes(self) -> GenericArray:
        """Mark the classes that a pretrained teacher answers, or that enough of the people have."""
        client = self.client
        if get_pretrained_teacher(client) is not None:
            return find_answered_classes(self.probabilities()).astype(np.uint8)
        data = client.load_private_data("private")
        people = data.group or range(len(data))
        labels = [label for label, _ in set(zip(data.label.tolist(), people, strict=True))]
        counts = np.bincount(labels, minlength=len(client.config.class_names))
        return np.asarray(counts >= client.min_document_frequency, np.uint8)

    def bias(self) -> Float32Array:
        """Estimate the teacher's class bias b_k on random inputs, shape (num_classes,).

        Raises:
            ReleaseError: If the teacher made no predictions.
        """
        config = self.client.config
        transfer = self.client.public_inputs("transfer")
        public_id = public_fingerprint(self.client.folder, config, "transfer")
        rng = make_rng(config.seed, "", 0, "random inputs")  # the same on all clients
        inputs = transfer.content_free(config.num_bias_inputs, rng)
        probs = np.asarray(self._probabilities(f"random-{public_id[:16]}", inputs), np.float64)
        probs = probs[prediction_mask(probs)]
        # Under DP, fall back to a uniform prediction. A refusal would reveal, without any noise,
        # that the teacher predicted nothing.
        if not len(probs) and get_mechanism(self.client.policy).unit:
            probs = np.ones((1, probs.shape[1]))
        probs /= probs.sum(axis=1, keepdims=True)  # Undo float16 rounding of the sums.
        if not len(probs):
            raise ReleaseError(
                "The teacher made no predictions to estimate its bias from.", code="no_predictions"
            )
        return bias_vector(probs, config.bias_estimator).astype(np.float32)

    def prior_correction_factors(self, strength: float) -> Float64Array:
        """Return the factors that remove the teacher's class prior, shape (num_classes,).

        The prior is always estimated as the mean prediction on the transfer set.
        """
        probs = self.step_outputs.get("transfer", self.probabilities)()
        smoothed = smooth_probs(probs[prediction_mask(probs)])
        return prior_correction_factors(smoothed.mean(axis=0), strength, len(smoothed))

    def evaluate_round_teacher(self) -> Metrics:
        """Evaluate this round's teacher on the local test set, exactly and only for local use."""
        test = self.client.load_private_data("test")
        probs = self._predict_test(test.inputs)
        return score_predictions(probs, test.label.tolist())

    def evaluate(self) -> Metrics:
        """Evaluate this round's teacher, with the same noise as in the student's evaluation.

        If a teacher always predicts one class, its exact accuracy would reveal how many test
        samples have that class.
        """
        test = self.client.load_private_data("test")
        probs = self._predict_test(test.inputs)
        labels = test.label
        valid = prediction_mask(probs) & (labels >= 0)
        if not valid.any():
            return {"num_samples": 0}
        groups = list(compress(test.group, valid))
        sums = noisy_sums(probs[valid], labels[valid], self.client.perturbation, groups)
        scores = scores_from_sums(sums)
        return {"num_samples": int(valid.sum())} | {name: scores[name] for name in SCORES}

    def _predict_test(self, inputs: Sequence[Any]) -> Float64Array:
        """Predict private samples, shape (num_samples, num_classes). Zero rows are missing."""
        pretrained = get_pretrained_teacher(self.client)
        if not inputs:
            return np.zeros((len(inputs), len(self.client.config.class_names)))
        if pretrained is not None:
            return predict_pretrained(self.client, pretrained, inputs, private=True)
        with single_thread():
            return trainer.predict_proba(self.teacher(private_inputs=True), inputs)

    def _fit(self) -> Metrics:
        metrics = self._fit_teacher()
        train_open_set(self.client)
        if self.client.config.rounds and get_pretrained_teacher(self.client) is None:
            self._save_input_spec()
        return metrics

    def _save_input_spec(self) -> None:
        """Let ``fedkd.load_student`` read a co-distilled teacher, which the client keeps."""
        inputs = self.client.load_private_data("private").inputs
        InputSpec.of(inputs).save(self.client.round_dir / "teacher")

    def _fit_teacher(self) -> Metrics:
        """Train and save the teacher, through the privacy mechanism if it handles training."""
        pretrained = get_pretrained_teacher(self.client)
        if pretrained is not None:
            return prepare_pretrained(self.client, pretrained)
        client = self.client
        config = self.client.config
        model = parse_teacher(config.teacher, "teacher")
        data = client.training_data(model)
        public = client.public_inputs("transfer")
        label = data.label
        setup = replace(
            client.teacher_setup,
            init_from=pretrain(client),
            groups=data.group,
            on_start=partial(charge_training, client),
        )
        if get_mechanism(client.policy).fit_teacher(setup, data.inputs, label, public):
            return {"num_samples": len(label)}
        num_classes = len(config.class_names)
        if isinstance(model, EstimatorModel):
            count_steps(UNKNOWN)
            fitted = model.fit(
                data.inputs,
                label,
                num_classes,
                public=public,
                seed=setup.seed,
                class_names=config.class_names,
            )
            fitted.save(client.round_dir / "teacher", config.class_names)
            return {"num_samples": len(label)}
        assert isinstance(model, TrainableModel)
        with single_thread():
            teacher = (
                setup.build(public, fit_inputs=data.inputs)
                if setup.init_from is None
                else load_with_extended_vocab(setup.init_from, model, data.inputs, client.cache_dir)
            )
            # A co-distilled teacher is the client's own model, which must load without settings.
            save = teacher.save if config.rounds else partial(model.save_trained, teacher)
            if setup.init_from is None and fit_single_class(teacher, label):
                save(client.round_dir / "teacher", config.class_names)
                return {"num_samples": len(label)}
            loss = teacher_loss(model, label, config.ground_cost)
            title = f"{config.name}, teacher"
            fit = partial(trainer.fit, teacher, data.inputs, loss, seed=setup.seed, progress=title)
            fit = partial(fit, groups=client.split_keys())
            history = fit(setup.settings(len(label)))
            is_small = 0 < history.num_val <= trainer.MIN_VALIDATION_SAMPLES
            if is_small and not history.best_epoch and setup.init_from is None:
                # Early stopping kept the untrained model, which a tiny validation set often favors
                # because it has unseen classes. Train again without validation.
                fit(model.without_validation(len(label)))
        # These warnings depend on the private data, so they are logged and never sent.
        for warning in history.warnings:
            logging.getLogger(__name__).warning("Teacher %s: %s", config.name, warning)
        save(client.round_dir / "teacher", config.class_names)
        return {"num_samples": len(label)}

    def _probabilities(self, name: str, inputs: Sequence[Any]) -> GenericArray:
        """Return predictions of shape (num_samples, num_classes), cached under ``name``."""
        dtype = probability_dtype(self.client.config.encoding)
        # A simulation's test set consists of the sites' own rows.
        private = name.startswith("test-") and not self.client.config.deployed
        predict = partial(self.predict, inputs, private=private)
        return self._cached(f"{name}-{dtype}", lambda: predict().astype(dtype))

    def _log_odds(self, name: str, inputs: Sequence[Any]) -> GenericArray:
        """Return cached open-set odds as logarithms, which float16 can represent."""

        def compute() -> GenericArray:
            return np.log(open_set_odds(self.client, inputs)).astype(np.float16)

        return cached_outputs(
            replace(self.client, round=0), f"odds-{name}", compute, is_open_set=True
        )

    def _class_prior(self, probs: GenericArray) -> Float32Array:
        """Return the class frequencies to send along with ``probs``, shape (num_classes,)."""
        return class_prior(self.client, num_classes=probs.shape[1])

    def _cached(self, name: str, compute: Callable[[], GenericArray]) -> GenericArray:
        self.train()
        return cached_outputs(self.client, name, compute)


def score_predictions(probs: Float64Array, label: Sequence[int]) -> Metrics:
    """Compute classification metrics, skipping samples without a prediction (all-zero rows).

    Args:
        probs: Class probabilities, shape (num_samples, num_classes).
        label: True class of each sample. Negative labels are skipped.
    """
    y_true = np.asarray(label, np.int64)
    valid = prediction_mask(probs) & (y_true >= 0)
    if not valid.any():
        return {"num_samples": 0}
    cost = 1.0 - np.eye(probs.shape[1])
    scores = compute_scores(probs[valid], y_true[valid], cost, None)
    return {
        "num_samples": int(valid.sum()),
        "accuracy": scores.accuracy,
        "macro_f1": scores.macro_f1,
        "nll": scores.nll,
        "ece": scores.ece,
    }
