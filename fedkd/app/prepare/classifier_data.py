"""Prepare a simulated classification run: partition the data and validate the models."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, TypeGuard

from fedkd._utils.user_code import short_name
from fedkd.aggregation.weights import WEIGHTINGS
from fedkd.app.prepare.coverage_check import check_federation
from fedkd.app.prepare.fairness import keep_fair_tests
from fedkd.app.prepare.folds import assign_client_folds
from fedkd.app.prepare.forecast.client_policies import (
    ClientPolicies,
    build_policies,
    forecast_signal,
)
from fedkd.app.prepare.forecast.data_size import check_data_size, check_run_size
from fedkd.app.prepare.forecast.expected_steps import simulated_schedule
from fedkd.app.prepare.forecast.privacy_units import (
    client_policy,
    group_privacy_warnings,
    public_sizes,
)
from fedkd.app.prepare.forecast.synthetic_queries import (
    add_placeholders,
    build_empty_federation,
    forecast_generator,
)
from fedkd.app.prepare.parent import SavedParent, require_student
from fedkd.app.prepare.parent_overlap import (
    Lineage,
    keep_test_samples,
    record_overlap,
)
from fedkd.app.prepare.pretrained_checks import (
    check_pretrained_clients,
    check_server_model,
)
from fedkd.app.prepare.public_values import check_public_classes, check_public_values
from fedkd.app.prepare.run_schema import (
    check_columns,
    draft_missing_domains,
)
from fedkd.app.prepare.transfer_set import augment_transfer_set, check_samples_per_round
from fedkd.app.prepare.unlabeled import build_unlabeled_federation, check_held_out
from fedkd.app.scenario.algorithm import has_default_method
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.app.scenario.generators import ENCODER_ADVICE
from fedkd.app.scenario.parent import pin_parent
from fedkd.app.scenario.requirements import check_sent_student
from fedkd.cache.keys import digest
from fedkd.cache.stages import shared_cache_dir
from fedkd.config import client_key_path
from fedkd.data.boilerplate import check_dp_boilerplate
from fedkd.data.class_table import NO_CLASSES
from fedkd.data.split.federated_data import FederatedData, split_federation
from fedkd.data.split.holdout import NO_UNSEEN_SAMPLES
from fedkd.data.types import concat_inputs
from fedkd.data.types.base import Inputs
from fedkd.data.types.spec import InputSpec
from fedkd.errors import DataError, ModelError, Notice, Refusals, ScenarioError, rescope_error_key
from fedkd.federation.client_config import LABELED_FILE
from fedkd.federation.privacy.allow_list import PRETRAINED_EMBEDDINGS, how_to_allow
from fedkd.federation.privacy.config import PrivacyConfig, get_mechanism
from fedkd.federation.privacy.policy import write_policy
from fedkd.federation.public_facts import signal_to_noise
from fedkd.federation.run_directory import RunDirectory
from fedkd.losses.subclass.assignment import SubclassConfig
from fedkd.methods import Method, parse_methods
from fedkd.methods.requirement_checks import check_student_loss
from fedkd.models import ModelConfig, TrainableModel, parse_model, parse_teachers
from fedkd.models.base import EstimatorModel
from fedkd.models.shallow import DenseClassifier
from fedkd.models.spec import TeacherSpec
from fedkd.models.teachers.base import (
    PretrainedTeacher,
    longest_samples,
    model_errors,
)
from fedkd.students.label_spaces import build_label_spaces
from fedkd.transport.ground_cost import LabelSpace

if TYPE_CHECKING:
    from fedkd.models.modules.model import ModuleModel
    from fedkd.models.teachers.site import BroughtSite


@dataclass(frozen=True)
class ClassificationData:
    """The checked data of one seed, before anything is written to its directory.

    Attributes:
        scenario: The experiment.
        federation: The clients' datasets and the transfer set.
        spaces: The ground costs, by the name of their geometry.
        policies: The clients' privacy policies.
        signal: How far the releases are expected to stand out from any noise.
        parent: The earlier student that the run updates, if any.
    """

    scenario: Scenario
    federation: FederatedData
    spaces: Mapping[str, LabelSpace]
    policies: ClientPolicies
    signal: Sequence[Notice]
    parent: SavedParent | None = None

    def write_task_files(self, folder: RunDirectory) -> None:
        """Write the policies, what brought teachers need, and any parent and server data."""
        if self.parent is not None:
            self.parent.copy_to(folder)
            record_overlap(self.parent, self.federation.clients, folder)
            keep_test_samples(self.parent, self.federation, folder)
        for index, client in enumerate(self.federation.clients):
            if client.name in self.policies.policies:
                write_policy(folder.client(index), self.policies.policies[client.name])
            if site := self.federation.brought.get(client.name):
                site.write(folder.client(index), folder.public)
        server = self.federation.server
        if server is not None:
            server.write(folder.server)
            if self.scenario.server and self.scenario.server.pretrain_teachers:
                server.train.write(folder.public / LABELED_FILE)


def prepare(
    scenario: Scenario, seed: int, split: FederatedData | None = None
) -> ClassificationData:
    """Build one seed's federation, and check its models, ground costs and policies.

    Args:
        scenario: The scenario to simulate.
        seed: Seed of the run.
        split: The datasets of a cross-validation fold, to use instead of the seed's own.
    """
    with Refusals() as refusals:
        try:
            federation = build_federation(scenario, seed, split)
        except ModelError as error:  # Another model is no remedy if the policy refuses the run too.
            refusals.errors.append(error)
            with refusals.collect(first=True), suppress(ModelError):
                build_policies(scenario, _load_federation(scenario, seed, split))
    methods = parse_methods(scenario.method)
    are_chosen = not has_default_method(scenario.method)
    cache = _existing_cache(scenario)
    spaces = build_label_spaces(scenario.labels, methods, federation, cache, are_chosen=are_chosen)
    if "onehot" in spaces:  # The server cannot tell, since a stored scenario names its methods.
        federation = replace(
            federation, warnings=(*federation.warnings, *spaces["onehot"].warnings)
        )
    resolved = build_policies(scenario, federation)
    if scenario.plan.generator:  # Refuse an impossible one before any work.
        forecast_generator(scenario, federation, exact_size=False)
    signal = forecast_signal(scenario, federation, resolved)
    notes = [note for note in signal if note.code == "low_signal"]
    federation = replace(federation, warnings=(*federation.warnings, *notes))
    return ClassificationData(
        scenario, federation, spaces, resolved, signal, SavedParent.of(scenario, seed)
    )


def split_data(scenario: Scenario, seed: int) -> FederatedData:
    """Divide a scenario's labeled data as its run with ``seed`` does, without checking models."""
    plan = scenario.plan
    tables = plan.data, scenario.labels, scenario.clients
    parent = SavedParent.of(scenario, seed)
    federation = split_federation(
        *tables,
        seed,
        scenario.server,
        uses_dp=plan.privacy.uses_dp,
        known_classes=parent.classes if parent else NO_CLASSES,
        history=Lineage(parent) if parent else None,
    )
    return keep_fair_tests(scenario, federation, parent)


def plan_update(scenario: AnyScenario) -> Scenario:
    """Return the scenario that runs in place of one with a parent.

    Its ``run.parent`` still means the same once this run has started. If the earlier students have
    trained on all of its samples, it holds none out, since any score on them would be too high.

    Raises:
        FedkdError: If the parent is no classifier, or the run trains none.
    """
    scenario = require_student(scenario, str(scenario.run.parent))
    run = scenario.run.model_copy(update={"parent": pin_parent(str(scenario.run.parent))})
    scenario = scenario.model_copy(update={"run": run})
    parent = SavedParent.of(scenario, scenario.seeds[0])
    if not (parent and scenario.plan.has_client_data and scenario.data.has_test_scores):
        return scenario
    check_public_values(scenario)
    check_data_size(scenario)
    data = scenario.data.model_copy(update={"cv": None, "test_size": 0.0})
    untested = scenario.model_copy(update={"data": data})
    try:
        clients = split_data(scenario, scenario.seeds[0]).clients
    except DataError as error:
        if error.code != NO_UNSEEN_SAMPLES:
            raise
        return untested
    is_all_seen = scenario.data.cv and not Lineage(parent).count_unseen(clients)
    return untested if is_all_seen else scenario


def _existing_cache(scenario: Scenario) -> Path | None:
    """Return the cache if there is one, since a check or a refused run must not create it."""
    cache_dir = shared_cache_dir(scenario.run.output_dir)
    return cache_dir if cache_dir and cache_dir.is_dir() else None


def build_federation(
    scenario: Scenario, seed: int, split: FederatedData | None = None
) -> FederatedData:
    """Partition the data for one seed, or take ``split``, and check that all models accept it.

    Raises:
        FedkdError: If the data, client or model settings are invalid.
    """
    methods = parse_methods(scenario.method)
    federation = _load_federation(scenario, seed, split)
    check_held_out(scenario, len(federation.transfer))
    check_samples_per_round(scenario.plan.teacher_rounds, len(federation.transfer))
    datasets = _all_inputs(federation)
    inputs = concat_inputs(map(longest_samples, datasets))
    test = concat_inputs(client.test.inputs for client in federation.clients)
    federation = augment_transfer_set(federation, test, scenario, seed)
    names = [client.name for client in federation.clients]
    scenario.check_clients(names)
    notes: list[str] = [*group_privacy_warnings(scenario, federation)]
    for index, client in enumerate(federation.clients):
        if client_policy(scenario, index, client.name).protected_unit:
            notes += check_dp_boilerplate(client.name, client.train)
    teachers = parse_teachers(scenario.plan.teacher, names)
    student = parse_model(scenario.student, "student")
    if scenario.server is not None:
        check_server_model(
            scenario.server,
            student,
            federation.class_names,
            client_evaluation=bool(scenario.plan.clients.evaluate_student),
        )
    num_classes = len(federation.class_names)
    # After private votes, a first student stands in for the teachers.
    key = "student" if scenario.plan.shares_budget else "teacher"
    table = TeacherSpec(**scenario.student.settings) if key == "student" else scenario.plan.teacher
    with rescope_error_key("teacher", key):
        _check_last_layers(
            methods,
            table,
            names,
            student,
            privacy=scenario.plan.privacy,
            num_classes=num_classes,
            quorum=scenario.clients.quorum or len(names),
            samples=longest_samples(federation.transfer.inputs),
        )
    trainable = {i: t for i, t in enumerate(teachers) if isinstance(t, TrainableModel)}
    models = dict.fromkeys(trainable.values(), "teacher")
    if scenario.plan.has_student:
        models.setdefault(student, "student")
        check_student_module(student, methods, longest_samples(inputs), num_classes)
        check_sent_student(scenario, simulated_schedule(scenario, federation))
    private: dict[TrainableModel, str] = {}
    for index, model in trainable.items():
        mechanism = get_mechanism(scenario.plan.privacy.for_client(index, names[index]))
        if mechanism.needs_linear_layers:
            private[model] = mechanism.name
    # Cached embeddings show that an encoder works without loading it.
    notes += _check_models(models, inputs, num_classes, private, _existing_cache(scenario))
    if scenario.plan.algorithm.replaces_head:
        _check_heads(dict.fromkeys(trainable.values()), longest_samples(inputs), num_classes)
    notes += _check_estimators(scenario, federation, teachers, inputs)
    brought, found = _check_pretrained(scenario, federation, teachers)
    notes += found
    notes += check_synthetic_texts(scenario, inputs)
    has_server_teacher = scenario.server is not None and scenario.server.use_as_teacher
    num_teachers = (len(names) if scenario.plan.has_teachers else 1) + has_server_teacher
    for method in methods:
        notes += check_student_loss(
            method, student, has_cost=scenario.labels.resolved_geometry != "onehot"
        )
        notes += method.limitations(
            num_classes=num_classes,
            num_teachers=num_teachers,
            has_hidden_layer=student.has_hidden_layer,
        )
    coverage = check_federation(scenario, federation, teachers, student)
    checked = replace(federation, warnings=(*federation.warnings, *notes), brought=brought)
    return _with_signal_to_noise(scenario, checked).with_coverage(coverage)


def _with_signal_to_noise(scenario: Scenario, federation: FederatedData) -> FederatedData:
    names = [client.name for client in federation.clients]
    sizes = dict(zip(names, public_sizes(scenario, federation), strict=True))
    ratio = signal_to_noise(scenario.plan, sizes, len(federation.class_names))
    return replace(federation, signal_to_noise=ratio)


def _all_inputs(federation: FederatedData) -> list[Inputs]:
    datasets = [federation.transfer, *(client.train for client in federation.clients)]
    datasets += [client.test for client in federation.clients]
    if federation.server is not None:
        datasets += [federation.server.train, federation.server.validation]
    return [dataset.inputs for dataset in datasets]


def _load_federation(
    scenario: Scenario, seed: int, split: FederatedData | None = None
) -> FederatedData:
    check_public_values(scenario)
    check_data_size(scenario)
    if split is not None:
        federation = split
    elif not scenario.data.has_source:
        federation = build_empty_federation(scenario, seed)
    elif scenario.data.labeled:
        federation = split_data(scenario, seed)
    else:
        federation = build_unlabeled_federation(scenario, seed)
    check_public_classes(scenario, federation)
    if scenario.data.cv:  # Refuse impossible folds before any work.
        assign_client_folds(federation, scenario.data.cv, seed)
    parent = SavedParent.of(scenario, seed)
    if parent is not None:
        parent.check(scenario, federation.class_names, federation.transfer.inputs)
    if scenario.plan.sampling:
        federation = draft_missing_domains(federation, scenario, parent.schema if parent else None)
    check_run_size(scenario, federation)
    warnings = (*federation.warnings, *check_columns(federation, scenario))
    if parent is not None:
        warnings = (*parent.drop_known_classes(warnings), *parent.check_guarantee(scenario))
    federation = replace(federation, warnings=warnings)
    return add_placeholders(federation, scenario) if scenario.plan.sampling else federation


def _check_models(
    models: Mapping[TrainableModel, str],
    inputs: Inputs,
    num_classes: int,
    private: Mapping[TrainableModel, str],
    cache_dir: Path | None,
) -> list[str]:
    """Check each model's input type and files, and smoke-test it on the two longest samples.

    ``models`` maps each model to its scenario table, and ``private`` maps teachers to the privacy
    mechanism that requires them to consist of linear layers. The result lists any warnings.
    """
    notes = []
    longest = longest_samples(inputs)
    for model, table in models.items():
        model.check_inputs(inputs, f"{table}.model")
        with rescope_error_key("model", table):
            model.check_files()
            if _is_user_module(model) and table == "teacher":
                model.check_module(longest, num_classes, table)
            if model in private:
                notes += model.check_dp_sgd(longest)
            if not model.needs_smoke_test and model not in private:
                continue
            is_dense = _smoke_test(model, longest, num_classes, cache_dir)
        if model in private and not is_dense:
            raise _needs_frozen_features(model, private[model])
    return notes


def check_student_module(
    student: TrainableModel, methods: Sequence[Method], samples: Inputs, num_classes: int
) -> None:
    """Raise :class:`ScenarioError` if a module does not fit the methods, samples or classes."""
    if not _is_user_module(student):
        return
    with rescope_error_key("model", "student"):
        student.check_files()
    student.check_module(samples, num_classes, "student")
    for method in methods:
        if not (method.requirements.one_output_per_class or student.takes("num_classes")):
            raise ScenarioError(
                f"{method.key!r} sets the number of outputs, but that of the $key $value is fixed.",
                key="student",
                value=short_name(student.factory),
                hint="Pass a function with a `num_classes` argument that returns the module.",
            )


def _check_heads(teachers: Iterable[TrainableModel], samples: Inputs, num_classes: int) -> None:
    """Refuse a client's own module whose output layer an algorithm could not replace."""
    for teacher in teachers:
        if not _is_user_module(teacher):
            continue
        from fedkd.models.modules.model import LinearHeadClassifier  # noqa: PLC0415

        classifier = teacher.build(num_classes, seed=0, public_inputs=samples)
        if not isinstance(classifier, LinearHeadClassifier):
            raise ModelError(
                "The algorithm replaces the output layer, but the $key $value has no suitable one.",
                key="teacher",
                value=short_name(teacher.factory),
                code="no_linear_head",
                hint="Return the outputs of a trainable float32 `nn.Linear` that has a bias.",
            )


def _needs_frozen_features(model: TrainableModel, mechanism: str) -> ModelError:
    message = f"The {mechanism!r} mechanism needs frozen features, but $key is $value."
    other = "or set `privacy.mechanism` to 'pate', which trains any model"
    if model.model_dump().get("fine_tune"):
        hint = f"Set it to false, {other}."
        return ModelError(message, key="teacher.fine_tune", value=True, hint=hint)
    hint = f"Use 'bow', 'encoder', 'cnn' or 'mlp', {other}."
    if "text" in (model.input_types or ()):
        hint = f"{ENCODER_ADVICE} Use those, {other}, with far more noise."
    return ModelError(message, key="teacher.model", value=model.model, hint=hint)


def check_synthetic_texts(scenario: Scenario, inputs: Inputs) -> Iterator[Notice]:
    """Warn of each method that would look for subclasses in synthetic texts like ``inputs``."""
    if not (scenario.plan.sampling and InputSpec.of(inputs).input_type in ("text", "pair")):
        return
    for method in parse_methods(scenario.method):
        if "subclasses" in method.requirements.releases:
            text = (
                f"{method.key}: the transfer set is synthetic, but LELP finds its subclasses in "
                "real texts, so expect no gain over `kd`. Give it public texts in "
                "`data.transfer.source`, or use `kd`, for which sites release less."
            )
            yield Notice(text, code="synthetic_texts", shareable=True, method=method.key)


def _check_last_layers(
    methods: Sequence[Method],
    table: TeacherSpec,
    names: Sequence[str],
    student: TrainableModel,
    *,
    privacy: PrivacyConfig,
    num_classes: int,
    quorum: int,
    samples: Inputs,
) -> None:
    """Check that the student and enough teachers have the hidden layers the methods need."""
    teachers = parse_teachers(table, names)
    for method in methods:
        for _, split in method.requirements.follow_ups:
            errors: dict[int, ModelError] = {}
            for index, teacher in enumerate(teachers):
                error = follow_up_error(teacher, method, split, num_classes, samples)
                policy = privacy.for_client(index, names[index])
                is_allowed = policy.allows(PRETRAINED_EMBEDDINGS, deployed=False)
                if isinstance(teacher, PretrainedTeacher) and not (error or is_allowed):
                    message = f"$key is pretrained, so {method.key!r} needs a further consent."
                    hint = f"Use `kd`, or {how_to_allow([PRETRAINED_EMBEDDINGS])}."
                    error = ModelError(message, key="model", value=teacher.model, hint=hint)
                if error:
                    errors[index] = error
            if len(teachers) - len(errors) < quorum:
                index, error = next(iter(errors.items()))
                keys = (str(error.key), "model")
                client = (index, names[index])
                error.key = client_key_path("teacher", table, table.override, keys, client)
                raise error
        if method.requirements.follow_ups and _is_linear(student):
            from fedkd.methods.feature_distillation import FeatureMethod  # noqa: PLC0415

            if isinstance(method, FeatureMethod):
                message = f"{method.key!r} needs a hidden layer, but $key is 0."
                raise ModelError(message, key="student.hidden_size", value=0, hint="Try 64.")


def follow_up_error(
    teacher: ModelConfig, method: Method, split: SubclassConfig, num_classes: int, samples: Inputs
) -> ModelError | None:
    """Return an error if the teacher cannot provide embeddings or LELP pseudo-subclasses.

    Args:
        teacher: The teacher's settings.
        method: The method that asks.
        split: The settings of its request.
        num_classes: Number of classes.
        samples: A few inputs, on which a pretrained teacher is tried.
    """
    dim = teacher.feature_dim
    if isinstance(teacher, PretrainedTeacher):
        try:
            with model_errors(teacher):
                num_classes, dim = teacher.embed(samples)[1].shape
        except ModelError as error:
            error.key = str(error.key).rpartition(".")[2]  # Callers add the table.
            return error
    elif not isinstance(teacher, TrainableModel):
        message = f"{method.key!r} needs access to the teacher's layers, but $key is $value."
        return ModelError(message, key="model", value=teacher.model, hint="Try 'encoder' or 'mlp'.")
    elif _is_linear(teacher):
        message = f"{method.key!r} needs a hidden layer, but $key is 0."
        return ModelError(message, key="hidden_size", value=0, hint="Try 64.")
    min_dim = split.min_embedding_dim(num_classes)
    if dim is None or dim >= min_dim:
        return None
    return ModelError(
        f"{method.key!r} needs teacher embeddings with at least {min_dim} dimensions, not $value.",
        key="embedding",
        value=dim,
        hint="Use a wider last hidden layer or fewer subclasses.",
    )


def _is_user_module(model: TrainableModel) -> TypeGuard[ModuleModel]:
    return model.wraps_module  # Importing the class would import PyTorch.


def _is_linear(model: TrainableModel) -> bool:
    return model.model == "bow" and model.feature_dim is None


_smoke_tests: dict[object, bool] = {}  # seeds and sweep trials share models and samples


def _smoke_test(
    model: TrainableModel, inputs: Inputs, num_classes: int, cache_dir: Path | None
) -> bool:
    """Run the untrained model on ``inputs``; return whether it consists of linear layers."""
    from fedkd.models.training import trainer  # noqa: PLC0415

    key = (model, digest(inputs), num_classes)
    if key not in _smoke_tests:
        with model_errors(model):
            classifier = model.build(
                num_classes, seed=0, public_inputs=inputs, fit_inputs=inputs, cache_dir=cache_dir
            )
            trainer.predict_proba(classifier, inputs)
        _smoke_tests[key] = isinstance(classifier, DenseClassifier)
    return _smoke_tests[key]


def _check_estimators(
    scenario: Scenario, federation: FederatedData, teachers: Sequence[ModelConfig], inputs: Inputs
) -> list[str]:
    """Check the teachers that are scikit-learn estimators, and return any warnings."""
    for estimator in {repr(t): t for t in teachers if isinstance(t, EstimatorModel)}.values():
        estimator.check_inputs(inputs, "teacher.model")
        with rescope_error_key("model", "teacher"):
            estimator.check_files()
    if not any(isinstance(teacher, EstimatorModel) for teacher in teachers):
        return []
    from fedkd.app.prepare.estimator_checks import (  # noqa: PLC0415  # imports scikit-learn
        check_own_estimators,
    )

    return list(dict.fromkeys(check_own_estimators(scenario, federation, teachers)))


def _check_pretrained(
    scenario: Scenario, federation: FederatedData, teachers: Sequence[ModelConfig]
) -> tuple[dict[str, BroughtSite], list[Notice]]:
    """Check the pretrained teachers; return what they need at their sites, and any warnings."""
    pretrained = [teacher for teacher in teachers if isinstance(teacher, PretrainedTeacher)]
    secagg = scenario.plan.secure_sum
    by_size = secagg is not None and WEIGHTINGS[secagg.weighting.weights].uses_sizes
    if by_size and any(t.num_train_samples is None for t in pretrained):
        raise ModelError(
            "Size-weighted secure aggregation requires $key for every pretrained teacher.",
            key="teacher.num_train_samples",
        )
    notes = check_pretrained_clients(scenario, federation, teachers)
    if not pretrained:
        return {}, [*notes]
    from fedkd.app.prepare.brought_sites import bind_sites  # noqa: PLC0415  # imports pandas

    sites, found = bind_sites(scenario, federation, teachers)
    return sites, [*notes, *found]
