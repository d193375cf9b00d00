"""Prepares a simulated federation of classifiers: deals the rows and calibrates every policy."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import lru_cache
from heapq import nlargest
from itertools import chain
from pathlib import Path

from fedkd.classification.global_model import check_global_model
from fedkd.classification.label_spaces import label_spaces
from fedkd.classification.policies import policies_of
from fedkd.classification.rounds import check_round_rows
from fedkd.data.federation import Federation, split_federation
from fedkd.data.rows import Rows
from fedkd.data.sources import locate
from fedkd.errors import FedkdError, ModelError, ScenarioError, expected, key_called
from fedkd.files import file_digests, files_below
from fedkd.methods import Method, needs_bias, parse_methods, targets_path
from fedkd.methods.secure_sum import plan_secure_sum
from fedkd.models import Model, ModelKind, parse_model, parse_teachers, training
from fedkd.models.base import DenseClassifier
from fedkd.models.determinism import single_thread
from fedkd.models.encoder import Encoder
from fedkd.models.finished import FinishedTeacher, TeacherContext, draw_examples
from fedkd.models.ngrams import WORD
from fedkd.models.vector_cache import share_public_vectors
from fedkd.privacy.mechanisms import mechanism_of
from fedkd.privacy.policy import write_policy
from fedkd.run_folder import RunFolder
from fedkd.scenario.base import path_for_party
from fedkd.scenario.tables import Scenario, TeacherSpec
from fedkd.seeds import teacher_seed
from fedkd.subclass.assignment import Split

MOST_COMPARED = 5000


def prepare(scenario: Scenario, seed: int, folder: RunFolder) -> Federation:
    """Deal a seed's rows, check every model, and write the policies and the label spaces' cache."""
    federation = deal(scenario, seed)
    label_spaces(scenario.labels, parse_methods(scenario.method), federation, folder.root / "cache")
    policies = policies_of(scenario, federation).policies
    for index, party in enumerate(federation.parties):
        if party.name in policies:
            write_policy(folder.party(index), policies[party.name])
    if federation.server is not None:
        federation.server.write(folder.server)
    names = [party.name for party in federation.parties]
    models = (*parse_teachers(scenario.teacher, names), parse_model(scenario.student, "student"))
    if any(isinstance(model, Encoder) for model in models):
        # Private texts are in no list, so their embeddings stay with their party.
        test = (text for party in federation.parties for text in party.test.text)
        homes = (folder.root, *map(folder.party, range(len(names))))
        share_embeddings(chain(federation.transfer.text, test), folder, homes)
    return federation


def share_embeddings(public: Iterable[str], folder: RunFolder, homes: Sequence[Path]) -> None:
    """Let the embeddings of public texts lie beside a seed's folder, where other seeds find them.

    Args:
        public: the texts.
        folder: of the seed.
        homes: folders of those who share them, the server's first.
    """
    caches = [home / "cache" for home in homes]
    share_public_vectors(public, caches, folder.root.parent / "embeddings")


def input_digests(scenario: Scenario) -> dict[str, str]:
    """Return the digest of everything that a seed reads: data, matrix, models and encoders."""
    data, labels = scenario.data, scenario.labels
    files: dict[str, Path] = {}
    commits: dict[str, str] = {}
    splits, others, saved = {"train", "test", data.transfer.from_}, [data.transfer.source], None
    if scenario.server is not None:
        splits.add(scenario.server.from_)
        others.append(scenario.server.source)
        saved = scenario.server.path
    for source in locate(data.source):
        files |= source.inputs(splits)
        commits |= source.commit()
    for other in others:
        if other is not None:
            (source,) = locate(other)
            files |= source.inputs(("train",))
            commits |= source.commit()
    models = (scenario.student, scenario.teacher, *scenario.teacher.override)
    places = [model.settings.get(key) for model in models for key in ("name", "path")]
    names = [labels.matrix, labels.encoder, *places, saved]
    return file_digests(files | files_below(name for name in names if name)) | commits


def deal(scenario: Scenario, seed: int) -> Federation:
    """Deal a seed's rows, and check that every model can answer them.

    Raises a :class:`~fedkd.errors.FedkdError` for data, parties or models that cannot be.
    """
    methods = parse_methods(scenario.method)
    federation = split_federation(
        scenario.data, scenario.labels, scenario.parties, seed, scenario.server
    )
    check_round_rows(scenario.rounds, len(federation.transfer))
    parts = [federation.transfer, *(p.train for p in federation.parties)]
    parts += [party.test for party in federation.parties]
    if federation.server is not None:
        parts += [federation.server.learnt, federation.server.judged]
    texts = [text for rows in parts for text in rows.text]
    names = [party.name for party in federation.parties]
    scenario.check_parties(names)
    teachers = parse_teachers(scenario.teacher, names)
    student = parse_model(scenario.student, "student")
    for number, method in enumerate(() if student.prose else methods):
        if scenario.targets.for_method(method.combination).abstain == "density-ratio":
            relation = "be 'none' for vectors, whose numbers are no words to compare"
            key = targets_path(method, number, "abstain")
            raise ScenarioError(expected(key, "density-ratio", relation, "abstain = 'none'"))
    if scenario.server is not None:
        measured = scenario.parties.measure_student
        check_global_model(scenario.server, student, federation.labels, names, measured=measured)
    labels, quorum = len(federation.labels), scenario.parties.quorum or len(names)
    _check_last_layers(methods, scenario.teacher, names, student, labels=labels, quorum=quorum)
    trained = {n: t for n, t in zip(names, teachers, strict=True) if isinstance(t, Model)}
    models = dict.fromkeys(trained.values(), "teacher")
    models.setdefault(student, "student")
    _check_models(models, texts, labels, _privately_trained(scenario, trained))
    _check_questions([t for t in teachers if isinstance(t, FinishedTeacher)], scenario)
    notes = [
        f"{party.name}: {note}"
        for party, teacher in zip(federation.parties, teachers, strict=True)
        if isinstance(teacher, FinishedTeacher)
        for note in check_finished(
            teacher,
            federation.transfer.text,
            federation.labels,
            party.train,
            seed=teacher_seed(seed, party.name),
            deadline=None if scenario.run.backend == "inline" else scenario.run.deadline,
        )
    ]
    if any(model.model == "bow" for model in models):
        notes += _find_lonely_texts(texts)
    return replace(federation, warnings=(*federation.warnings, *notes))


def _check_models(
    models: Mapping[Model, str], texts: Sequence[str], labels: int, private: Mapping[Model, str]
) -> None:
    """Raise a :class:`~fedkd.errors.FedkdError` for models that cannot answer these texts.

    A model with a name must be found, locally or on the hub, with all its files. Each kind that
    needs a trial answers two long texts, and where it reads numbers, all.

    Args:
        models: teachers and student, each with the scenario's table that describes it.
        texts: of all parties and of the public sets.
        labels: number of labels.
        private: the mechanism of each teacher whose linear layers it trains.
    """
    longest = nlargest(2, texts, key=len)
    for model, table in models.items():
        with key_called("model", table):
            model.check_files()
            if not model.needs_trial and model not in private:
                continue
            is_dense = _check_answers(model, tuple(longest if model.prose else texts), labels)
        if model in private and not is_dense:
            relation = f"be trainable with {private[model]!r}"
            remedy = "model = 'bow', 'encoder', 'static' or 'mlp'"
            raise ModelError(expected("teacher.model", model.model, relation, remedy))


def _find_lonely_texts(texts: Sequence[str]) -> tuple[str, ...]:
    """Return a warning where a bag of words can learn nothing from the texts."""
    words = [set(WORD.findall(text.lower())) for text in texts[:MOST_COMPARED]]
    texts_with = Counter(chain.from_iterable(words))
    alone = sum(all(texts_with[word] == 1 for word in row) for row in words)
    if 2 * alone <= len(words):
        return ()
    return (
        f"{alone} of {len(words)} texts share no word with another, so a bag of words learns "
        "nothing from them: it needs blanks between words; model = 'transformer' does not",
    )


def _privately_trained(scenario: Scenario, teachers: Mapping[str, Model]) -> dict[Model, str]:
    """Return the mechanism of each teacher whose linear layers are trained in private."""
    return {
        teacher: mechanism.name
        for index, (name, teacher) in enumerate(teachers.items())
        if scenario.privacy is not None
        and (mechanism := mechanism_of(scenario.privacy.for_party(index, name))).needs_linear_layers
    }


def _check_last_layers(
    methods: Sequence[Method],
    table: TeacherSpec,
    names: Sequence[str],
    student: Model,
    *,
    labels: int,
    quorum: int,
) -> None:
    """Raise a :class:`~fedkd.errors.ModelError` where a method reads a layer that is not there.

    Args:
        methods: some ask teachers for subclasses, or tap the student.
        table: of the teachers. Those that cannot answer may be as many as the quorum spares.
        names: of the parties.
        student: taught by all methods.
        labels: number of labels.
        quorum: how many parties must answer.
    """
    teachers = parse_teachers(table, names)
    for method in methods:
        for _, split in method.planned_follow_ups:
            axes = method.least_axes
            obstacles = [_follow_up_obstacle(t, split, labels, axes) for t in teachers]
            told = {n: obstacle for n, obstacle in enumerate(obstacles) if obstacle is not None}
            if len(teachers) - len(told) < quorum:
                number, (key, value, relation, remedy) = next(iter(told.items()))
                party = number, names[number]
                path = path_for_party("teacher", table, table.override, (key, "model"), party)
                raise ModelError(expected(path, value, f"{relation} for {method.key!r}", remedy))
        taps = type(method).auxiliary_module is not Method.auxiliary_module
        if taps and _is_linear(student):
            relation = f"be above 0 for {method.key!r}, which reads embeddings"
            raise ModelError(expected("student.hidden", 0, relation, "hidden = 64"))


def _follow_up_obstacle(
    teacher: ModelKind, split: Split, labels: int, axes: int
) -> tuple[str, int | str | None, str, str] | None:
    """Return why a teacher cannot answer, as key, value, relation and remedy; None where it can."""
    if not isinstance(teacher, Model):
        return (
            "model",
            teacher.model,
            "be trained here, which opens its layers",
            "model = 'encoder'",
        )
    if split.splitter == "learned":
        if teacher.subclasses == split.subclasses:
            return None
        due = f"subclasses = {split.subclasses}"
        return "subclasses", teacher.subclasses, f"be {split.subclasses}", due
    if _is_linear(teacher):
        return "hidden", 0, "be above 0", "hidden = 64"
    outputs = labels * (teacher.subclasses or 1)
    width, least = teacher.embedding_width, split.least_width(outputs)
    if width is None or width >= max(least, axes):
        return None
    sizes = f"subclasses + outputs = {least}" if width < least else f"subclasses = {axes}"
    remedy = "a wider last layer, or fewer subclasses"
    return "embedding", width, f"be at least {sizes} wide", remedy


def _is_linear(model: Model) -> bool:
    return model.model == "bow" and model.embedding_width is None


@lru_cache(maxsize=8)  # seeds and sweep points share models and texts
def _check_answers(model: Model, texts: tuple[str, ...], labels: int) -> bool:
    """Raise a :class:`~fedkd.errors.FedkdError` where an untrained model cannot answer.

    Returns whether it is made of linear layers.
    """
    with _explained(model):
        classifier = model.build(labels, seed=0, public_text=texts, fit_text=texts)
        training.predict(classifier, texts)
        return isinstance(classifier, DenseClassifier)


def _check_questions(finished: Sequence[FinishedTeacher], scenario: Scenario) -> None:
    """Raise a :class:`~fedkd.errors.ModelError` for questions that too few teachers can answer."""
    methods, count = parse_methods(scenario.method), scenario.parties.count
    mute = sum(not teacher.reads_any_text for teacher in finished)
    if needs_bias(methods, scenario.targets) and count - mute < (scenario.parties.quorum or count):
        relation = "answer random texts, by which a bias vector is measured"
        remedy = "weights = 'norm', or prior = 'mean-answer'"
        raise ModelError(expected("teacher.model", "answers", relation, remedy))
    summed = plan_secure_sum(methods, scenario.targets, scenario.privacy, count)
    if summed and summed.weights == "size" and any(teacher.size is None for teacher in finished):
        relation = "be given for a secure sum that is weighted by size"
        raise ModelError(expected("teacher.size", None, relation, "size = 1000"))


def check_finished(
    teacher: FinishedTeacher,
    transfer: Sequence[str],
    labels: tuple[str, ...],
    private: Rows,
    *,
    seed: int,
    deadline: float | None,
) -> Sequence[str]:
    """Return what the operator of a teacher that exists should know, before it is asked.

    Args:
        teacher: one that exists.
        transfer: texts that it will be asked about.
        labels: names of the labels.
        private: the party's rows, of which it may be shown some.
        seed: the teacher's, by which these are drawn.
        deadline: seconds that it has for all texts. None: no end.

    Raises:
        FedkdError: it cannot answer, or not in time.
    """
    seconds = teacher.seconds(len(transfer))
    if deadline is not None and seconds > deadline:
        relation = f"be the {seconds:.0f} seconds that {len(transfer)} texts take at least"
        raise ModelError(expected("run.deadline", deadline, relation, f"deadline = {seconds:.0f}"))
    rows = draw_examples(teacher.shown, private.label, len(labels), seed)
    examples = tuple((private.text[row], int(private.label[row])) for row in rows)
    with _explained(teacher):
        return teacher.check(transfer, TeacherContext(labels, examples))


@contextmanager
def _explained(model: ModelKind) -> Iterator[None]:
    """Turn whatever goes wrong while a model answers into a :class:`ModelError`."""
    try:
        with single_thread():
            yield
    except FedkdError:
        raise
    except Exception as error:  # a model's files may be at odds in any way
        key, name = "model.name", getattr(model, "name", None)
        if name is None:
            key, name = "model.model", model.model
        relation = f"answer a long text ({type(error).__name__}: {' '.join(str(error).split())})"
        raise ModelError(expected(key, name, relation, "another model or tokenizer")) from error
