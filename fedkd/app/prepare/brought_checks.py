"""Check a brought teacher at its site, in a simulation and in a deployment alike."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.data.class_overlap import as_inline_table
from fedkd.data.readers.cleaning import sort_class_names
from fedkd.data.samples import Samples, format_truncated
from fedkd.data.types.base import Inputs
from fedkd.errors import ModelError, Notice, rescope_error_key
from fedkd.models.teachers.answers import NamedProbs
from fedkd.models.teachers.base import PretrainedTeacher, model_errors
from fedkd.models.teachers.class_names import SeenNames, output_numbers
from fedkd.models.teachers.class_order import find_better_order, find_numbering
from fedkd.models.teachers.site import BroughtSite

NUM_SCORED_SAMPLES = 200  # per client, divided among its classes, to check the class order
MIN_SCORED_PER_CLASS = 10


@dataclass(frozen=True)
class SiteCheck:
    """The checks of one site's teacher. They read its labels, so only its operator may run them.

    Attributes:
        client: The site's name.
        labeled: Its labeled samples, which may be none.
        transfer: The transfer set, or its placeholders.
        class_names: The federation's classes, in order.
        table: The dotted key of the teacher's settings.
    """

    client: str
    labeled: Samples
    transfer: Inputs
    class_names: Sequence[str]
    table: str = "teacher"

    def run(
        self, teacher: PretrainedTeacher, site: BroughtSite
    ) -> tuple[BroughtSite, list[Notice]]:
        """Return the site with any numbering of its teacher's classes, and warnings.

        Raises:
            FedkdError: If the teacher cannot predict the transfer set.
        """
        teacher = site.bind(teacher)
        with rescope_error_key("teacher", self.table), rescope_error_key("model", self.table):
            teacher.nesting(self.class_names)
            teacher.check_inputs(self.transfer, "teacher.model")
            with model_errors(teacher):
                scored = self._predict_labeled(teacher)
                site = replace(site, numbering=self._find_numbering(teacher, scored))
                teacher = site.bind(teacher)
                teacher.check(self.transfer, self.class_names)
        notices = list(self._check_order(teacher, *scored)) if scored else []
        if site.numbering:
            text = f"The teacher of {self.client} numbers its site's labels from 0. Its outputs "
            text += f"are read as {format_truncated(site.numbering)}, which fit its samples best."
            notices.append(Notice(text, code="renumbered_classes", client=self.client))
        return site, notices

    def _predict_labeled(self, teacher: PretrainedTeacher) -> tuple[Samples, NamedProbs] | None:
        """Return some samples of each class with the teacher's outputs, if it may see them."""
        labels = self.labeled.label
        seen = np.unique(labels)
        if not (len(seen) and teacher.may_see_private_samples):
            return None
        count = max(NUM_SCORED_SAMPLES // len(seen), MIN_SCORED_PER_CLASS)
        rows = np.concatenate([np.flatnonzero(labels == label)[:count] for label in seen])
        sample = self.labeled.select(rows)
        with suppress(ModelError), model_errors(teacher):  # It may know only the public samples.
            names, probs = teacher.at_site(are_samples_private=True).predict_raw(sample.inputs)
            answered = np.flatnonzero(probs.sum(axis=1) > 0)
            if len(answered):
                own = None if names is None else names if isinstance(names, tuple) else (*names,)
                return sample.select(answered), (own, probs[answered])
        return None

    def _find_numbering(
        self, teacher: PretrainedTeacher, scored: tuple[Samples, NamedProbs] | None
    ) -> tuple[str, ...]:
        """Match outputs that are numbered from 0, as XGBoost demands, with the site's labels."""
        if teacher.class_names or teacher.label_map or not len(self.labeled):
            return ()
        names, probs = (
            scored[1] if scored else teacher.predict_raw(teacher.trial_samples(self.transfer))
        )
        numbers = output_numbers(names, probs.shape[1])
        if numbers is None or (isinstance(names, SeenNames) and not scored):
            return ()
        literal = self._read_literally(teacher, names, probs)
        own = sort_class_names(self.class_names[label] for label in np.unique(self.labeled.label))
        if len(own) != len(numbers) and literal is None:  # The site's rows may lack a rare class.
            own = sort_class_names(self.class_names)
        if len(own) != len(numbers) or (literal is not None and set(literal) == set(own)):
            return ()
        if scored is None:
            return self._assume_numbering(teacher, literal, [own[number] for number in numbers])
        truth = np.array(self.class_names, object)[scored[0].label]
        best = probs.argmax(axis=1)
        ranks = np.array([own.index(name) for name in truth])
        order = find_numbering(np.array(numbers)[best], ranks, len(own))
        if order is None:
            return ()
        found = np.array([own[order[number]] for number in numbers], object)
        num_literal = 0 if literal is None else np.sum(np.array(literal, object)[best] == truth)
        return tuple(found) if np.sum(found[best] == truth) > num_literal else ()

    def _read_literally(
        self, teacher: PretrainedTeacher, names: Sequence[str] | None, probs: Float64Array
    ) -> list[str] | None:
        """Return the class that each output's own name stands for, if all of them have one."""
        with suppress(ModelError):
            matrix = teacher.match_outputs(names, probs, self.class_names)[1]
            if matrix.any(axis=1).all():
                return [self.class_names[index] for index in matrix.argmax(axis=1)]
        return None

    def _assume_numbering(
        self, teacher: PretrainedTeacher, literal: Sequence[str] | None, likely: Sequence[str]
    ) -> tuple[str, ...]:
        """Refuse to guess for a function. A preview leaves it to a run that may ask it."""
        if teacher.private_samples:
            return () if teacher.may_see_private_samples else tuple(likely)
        if literal is None:
            return ()
        raise ModelError(
            f"The teacher of {self.client} has the classes {format_truncated(literal)}, but that "
            f"site's labels are {format_truncated(likely)}, so it may have renumbered them. State "
            "what its outputs mean in $key.",
            key="teacher.label_map",
            code="renumbered_classes",
            hint=f"If it did, that is {as_inline_table(zip(literal, likely, strict=True))}.",
        )

    def _check_order(
        self, teacher: PretrainedTeacher, sample: Samples, output: NamedProbs
    ) -> Iterator[Notice]:
        """Warn if a teacher would fit its site's labels clearly better with its classes reordered.

        It cannot be a refusal, since a weak teacher can look the same on a skewed site.
        """
        class_names = self.class_names
        try:
            probs, matrix = teacher.match_outputs(*output, class_names)
        except ModelError:  # The public samples will show whether that matters.
            return
        if ((matrix > 0).sum(axis=1) > 1).any():  # A divided class has no most probable one.
            return
        has_prediction = probs.sum(axis=1) > 0
        predicted = probs.argmax(axis=1)[has_prediction]
        known = np.flatnonzero(matrix.any(axis=0))
        moves = find_better_order(predicted, sample.label[has_prediction], known)
        if not moves:
            return
        names = teacher.class_names or output[0] or tuple(map(str, range(len(matrix))))
        better = {names[i]: class_names[moves.get(y, y)] for i, y in np.argwhere(matrix).tolist()}
        key = "label_map"
        value: object = better
        if teacher.class_names and not teacher.label_map:
            key = "class_names"
            value = [better.get(name, name) for name in names]
        text = (
            f"The teacher of {self.client} seems to have its classes in the wrong order, since "
            "another order fits that site's labels far better. If so, it misleads the student, and "
            "the site's gain from joining is unknown. Look up how it was trained. For the classes "
            f"that are common at this site, the better order is `{self.table}.{key}` = {value}."
        )
        yield Notice(text, code="permuted_classes", client=self.client, settings={key: value})


def describe_unchecked(clients: Sequence[str], table: str = "teacher") -> Iterator[Notice]:
    """Say which sites have labels, but a teacher that may not see their samples."""
    if clients:
        text = (
            f"The teacher of {format_truncated(clients)} runs code of your own, which could call "
            "an outside service. It gets no private sample, so it is not scored, and the order of "
            f"its classes is not checked. If it calls none, set `{table}.private_samples = true`."
        )
        yield Notice(text, code="unchecked_teacher", shareable=True, clients=list(clients))


def must_stay_unchecked(teacher: PretrainedTeacher) -> bool:
    """Return whether a run, and not only its preview, would show a teacher no private sample."""
    return not (teacher.private_samples or teacher.is_local)
