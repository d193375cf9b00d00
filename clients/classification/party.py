"""A party whose teacher is a classifier: what it does when it is asked."""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import numpy as np

from fedkd.aggregation.priors import prior_gains
from fedkd.aggregation.weights import bias_vector
from fedkd.arrays import Float64Array, GenericArray
from fedkd.data.transfer import random_inputs
from fedkd.errors import ReleaseError, expected, rejected
from fedkd.files import read_json, read_json_or_none, write_array, write_json
from fedkd.metrics.scores import score
from fedkd.models import Classifier, classifier, parse_model, training
from fedkd.models.determinism import single_thread
from fedkd.models.label_losses import label_loss
from fedkd.models.model_card import README
from fedkd.models.subclass_distillation import subclass_training_loss
from fedkd.models.subclass_head import PLAIN, MarginalisedClassifier, OutputLayout
from fedkd.privacy import statistics
from fedkd.privacy.accountant import Event
from fedkd.privacy.mechanisms import mechanism_of
from fedkd.protocol.encoding import answered_rows, probability_dtype, value_dtype
from fedkd.protocol.intake import floor_answers
from fedkd.protocol.messages import Fields, Figures
from fedkd.protocol.release import Account, Release, RowRange, fingerprint
from fedkd.run_folder import ROUNDS
from fedkd.subclass.assignment import Split
from fedkd.subclass.question import AGREED, FOLLOW_UP, Question, describe_question, question_name

from ..adversary import exchange_rows, spoil_probabilities
from ..party import Party
from .digest import (
    PERSONAL_LINK,
    check_digest,
    choose_personal,
    learn_digest,
    personal_round,
    store_digest,
)
from .finished import ask_finished, finished_teacher, open_finished, teacher_context
from .follow_up import follow_up_values, read_consensus, store_consensus
from .pretraining import PRIVATE_STEP, load_knowing, pretrain


@dataclass(frozen=True)
class ClassifierParty:
    """A party with the teacher that it trains, once, on its private rows.

    The teacher reads each public set once; blocks, and requests that come again, are slices of the
    same stored bytes.
    """

    party: Party

    def train(self) -> Figures:
        """Train the teacher unless the party has it already; return figures about the training."""
        file = self.party.home / "teacher.json"
        if not file.is_file():
            self._forget_last()
            figures = self._fit_teacher()
            (self.party.home / "teacher" / README).unlink(missing_ok=True)  # nobody publishes it
            write_json(file, figures)
        known: Figures = read_json(file)
        return known

    def teacher(self) -> Classifier:
        """Return the trained teacher; raises :class:`ReleaseError` for one that existed before."""
        self.train()
        if finished_teacher(self.party) is not None:
            kind, relation = self.party.config.teacher.model, "be trained here, to read its layers"
            raise ReleaseError(expected("teacher.model", kind, relation, "methods on answers"))
        return classifier.load(self.party.home / "teacher", cache=self.party.cache)

    def predict(self, texts: Sequence[str]) -> Float64Array:
        """Return the teacher's label probabilities (texts, labels), or its sub-teachers' votes.

        A row of zeros has no answer.
        """
        finished = finished_teacher(self.party)
        if finished is not None:
            return ask_finished(self.party, finished, texts)
        self.train()
        with single_thread():
            votes = mechanism_of(self.party.policy).answer(self.party.teacher_setup, texts)
            return training.predict(self.teacher(), texts) if votes is None else votes

    def learn(self, fields: Fields) -> Figures:
        """Make the teacher of a round out of the last one and a digest, once all of that is here.

        Returns the rows of the digest that were learnt.

        Args:
            fields: a block of the digest, see :func:`~clients.classification.digest.store_digest`.
        Raises:
            PolicyError: the party takes no digest.
            ReleaseError: the digest is not one that it has agreed to.
        """
        party, file = self.party, self.party.home / "teacher.json"
        texts = check_digest(party, fields)  # first: round 0 has a file with other figures
        if not file.is_file():
            digest = store_digest(party.home, len(party.config.labels), fields)
            if digest is None:
                return {"rows": 0}
            with single_thread():
                teacher = learn_digest(party, texts, digest)
            if teacher is not None:
                teacher.save(party.home / "teacher", party.config.labels)
            choose_personal(party)
            write_json(file, {"rows": len(digest)})
        figures: Figures = read_json(file)
        return figures

    def answer(self, set_name: str, rows: RowRange, public_id: str) -> Release:
        """Return the teacher's label probabilities for a slice of a public set.

        Args:
            set_name: "transfer" or "test".
            rows: the slice.
            public_id: the server's fingerprint of the set.
        Raises:
            ReleaseError: set or slice are not what this party knows.
        """
        texts = self.party.check_public_set(set_name, public_id, rows)
        probs = self._probabilities(f"{set_name}-{public_id[:16]}", texts)
        return Release(
            "probabilities",
            {"probs": np.ascontiguousarray(probs[slice(*rows)])},
            transfer_id=public_id,
            label_id=self.party.label_id,
            rows=rows,
            mechanism=self._price(texts[slice(*rows)]) or "none",
        )

    def bias(self, public_id: str) -> Release:
        """Return the bias vector b_k: the teacher's answer to text without content."""
        config = self.party.config
        texts = self.party.check_public_set("transfer", public_id)
        inputs = random_inputs(texts, config.bias_inputs, config.seed)
        probs = np.asarray(self._probabilities(f"random-{public_id[:16]}", inputs), np.float64)
        probs = probs[answered_rows(probs)]
        probs /= probs.sum(axis=1, keepdims=True)  # kept in float16, they sum to one but roughly
        if not len(probs):
            raise rejected("answers to random texts", 0, "be there for a bias vector")
        price = self._price(inputs)
        return Release(
            "statistic",
            {"bias": bias_vector(probs, config.bias).astype(np.float32)},
            transfer_id=public_id,
            label_id=self.party.label_id,
            rows=(0, len(inputs)),
            mechanism=f"{config.bias} over {len(inputs)} random inputs{price and f', {price}'}",
        )

    def prior_gains(self, strength: float) -> Float64Array:
        """Return the factors, (labels,), that take the teacher's own prior out of its answers.

        The prior is its mean answer on the transfer set, whatever set is asked about.
        """
        texts = self.party.public_texts("transfer")
        probs = self._probabilities(f"transfer-{fingerprint(texts)[:16]}", texts)
        floored = floor_answers(probs[answered_rows(probs)])
        return prior_gains(floored.mean(axis=0), strength, len(floored))

    def density_ratios(self, public_id: str, test_id: str) -> Release:
        """Return how much likelier each transfer row, then each test row, is among its own rows."""
        public = self.party.check_public_set("transfer", public_id)
        test = self.party.check_public_set("test", test_id)
        party = replace(self.party, round=0)  # private rows stay the same in all rounds
        if not party.config.density_ratios:  # no privacy budget was reserved for them
            raise rejected("request", "domain", "be one that the agreed scenario asks")
        noise = statistics.statistic_noise(party.policy)
        account = Account()
        if noise is not None:
            event = Event("gaussian", noise).values()
            account = Account(statistics.NAME, {"noise": noise}, event=event)
        name, rows = f"domain-{public_id[:16]}-{noise}", party.rows_digest
        stream = party.noise_key.tied_to(rows.encode()).stream(name, statistics.NAME)

        def compute() -> GenericArray:
            private = party.private_rows("private")["text"]
            with single_thread():
                ratios = statistics.density_ratios(private, public, test, noise, stream)
            return ratios.astype(np.float32)

        values = np.array(self._once(name, rows + test_id, compute))
        return Release(
            "domain",
            {"ratios": values},
            transfer_id=public_id,
            label_id=party.label_id,
            rows=(0, len(values)),
            account=account,
            origin="" if noise is None else party.origin_of(stream),
        )

    def receive_consensus(self, fields: Fields) -> Figures:
        """Store a block of the consensus; return its rows."""
        return {"rows": store_consensus(self.party, fields)}

    def follow_up(self, fields: Fields, rows: RowRange, public_id: str) -> Release:
        """Return subclasses or embeddings for a slice of the transfer set.

        The teacher's last weights are read here and stay here. Everything is fitted on public rows,
        so it is post-processing of the teacher.

        Args:
            fields: the question: ``kind``, ``name``, and the fields of a ``Split``.
            rows: the slice.
            public_id: the server's fingerprint of the transfer set.
        Raises:
            ReleaseError: also where the consensus that the question names has not come whole.
        """
        texts = self.party.check_public_set("transfer", public_id, rows)
        kind, name, split = str(fields["kind"]), str(fields["name"]), Split.of(dict(fields))
        if kind not in FOLLOW_UP:
            raise rejected("kind", kind, f"be one of {FOLLOW_UP}")
        if self.party.config.deployed:
            agreed = read_json_or_none(self.party.folder / AGREED) or []
            if {"kind": kind, **split.fields()} not in agreed:
                raise rejected("question", kind, "be one that the agreed scenario asks")
        membership = read_consensus(self.party.folder, name)
        if len(membership) != len(texts) or question_name(kind, split, membership) != name:
            raise rejected("consensus", len(membership), f"be whole ({len(texts)} rows)")
        values = self._follow_up_values(Question(kind, split, membership), texts)
        arrays: dict[str, GenericArray] = {kind: np.ascontiguousarray(values[slice(*rows)])}
        if kind == "embeddings":
            probs = self._probabilities(f"transfer-{public_id[:16]}", texts)
            arrays["probs"] = np.ascontiguousarray(probs[slice(*rows)])
        return Release(
            kind,
            arrays,
            transfer_id=public_id,
            label_id=self.party.label_id,
            rows=rows,
            mechanism=describe_question(kind, split, len(texts)),
        )

    def evaluate(self) -> Figures:
        """Return the teacher's measures on the party's own test rows, as one figure each.

        In later rounds those of the party's personal model stand beside them.
        """
        figures = self.measure()
        if self.party.round and figures["rows"]:
            personal = replace(self.party, round=personal_round(self.party))
            own = figures if personal == self.party else replace(self, party=personal).measure()
            figures |= {f"personal_{name}": own[name] for name in own if name != "rows"}
        return figures

    def measure(self) -> Figures:
        """Return the measures of this round's teacher on the party's own test rows."""
        test, finished = self.party.private_rows("test"), finished_teacher(self.party)
        if not test.get("text") or (finished is not None and finished.sends_texts):
            return {"rows": 0}
        if finished is not None:
            probs = ask_finished(self.party, finished, test["text"])
        else:
            with single_thread():
                probs = training.predict(self.teacher(), test["text"])
        return score_rows(probs, test["label"])

    def _forget_last(self) -> None:
        """Remove what an earlier first teacher left behind, which may have had no protection."""
        folder = self.party.folder
        (folder / PERSONAL_LINK).unlink(missing_ok=True)
        if (folder / ROUNDS).exists():
            shutil.rmtree(folder / ROUNDS)

    def _fit_teacher(self) -> Figures:
        """Train the teacher as the policy's mechanism prescribes, or else as usual, and save it."""
        finished = finished_teacher(self.party)
        if finished is not None:
            return open_finished(self.party, finished)
        party, config = self.party, self.party.config
        rows, public = party.private_rows("private"), party.public_texts("transfer")
        label = np.asarray(rows["label"], np.int64)
        setup, start = party.teacher_setup, pretrain(party)
        if start is not None:
            setup = replace(setup, start=start, step=PRIVATE_STEP)
        if mechanism_of(party.policy).fit_teacher(setup, rows["text"], label, public):
            return {"rows": len(label)}
        model, labels = parse_model(config.teacher, "teacher"), len(config.labels)
        layout = OutputLayout(1, model.subclasses or 1)
        plain = layout == PLAIN
        with single_thread():
            teacher = (
                model.build(
                    layout.outputs(labels),
                    seed=setup.seed,
                    public_text=public,
                    fit_text=rows["text"],
                    cache=party.cache,
                )
                if setup.start is None
                else load_knowing(setup.start, rows["text"], party.cache)
            )
            history = training.fit(
                teacher,
                rows["text"],
                label_loss(label, model, np.array(config.ground_cost))
                if plain
                else subclass_training_loss(label, layout),
                model,
                seed=setup.seed,
                progress=f"teacher {config.name}",
            )
        label_classifier = teacher if plain else MarginalisedClassifier(labels, teacher, layout)
        label_classifier.save(party.home / "teacher", config.labels)
        return {"epochs": len(history.held_out_loss) - 1, "rows": len(label)}

    def _probabilities(self, name: str, texts: Sequence[str]) -> GenericArray:
        """Return the party's answers (texts, labels), computed once for a name."""
        config = self.party.config
        dtype = probability_dtype(config.encoding)

        def compute() -> GenericArray:
            return spoil_probabilities(self.predict(texts), config, name).astype(dtype)

        return self._once(f"{name}-{dtype}", self._source(), compute)

    def _follow_up_values(self, question: Question, texts: Sequence[str]) -> GenericArray:
        """Return the answer to a question for all transfer rows, computed once."""
        dtype = value_dtype(self.party.config.encoding)

        def compute() -> GenericArray:
            with single_thread():
                values = follow_up_values(self.teacher(), texts, question, self.party.config)
                values = exchange_rows(values, self.party.config, question.name)
            with np.errstate(over="ignore"):
                encoded = values.astype(dtype)
            if not np.isfinite(encoded).all():
                raise ReleaseError(
                    expected(
                        f"{question.kind}: largest value",
                        "a larger one",
                        f"fit {dtype}",
                        "release.encoding = 'float32'",
                    )
                )
            return encoded

        return self._once(f"{question.name}-{dtype}", self._source(), compute)

    def _price(self, texts: Sequence[str]) -> str:
        """Return in words what the teacher's answers to some texts have cost; "" for nothing."""
        finished = finished_teacher(self.party)
        if finished is None:
            return ""
        return finished.price(texts, teacher_context(self.party, finished))

    def _source(self) -> str:
        """Return what tells who answers: the trained teacher, as the mechanism asks it."""
        self.train()
        mechanism, finished = mechanism_of(self.party.policy), finished_teacher(self.party)
        digest = self.party.teacher_digest
        if finished is not None:
            digest = finished.digest(teacher_context(self.party, finished))
        return repr((digest, mechanism.name, mechanism.parameters))

    def _once(self, name: str, source: str, compute: Callable[[], GenericArray]) -> GenericArray:
        """Return what ``compute`` gave the first time for this source, memory-mapped ever after."""
        digest = hashlib.sha256(source.encode()).hexdigest()[:16]
        path = self.party.folder / "answers" / f"{name}-{digest}.npy"
        if not path.is_file():
            write_array(path, compute())
        array: GenericArray = np.load(path, mmap_mode="r", allow_pickle=False)
        return array


def score_rows(probs: Float64Array, label: Sequence[int]) -> Figures:
    """Return how many rows are answered, and measures of the answers (rows, labels) to these."""
    answered, truth = answered_rows(probs), np.asarray(label, np.int64)
    if not answered.any():
        return {"rows": 0}
    cost = 1.0 - np.eye(probs.shape[1])
    scores = score(probs[answered], truth[answered], cost, None)
    return {
        "rows": int(answered.sum()),
        "accuracy": scores.accuracy,
        "macro_f1": scores.macro_f1,
        "nll": scores.nll,
        "ece": scores.ece,
    }
