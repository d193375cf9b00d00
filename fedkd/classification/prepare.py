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

from fedkd._utils.files import hash_files, list_files
from fedkd._utils.seeds import teacher_seed
from fedkd.classification.label_spaces import build_label_spaces
from fedkd.classification.policies import build_policies
from fedkd.classification.rounds import check_samples_per_round
from fedkd.classification.server_model import check_server_model
from fedkd.data.federation import Federation, split_federation
from fedkd.data.readers.sources import resolve_sources
from fedkd.data.samples import TextDataset
from fedkd.errors import FedkdError, ModelError, ScenarioError, expected, key_called
from fedkd.methods import Method, aggregation_key_path, needs_bias, parse_methods
from fedkd.methods.secure_aggregation import plan_secure_aggregation
from fedkd.models import ModelConfig, TrainableModel, parse_model, parse_teachers
from fedkd.models.base import DenseClassifier
from fedkd.models.bow.ngrams import WORD_PATTERN
from fedkd.models.determinism import single_thread
from fedkd.models.hf.embedding_cache import link_public_cache
from fedkd.models.hf.encoder import EncoderModel
from fedkd.privacy.mechanisms import get_mechanism
from fedkd.privacy.policy import write_policy
from fedkd.run_directory import RunDirectory
from fedkd.scenario.base import client_key_path
from fedkd.scenario.config import Scenario, TeacherSpec
from fedkd.subclass.assignment import SubclassConfig
from fedkd.teachers.base import PretrainedTeacher, TeacherContext, sample_few_shot
from fedkd.training import trainer

MAX_COMPARED = 5000


def prepare(scenario: Scenario, seed: int, folder: RunDirectory) -> Federation:
    """Deal a seed's rows, check every model, and write the policies and the label spaces' cache."""
    federation = build_federation(scenario, seed)
    build_label_spaces(
        scenario.labels, parse_methods(scenario.method), federation, folder.root / "cache"
    )
    policies = build_policies(scenario, federation).policies
    for index, client in enumerate(federation.clients):
        if client.name in policies:
            write_policy(folder.client(index), policies[client.name])
    if federation.server is not None:
        federation.server.write(folder.server)
    names = [client.name for client in federation.clients]
    models = (*parse_teachers(scenario.teacher, names), parse_model(scenario.student, "student"))
    if any(isinstance(model, EncoderModel) for model in models):
        # Private texts are in no list, so their embeddings stay with their client.
        test = (text for client in federation.clients for text in client.test.text)
        homes = (folder.root, *map(folder.client, range(len(names))))
        share_embeddings(chain(federation.transfer.text, test), folder, homes)
    return federation


def share_embeddings(
    public: Iterable[str], folder: RunDirectory, client_dirs: Sequence[Path]
) -> None:
    """Let the embeddings of public texts lie beside a seed's folder, where other seeds find them.

    Args:
        public: the texts.
        folder: of the seed.
        client_dirs: folders of those who share them, the server's first.
    """
    caches = [home / "cache" for home in client_dirs]
    link_public_cache(public, caches, folder.root.parent / "embeddings")


def input_hashes(scenario: Scenario) -> dict[str, str]:
    """Return the digest of everything that a seed reads: data, matrix, models and encoders."""
    data, labels = scenario.data, scenario.labels
    files: dict[str, Path] = {}
    commits: dict[str, str] = {}
    splits, others, saved = {"train", "test", data.transfer.from_}, [data.transfer.source], None
    if scenario.server is not None:
        splits.add(scenario.server.from_)
        others.append(scenario.server.source)
        saved = scenario.server.model_path
    for source in resolve_sources(data.source):
        files |= source.input_files(splits)
        commits |= source.commit()
    for other in others:
        if other is not None:
            (source,) = resolve_sources(other)
            files |= source.input_files(("train",))
            commits |= source.commit()
    models = (scenario.student, scenario.teacher, *scenario.teacher.override)
    places = [model.settings.get(key) for model in models for key in ("name", "path")]
    names = [labels.matrix, labels.encoder, *places, saved]
    return hash_files(files | list_files(name for name in names if name)) | commits


def build_federation(scenario: Scenario, seed: int) -> Federation:
    """Deal a seed's rows, and check that every model can answer them.

    Raises a :class:`~fedkd.errors.FedkdError` for data, clients or models that cannot be.
    """
    methods = parse_methods(scenario.method)
    federation = split_federation(
        scenario.data, scenario.labels, scenario.clients, seed, scenario.server
    )
    check_samples_per_round(scenario.rounds, len(federation.transfer))
    parts = [federation.transfer, *(p.train for p in federation.clients)]
    parts += [client.test for client in federation.clients]
    if federation.server is not None:
        parts += [federation.server.train, federation.server.validation]
    texts = [text for rows in parts for text in rows.text]
    names = [client.name for client in federation.clients]
    scenario.check_clients(names)
    teachers = parse_teachers(scenario.teacher, names)
    student = parse_model(scenario.student, "student")
    for number, method in enumerate(() if student.text_inputs else methods):
        if scenario.aggregation.for_method(method.aggregation).abstain == "density-ratio":
            relation = "be 'none' for vectors, whose numbers are no words to compare"
            key = aggregation_key_path(method, number, "abstain")
            raise ScenarioError(expected(key, "density-ratio", relation, "abstain = 'none'"))
    if scenario.server is not None:
        measured = scenario.clients.evaluate_student
        check_server_model(
            scenario.server, student, federation.class_names, names, client_evaluation=measured
        )
    labels, quorum = len(federation.class_names), scenario.clients.quorum or len(names)
    _check_last_layers(methods, scenario.teacher, names, student, num_classes=labels, quorum=quorum)
    trained = {n: t for n, t in zip(names, teachers, strict=True) if isinstance(t, TrainableModel)}
    models = dict.fromkeys(trained.values(), "teacher")
    models.setdefault(student, "student")
    _check_models(models, texts, labels, _privately_trained(scenario, trained))
    _check_questions([t for t in teachers if isinstance(t, PretrainedTeacher)], scenario)
    notes = [
        f"{client.name}: {note}"
        for client, teacher in zip(federation.clients, teachers, strict=True)
        if isinstance(teacher, PretrainedTeacher)
        for note in check_pretrained_teacher(
            teacher,
            federation.transfer.text,
            federation.class_names,
            client.train,
            seed=teacher_seed(seed, client.name),
            timeout=None if scenario.run.backend == "inline" else scenario.run.timeout,
        )
    ]
    if any(model.model == "bow" for model in models):
        notes += _find_lonely_texts(texts)
    return replace(federation, warnings=(*federation.warnings, *notes))


def _check_models(
    models: Mapping[TrainableModel, str],
    texts: Sequence[str],
    num_classes: int,
    private: Mapping[TrainableModel, str],
) -> None:
    """Raise a :class:`~fedkd.errors.FedkdError` for models that cannot answer these texts.

    A model with a name must be found, locally or on the hub, with all its files. Each kind that
    needs a trial answers two long texts, and where it reads numbers, all.

    Args:
        models: teachers and student, each with the scenario's table that describes it.
        texts: of all clients and of the public sets.
        num_classes: number of labels.
        private: the mechanism of each teacher whose linear layers it trains.
    """
    longest = nlargest(2, texts, key=len)
    for model, table in models.items():
        with key_called("model", table):
            model.check_files()
            if not model.needs_smoke_test and model not in private:
                continue
            is_dense = _check_answers(
                model, tuple(longest if model.text_inputs else texts), num_classes
            )
        if model in private and not is_dense:
            relation = f"be trainable with {private[model]!r}"
            remedy = "model = 'bow', 'encoder', 'static' or 'mlp'"
            raise ModelError(expected("teacher.model", model.model, relation, remedy))


def _find_lonely_texts(texts: Sequence[str]) -> tuple[str, ...]:
    """Return a warning where a bag of words can learn nothing from the texts."""
    words = [set(WORD_PATTERN.findall(text.lower())) for text in texts[:MAX_COMPARED]]
    texts_with = Counter(chain.from_iterable(words))
    alone = sum(all(texts_with[word] == 1 for word in row) for row in words)
    if 2 * alone <= len(words):
        return ()
    return (
        f"{alone} of {len(words)} texts share no word with another, so a bag of words learns "
        "nothing from them: it needs blanks between words; model = 'transformer' does not",
    )


def _privately_trained(
    scenario: Scenario, teachers: Mapping[str, TrainableModel]
) -> dict[TrainableModel, str]:
    """Return the mechanism of each teacher whose linear layers are trained in private."""
    return {
        teacher: mechanism.name
        for index, (name, teacher) in enumerate(teachers.items())
        if scenario.privacy is not None
        and (
            mechanism := get_mechanism(scenario.privacy.for_client(index, name))
        ).needs_linear_layers
    }


def _check_last_layers(
    methods: Sequence[Method],
    table: TeacherSpec,
    names: Sequence[str],
    student: TrainableModel,
    *,
    num_classes: int,
    quorum: int,
) -> None:
    """Raise a :class:`~fedkd.errors.ModelError` where a method reads a layer that is not there.

    Args:
        methods: some ask teachers for subclasses, or tap the student.
        table: of the teachers. Those that cannot answer may be as many as the quorum spares.
        names: of the clients.
        student: taught by all methods.
        num_classes: number of labels.
        quorum: how many clients must answer.
    """
    teachers = parse_teachers(table, names)
    for method in methods:
        for _, split in method.planned_follow_ups:
            axes = method.min_components
            obstacles = [_follow_up_obstacle(t, split, num_classes, axes) for t in teachers]
            told = {n: obstacle for n, obstacle in enumerate(obstacles) if obstacle is not None}
            if len(teachers) - len(told) < quorum:
                number, (key, value, relation, remedy) = next(iter(told.items()))
                client = number, names[number]
                path = client_key_path("teacher", table, table.override, (key, "model"), client)
                raise ModelError(expected(path, value, f"{relation} for {method.key!r}", remedy))
        taps = type(method).auxiliary_module is not Method.auxiliary_module
        if taps and _is_linear(student):
            relation = f"be above 0 for {method.key!r}, which reads embeddings"
            raise ModelError(expected("student.hidden_size", 0, relation, "hidden_size = 64"))


def _follow_up_obstacle(
    teacher: ModelConfig, split: SubclassConfig, num_classes: int, axes: int
) -> tuple[str, int | str | None, str, str] | None:
    """Return why a teacher cannot answer, as key, value, relation and remedy; None where it can."""
    if not isinstance(teacher, TrainableModel):
        return (
            "model",
            teacher.model,
            "be trained here, which opens its layers",
            "model = 'encoder'",
        )
    if split.splitter == "learned":
        if teacher.num_subclasses == split.subclasses:
            return None
        due = f"num_subclasses = {split.subclasses}"
        return "num_subclasses", teacher.num_subclasses, f"be {split.subclasses}", due
    if _is_linear(teacher):
        return "hidden_size", 0, "be above 0", "hidden_size = 64"
    outputs = num_classes * (teacher.num_subclasses or 1)
    width, least = teacher.feature_dim, split.min_embedding_dim(outputs)
    if width is None or width >= max(least, axes):
        return None
    sizes = f"num_subclasses + outputs = {least}" if width < least else f"num_subclasses = {axes}"
    remedy = "a wider last layer, or fewer subclasses"
    return "embedding", width, f"be at least {sizes} wide", remedy


def _is_linear(model: TrainableModel) -> bool:
    return model.model == "bow" and model.feature_dim is None


@lru_cache(maxsize=8)  # seeds and sweep points share models and texts
def _check_answers(model: TrainableModel, texts: tuple[str, ...], num_classes: int) -> bool:
    """Raise a :class:`~fedkd.errors.FedkdError` where an untrained model cannot answer.

    Returns whether it is made of linear layers.
    """
    with _explained(model):
        classifier = model.build(num_classes, seed=0, public_texts=texts, fit_texts=texts)
        trainer.predict_proba(classifier, texts)
        return isinstance(classifier, DenseClassifier)


def _check_questions(pretrained: Sequence[PretrainedTeacher], scenario: Scenario) -> None:
    """Raise a :class:`~fedkd.errors.ModelError` for questions that too few teachers can answer."""
    methods, count = parse_methods(scenario.method), scenario.clients.count
    mute = sum(not teacher.accepts_any_text for teacher in pretrained)
    if needs_bias(methods, scenario.aggregation) and count - mute < (
        scenario.clients.quorum or count
    ):
        relation = "answer random texts, by which a bias vector is measured"
        remedy = "weights = 'norm', or prior_correction = 'mean-prediction'"
        raise ModelError(expected("teacher.model", "predictions", relation, remedy))
    summed = plan_secure_aggregation(methods, scenario.aggregation, scenario.privacy, count)
    if (
        summed
        and summed.weights == "size"
        and any(teacher.num_train_samples is None for teacher in pretrained)
    ):
        relation = "be given for a secure aggregation that is weighted by size"
        raise ModelError(
            expected("teacher.num_train_samples", None, relation, "num_train_samples = 1000")
        )


def check_pretrained_teacher(
    teacher: PretrainedTeacher,
    transfer: Sequence[str],
    class_names: tuple[str, ...],
    private: TextDataset,
    *,
    seed: int,
    timeout: float | None,
) -> Sequence[str]:
    """Return what the operator of a teacher that exists should know, before it is asked.

    Args:
        teacher: one that exists.
        transfer: texts that it will be asked about.
        class_names: names of the labels.
        private: the client's rows, of which it may be shown some.
        seed: the teacher's, by which these are drawn.
        timeout: seconds that it has for all texts. None: no end.

    Raises:
        FedkdError: it cannot answer, or not in time.
    """
    seconds = teacher.estimate_seconds(len(transfer))
    if timeout is not None and seconds > timeout:
        relation = f"be the {seconds:.0f} seconds that {len(transfer)} texts take at least"
        raise ModelError(expected("run.timeout", timeout, relation, f"timeout = {seconds:.0f}"))
    rows = sample_few_shot(teacher.num_shots, private.label, len(class_names), seed)
    examples = tuple((private.text[row], int(private.label[row])) for row in rows)
    with _explained(teacher):
        return teacher.check(transfer, TeacherContext(class_names, examples))


@contextmanager
def _explained(model: ModelConfig) -> Iterator[None]:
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
