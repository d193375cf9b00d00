"""A client whose teacher is a classifier: what it does when it is asked."""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import numpy as np

from fedkd._utils.arrays import Float64Array, GenericArray
from fedkd._utils.files import read_json, read_json_or_none, write_array, write_json
from fedkd.aggregation.priors import prior_correction_factors
from fedkd.aggregation.weights import bias_vector
from fedkd.data.transfer import random_inputs
from fedkd.errors import ReleaseError, expected, rejected
from fedkd.metrics.scores import compute_scores
from fedkd.models import Classifier, classifier, parse_model
from fedkd.models.determinism import single_thread
from fedkd.models.serialization import README_FILE
from fedkd.models.subclass_head import DEFAULT_LAYOUT, MarginalizedClassifier, OutputLayout
from fedkd.privacy import statistics
from fedkd.privacy.accountant import PrivacyEvent
from fedkd.privacy.mechanisms import get_mechanism
from fedkd.protocol.encoding import prediction_mask, probability_dtype, value_dtype
from fedkd.protocol.messages import Fields, Metrics
from fedkd.protocol.predictions import smooth_probs
from fedkd.protocol.release import PrivacyCost, Release, RowRange, fingerprint
from fedkd.run_directory import ROUNDS_DIR
from fedkd.subclass.assignment import SubclassConfig
from fedkd.subclass.query import (
    ALLOWED_QUERIES_FILE,
    FOLLOW_UP_KINDS,
    FollowUpQuery,
    describe_query,
    query_name,
)
from fedkd.training import trainer
from fedkd.training.label_losses import supervised_loss
from fedkd.training.subclass_distillation import subclass_training_loss

from ..adversary import poison_follow_up, poison_probabilities
from ..client import Client
from .codistillation import (
    PERSONALIZED_LINK,
    check_consensus_request,
    get_personalized_round,
    select_personalized_model,
    store_consensus_chunk,
    train_on_consensus,
)
from .follow_up import compute_follow_up, read_consensus, store_consensus
from .pretrained import (
    get_pretrained_teacher,
    predict_pretrained,
    prepare_pretrained,
    teacher_context,
)
from .pretraining import FINE_TUNE_LR_SCALE, load_with_extended_vocab, pretrain


@dataclass(frozen=True)
class ClassifierClient:
    """A client with the teacher that it trains, once, on its private rows.

    The teacher reads each public set once; blocks, and requests that come again, are slices of the
    same stored bytes.
    """

    client: Client

    def train(self) -> Metrics:
        """Train the teacher unless the client has it already; return figures about the training."""
        file = self.client.round_dir / "teacher.json"
        if not file.is_file():
            self._forget_last()
            figures = self._fit_teacher()
            (self.client.round_dir / "teacher" / README_FILE).unlink(
                missing_ok=True
            )  # nobody publishes it
            write_json(file, figures)
        known: Metrics = read_json(file)
        return known

    def teacher(self) -> Classifier:
        """Return the trained teacher; raises :class:`ReleaseError` for one that existed before."""
        self.train()
        if get_pretrained_teacher(self.client) is not None:
            kind, relation = self.client.config.teacher.model, "be trained here, to read its layers"
            raise ReleaseError(expected("teacher.model", kind, relation, "methods on answers"))
        return classifier.load_classifier(
            self.client.round_dir / "teacher", cache_dir=self.client.cache_dir
        )

    def predict(self, texts: Sequence[str]) -> Float64Array:
        """Return the teacher's label probabilities (texts, labels), or its sub-teachers' votes.

        A row of zeros has no answer.
        """
        finished = get_pretrained_teacher(self.client)
        if finished is not None:
            return predict_pretrained(self.client, finished, texts)
        self.train()
        with single_thread():
            votes = get_mechanism(self.client.policy).predict_ensemble(
                self.client.teacher_setup, texts
            )
            return trainer.predict_proba(self.teacher(), texts) if votes is None else votes

    def learn_from_consensus(self, fields: Fields) -> Metrics:
        """Make the teacher of a round out of the last one and a digest, once all of that is here.

        Returns the rows of the digest that were learned.

        Args:
            fields: a block of the digest, see :func:`~clients.classification.codistillation.store_consensus_chunk`.
        Raises:
            PolicyError: the client takes no digest.
            ReleaseError: the digest is not one that it has agreed to.
        """
        client, file = self.client, self.client.round_dir / "teacher.json"
        texts = check_consensus_request(
            client, fields
        )  # first: round 0 has a file with other figures
        if not file.is_file():
            digest = store_consensus_chunk(client.round_dir, len(client.config.class_names), fields)
            if digest is None:
                return {"num_samples": 0}
            with single_thread():
                teacher = train_on_consensus(client, texts, digest)
            if teacher is not None:
                teacher.save(client.round_dir / "teacher", client.config.class_names)
            select_personalized_model(client)
            write_json(file, {"num_samples": len(digest)})
        figures: Metrics = read_json(file)
        return figures

    def release_predictions(self, set_name: str, row_range: RowRange, public_id: str) -> Release:
        """Return the teacher's label probabilities for a slice of a public set.

        Args:
            set_name: "transfer" or "test".
            row_range: the slice.
            public_id: the server's fingerprint of the set.
        Raises:
            ReleaseError: set or slice are not what this client knows.
        """
        texts = self.client.check_public_set(set_name, public_id, row_range)
        probs = self._probabilities(f"{set_name}-{public_id[:16]}", texts)
        return Release(
            "probabilities",
            {"probs": np.ascontiguousarray(probs[slice(*row_range)])},
            transfer_id=public_id,
            label_id=self.client.label_id,
            row_range=row_range,
            mechanism=self._price(texts[slice(*row_range)]) or "none",
        )

    def release_bias(self, public_id: str) -> Release:
        """Return the bias vector b_k: the teacher's answer to text without content."""
        config = self.client.config
        texts = self.client.check_public_set("transfer", public_id)
        inputs = random_inputs(texts, config.num_bias_inputs, config.seed)
        probs = np.asarray(self._probabilities(f"random-{public_id[:16]}", inputs), np.float64)
        probs = probs[prediction_mask(probs)]
        probs /= probs.sum(axis=1, keepdims=True)  # kept in float16, they sum to one but roughly
        if not len(probs):
            raise rejected("answers to random texts", 0, "be there for a bias vector")
        price = self._price(inputs)
        return Release(
            "statistic",
            {"bias": bias_vector(probs, config.bias_estimator).astype(np.float32)},
            transfer_id=public_id,
            label_id=self.client.label_id,
            row_range=(0, len(inputs)),
            mechanism=f"{config.bias_estimator} over {len(inputs)} random inputs{price and f', {price}'}",
        )

    def prior_correction_factors(self, strength: float) -> Float64Array:
        """Return the factors, (labels,), that take the teacher's own prior out of its answers.

        The prior is its mean answer on the transfer set, whatever set is asked about.
        """
        texts = self.client.public_texts("transfer")
        probs = self._probabilities(f"transfer-{fingerprint(texts)[:16]}", texts)
        floored = smooth_probs(probs[prediction_mask(probs)])
        return prior_correction_factors(floored.mean(axis=0), strength, len(floored))

    def release_density_ratios(self, public_id: str, test_id: str) -> Release:
        """Return how much likelier each transfer row, then each test row, is among its own rows."""
        public = self.client.check_public_set("transfer", public_id)
        test = self.client.check_public_set("test", test_id)
        client = replace(self.client, round=0)  # private rows stay the same in all rounds
        if not client.config.density_ratios:  # no privacy budget was reserved for them
            raise rejected("request", "density_ratio", "be one that the agreed scenario asks")
        noise = statistics.statistic_noise(client.policy)
        account = PrivacyCost()
        if noise is not None:
            event = PrivacyEvent("gaussian", noise).to_dict()
            account = PrivacyCost(statistics.NAME, {"noise": noise}, event=event)
        name, rows = f"domain-{public_id[:16]}-{noise}", client.data_hash
        stream = client.noise_key.bind(rows.encode()).stream(name, statistics.NAME)

        def compute() -> GenericArray:
            private = client.load_private_data("private")["text"]
            with single_thread():
                ratios = statistics.density_ratios(private, public, test, noise, stream)
            return ratios.astype(np.float32)

        values = np.array(self._once(name, rows + test_id, compute))
        return Release(
            "domain",
            {"ratios": values},
            transfer_id=public_id,
            label_id=client.label_id,
            row_range=(0, len(values)),
            privacy_cost=account,
            origin="" if noise is None else client.get_noise_origin(stream),
        )

    def receive_consensus(self, fields: Fields) -> Metrics:
        """Store a block of the consensus; return its rows."""
        return {"num_samples": store_consensus(self.client, fields)}

    def release_follow_up(self, fields: Fields, row_range: RowRange, public_id: str) -> Release:
        """Return subclasses or embeddings for a slice of the transfer set.

        The teacher's last weights are read here and stay here. Everything is fitted on public rows,
        so it is post-processing of the teacher.

        Args:
            fields: the question: ``kind``, ``name``, and the fields of a ``Split``.
            row_range: the slice.
            public_id: the server's fingerprint of the transfer set.
        Raises:
            ReleaseError: also where the consensus that the question names has not come whole.
        """
        texts = self.client.check_public_set("transfer", public_id, row_range)
        kind, name, split = (
            str(fields["kind"]),
            str(fields["name"]),
            SubclassConfig.from_fields(dict(fields)),
        )
        if kind not in FOLLOW_UP_KINDS:
            raise rejected("kind", kind, f"be one of {FOLLOW_UP_KINDS}")
        if self.client.config.deployed:
            agreed = read_json_or_none(self.client.folder / ALLOWED_QUERIES_FILE) or []
            if {"kind": kind, **split.to_fields()} not in agreed:
                raise rejected("question", kind, "be one that the agreed scenario asks")
        membership = read_consensus(self.client.folder, name)
        if len(membership) != len(texts) or query_name(kind, split, membership) != name:
            raise rejected("consensus", len(membership), f"be whole ({len(texts)} rows)")
        values = self._follow_up_values(FollowUpQuery(kind, split, membership), texts)
        arrays: dict[str, GenericArray] = {kind: np.ascontiguousarray(values[slice(*row_range)])}
        if kind == "embeddings":
            probs = self._probabilities(f"transfer-{public_id[:16]}", texts)
            arrays["probs"] = np.ascontiguousarray(probs[slice(*row_range)])
        return Release(
            kind,
            arrays,
            transfer_id=public_id,
            label_id=self.client.label_id,
            row_range=row_range,
            mechanism=describe_query(kind, split, len(texts)),
        )

    def evaluate(self) -> Metrics:
        """Return the teacher's measures on the client's own test rows, as one figure each.

        In later rounds those of the client's personal model stand beside them.
        """
        figures = self.evaluate_round_teacher()
        if self.client.round and figures["num_samples"]:
            personal = replace(self.client, round=get_personalized_round(self.client))
            own = (
                figures
                if personal == self.client
                else replace(self, client=personal).evaluate_round_teacher()
            )
            figures |= {f"personal_{name}": own[name] for name in own if name != "num_samples"}
        return figures

    def evaluate_round_teacher(self) -> Metrics:
        """Return the measures of this round's teacher on the client's own test rows."""
        test, finished = self.client.load_private_data("test"), get_pretrained_teacher(self.client)
        if not test.get("text") or (finished is not None and finished.sends_texts):
            return {"num_samples": 0}
        if finished is not None:
            probs = predict_pretrained(self.client, finished, test["text"])
        else:
            with single_thread():
                probs = trainer.predict_proba(self.teacher(), test["text"])
        return score_predictions(probs, test["label"])

    def _forget_last(self) -> None:
        """Remove what an earlier first teacher left behind, which may have had no protection."""
        folder = self.client.folder
        (folder / PERSONALIZED_LINK).unlink(missing_ok=True)
        if (folder / ROUNDS_DIR).exists():
            shutil.rmtree(folder / ROUNDS_DIR)

    def _fit_teacher(self) -> Metrics:
        """Train the teacher as the policy's mechanism prescribes, or else as usual, and save it."""
        finished = get_pretrained_teacher(self.client)
        if finished is not None:
            return prepare_pretrained(self.client, finished)
        client, config = self.client, self.client.config
        rows, public = client.load_private_data("private"), client.public_texts("transfer")
        label = np.asarray(rows["label"], np.int64)
        setup, start = client.teacher_setup, pretrain(client)
        if start is not None:
            setup = replace(setup, init_from=start, lr_scale=FINE_TUNE_LR_SCALE)
        if get_mechanism(client.policy).fit_teacher(setup, rows["text"], label, public):
            return {"num_samples": len(label)}
        model, labels = parse_model(config.teacher, "teacher"), len(config.class_names)
        layout = OutputLayout(1, model.num_subclasses or 1)
        plain = layout == DEFAULT_LAYOUT
        with single_thread():
            teacher = (
                model.build(
                    layout.num_outputs(labels),
                    seed=setup.seed,
                    public_texts=public,
                    fit_texts=rows["text"],
                    cache_dir=client.cache_dir,
                )
                if setup.init_from is None
                else load_with_extended_vocab(setup.init_from, rows["text"], client.cache_dir)
            )
            history = trainer.fit(
                teacher,
                rows["text"],
                supervised_loss(label, model, np.array(config.ground_cost))
                if plain
                else subclass_training_loss(label, layout),
                model,
                seed=setup.seed,
                progress=f"teacher {config.name}",
            )
        label_classifier = teacher if plain else MarginalizedClassifier(labels, teacher, layout)
        label_classifier.save(client.round_dir / "teacher", config.class_names)
        return {"epochs": len(history.val_loss) - 1, "num_samples": len(label)}

    def _probabilities(self, name: str, texts: Sequence[str]) -> GenericArray:
        """Return the client's answers (texts, labels), computed once for a name."""
        config = self.client.config
        dtype = probability_dtype(config.encoding)

        def compute() -> GenericArray:
            return poison_probabilities(self.predict(texts), config, name).astype(dtype)

        return self._once(f"{name}-{dtype}", self._source(), compute)

    def _follow_up_values(self, query: FollowUpQuery, texts: Sequence[str]) -> GenericArray:
        """Return the answer to a question for all transfer rows, computed once."""
        dtype = value_dtype(self.client.config.encoding)

        def compute() -> GenericArray:
            with single_thread():
                values = compute_follow_up(self.teacher(), texts, query, self.client.config)
                values = poison_follow_up(values, self.client.config, query.name)
            with np.errstate(over="ignore"):
                encoded = values.astype(dtype)
            if not np.isfinite(encoded).all():
                raise ReleaseError(
                    expected(
                        f"{query.kind}: largest value",
                        "a larger one",
                        f"fit {dtype}",
                        "release.encoding = 'float32'",
                    )
                )
            return encoded

        return self._once(f"{query.name}-{dtype}", self._source(), compute)

    def _price(self, texts: Sequence[str]) -> str:
        """Return in words what the teacher's answers to some texts have cost; "" for nothing."""
        finished = get_pretrained_teacher(self.client)
        if finished is None:
            return ""
        return finished.describe_usage(texts, teacher_context(self.client, finished))

    def _source(self) -> str:
        """Return what tells who answers: the trained teacher, as the mechanism asks it."""
        self.train()
        mechanism, finished = get_mechanism(self.client.policy), get_pretrained_teacher(self.client)
        digest = self.client.teacher_hash
        if finished is not None:
            digest = finished.content_hash(teacher_context(self.client, finished))
        return repr((digest, mechanism.name, mechanism.parameters))

    def _once(self, name: str, source: str, compute: Callable[[], GenericArray]) -> GenericArray:
        """Return what ``compute`` gave the first time for this source, memory-mapped ever after."""
        digest = hashlib.sha256(source.encode()).hexdigest()[:16]
        path = self.client.folder / "predictions" / f"{name}-{digest}.npy"
        if not path.is_file():
            write_array(path, compute())
        array: GenericArray = np.load(path, mmap_mode="r", allow_pickle=False)
        return array


def score_predictions(probs: Float64Array, label: Sequence[int]) -> Metrics:
    """Return how many rows are answered, and measures of the answers (rows, labels) to these."""
    answered, truth = prediction_mask(probs), np.asarray(label, np.int64)
    if not answered.any():
        return {"num_samples": 0}
    cost = 1.0 - np.eye(probs.shape[1])
    scores = compute_scores(probs[answered], truth[answered], cost, None)
    return {
        "num_samples": int(answered.sum()),
        "accuracy": scores.accuracy,
        "macro_f1": scores.macro_f1,
        "nll": scores.nll,
        "ece": scores.ece,
    }
