"""Compare a saved student with the architecture and settings that its job names.

The coordinator trains the student, so it chooses all that is fitted: the weights, a table's scaling
and indicators, and the vocabulary of a text model without a checkpoint. A client cannot reproduce
those, since it may never have received the transfer set. It compares the rest. Each loader in turn
checks that the weights have the shapes that the saved settings imply.
"""

from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, cast

from fedkd._utils.files import read_json, write_json
from fedkd.algorithms import TopicAlgorithm
from fedkd.app.scenario.config import TopicScenario
from fedkd.data.types.base import Inputs
from fedkd.errors import ReleaseError
from fedkd.federation.releases.drawn_queries import Template
from fedkd.models.base import Classifier, TrainableModel
from fedkd.models.bow.encoder_part import encoder_part
from fedkd.models.combined import CombinedClassifier
from fedkd.models.hf.encoder import EncoderClassifier, EncoderModel
from fedkd.models.hf.hub import is_hub_id, locate, split_revision
from fedkd.models.hf.loading import load_config
from fedkd.models.hf.old_fingerprints import OLD_KEYS
from fedkd.models.hf.transformer import Transformer
from fedkd.models.saved_classifier import find_tokenizer, load_classifier
from fedkd.models.serialization import CONFIG_FILE, HEAD_DIR, checkpoint_dir, read_metadata
from fedkd.models.tabular.estimator import ESTIMATORS, EstimatorStudent, SklearnStudent
from fedkd.models.vision.backbone import BackboneModel, is_backbone
from fedkd.models.wrappers import unwrap
from fedkd.topics.model.network import TopicNetwork
from fedkd.topics.model.settings import student_settings
from fedkd.topics.topic_model import TopicModel

# These name a checkpoint, which is compared itself, since a student may bring its own copy.
_LOCATION_KEYS = ("encoder", "name", "fingerprint", *OLD_KEYS)
# These depend on the machine, or on how a Transformers model was trained and saved.
_INCIDENTAL_CONFIG_KEYS = ("_name_or_path", "transformers_version", "dtype", "use_cache")
_MAX_RELATIVE_ERROR = 0.02  # of embeddings, which allows for half precision


def require_approved(key: str, received: object, approved: object) -> None:
    """Raise :class:`ReleaseError` unless a property of the student has the job's value."""
    if received != approved:
        raise unapproved_error(key, received)


def unapproved_error(key: str, received: object) -> ReleaseError:
    """Build the refusal of a student with a property that its job does not allow."""
    message = "The student has $key = $value, unlike the approved job."
    return ReleaseError(message, key=key, value=received, code="unapproved_student")


def check_classifier(
    folder: Path, student: Classifier, model: TrainableModel, transfer: Inputs
) -> None:
    """Raise :class:`ReleaseError` unless a classifier could have been built from a job's settings.

    Args:
        folder: The saved classifier, which must be of the type of ``model``.
        student: That classifier, loaded.
        model: The job's ``[student]`` table.
        transfer: The job's transfer set, which is empty if it is drawn during the run.
    """
    saved = read_metadata(folder).values
    inner = unwrap(student)
    if isinstance(inner, CombinedClassifier) and (encoder := encoder_part(model)):
        check_classifier(folder / HEAD_DIR, inner.head, encoder, transfer)
    if isinstance(model, BackboneModel):
        fingerprint = saved["fingerprint"]
        if not is_backbone(fingerprint, locate(model.name)):
            raise unapproved_error("fingerprint", fingerprint)
    if isinstance(model, EncoderModel | Transformer | BackboneModel):
        _compare_with_rebuilt(folder, inner, model, transfer)
    elif isinstance(model, SklearnStudent):
        require_approved("student", saved.get("student"), model.estimator.model_dump(mode="json"))
        assert isinstance(student, EstimatorStudent), "it has a student's settings"
        name = type(student.estimator).__name__
        if name in ESTIMATORS:  # Soft labels of a single class give a constant instead.
            require_approved("estimator", name, model.estimator.estimator)
    else:
        for key, value in model.model_dump(mode="json").items():
            # A string may be a local path, and None leaves the choice to the model.
            if key in saved and not isinstance(value, str | None):
                require_approved(key, saved[key], value)


def topic_encoder(scenario: TopicScenario) -> str | None:
    """Return the sentence encoder of a topic job's student, if it has one."""
    has_network = cast(TopicAlgorithm, scenario.plan.algorithm).trains_networks
    return student_settings(scenario.topics).encoder if has_network else scenario.topics.encoder


def check_topic_model(student: TopicModel, scenario: TopicScenario) -> None:
    """Raise :class:`ReleaseError` unless a topic model has a job's encoder, type and sizes."""
    topics = scenario.topics
    encoder = topic_encoder(scenario)
    if encoder and is_hub_id(encoder):
        encoder, _ = split_revision(encoder)  # The student already has this client's commit.
    require_approved("encoder", student.encoder, encoder)
    # Clusters without any documents are left out, so there can be fewer than the job asks for.
    require_approved("num_topics", student.num_topics, min(student.num_topics, topics.num_topics))
    if isinstance(student.assigner, TopicNetwork):
        config = student.assigner.config
        approved = student_settings(topics).architecture(config.vocab_size, config.embedding_dim)
        _require_all(asdict(config), asdict(approved))


def _compare_with_rebuilt(
    folder: Path, student: Classifier, model: TrainableModel, transfer: Inputs
) -> None:
    """Compare a student with an untrained one, since a checkpoint decides many of its settings."""
    samples = transfer[:2] if len(transfer) else Template.of(transfer).placeholders(2)
    outputs = read_metadata(folder).class_names
    with TemporaryDirectory() as name:
        local = Path(name)
        reference = model.build(len(outputs), seed=0, public_inputs=samples, fit_inputs=samples)
        reference.save(local, outputs)
        if _drop_foreign_defaults(checkpoint_dir(folder), checkpoint_dir(local)):
            student = unwrap(load_classifier(folder))
        received = _saved_settings(folder)
        approved = _saved_settings(local)
        has_fitted_vocabulary = isinstance(model, Transformer) and model.name is None
        if has_fitted_vocabulary:
            approved["config.vocab_size"] = received.get("config.vocab_size")
        _require_all(received, approved)
        if not has_fitted_vocabulary:
            reference = load_classifier(local)  # Saving can restructure a checkpoint's modules.
            _compare_checkpoints(student, reference)


def _drop_foreign_defaults(network: Path, reference: Path) -> bool:
    """Remove the settings that only the coordinator's release of Transformers has.

    Each release saves all of its defaults. This client cannot tell those from settings that the
    job does not allow, so it keeps the configuration that it would have saved itself.

    Returns:
        Whether the student's ``config.json`` has changed.
    """
    file = network / CONFIG_FILE
    if not (file.is_file() and (reference / CONFIG_FILE).is_file()):
        return False
    saved = read_json(file)
    own = load_config(reference, str(reference)).to_dict()
    kept = _with_keys_of(saved, own)
    if kept == saved or saved.get("transformers_version") == own["transformers_version"]:
        return False
    write_json(file, kept)
    return True


def _with_keys_of(value: Any, reference: Any) -> Any:
    """Return a JSON value without the keys, at any depth, that ``reference`` lacks."""
    if not (isinstance(value, dict) and isinstance(reference, dict)):
        return value
    known = {str(key): item for key, item in reference.items()}
    return {key: _with_keys_of(item, known[key]) for key, item in value.items() if key in known}


def _saved_settings(folder: Path) -> dict[str, Any]:
    """Return a classifier's metadata, with the configuration of any network that it trains."""
    metadata = read_metadata(folder)
    values = metadata.values
    if metadata.kind == "backbone":
        values = {"fine_tune": False, **values["settings"]}
    settings = {key: value for key, value in values.items() if key not in _LOCATION_KEYS}
    network = checkpoint_dir(folder)
    if (network / "config.json").is_file():
        for key, value in load_config(network, str(network)).to_dict().items():
            if key not in _INCIDENTAL_CONFIG_KEYS:
                settings[f"config.{key}"] = value
    return settings


def _compare_checkpoints(student: Classifier, reference: Classifier) -> None:
    """Check the size and vocabulary of a pretrained model, and the outputs of a frozen copy."""
    require_approved("num_parameters", _num_parameters(student), _num_parameters(reference))
    is_same = _vocabulary(student) == _vocabulary(reference)
    if isinstance(student, EncoderClassifier) and isinstance(reference, EncoderClassifier):
        is_same &= student.encoder.is_close(reference.encoder, _MAX_RELATIVE_ERROR)
    if not is_same:
        message = "The student is not based on this client's copy of the job's $key."
        raise ReleaseError(message, key="student.name", code="unapproved_student")


def _num_parameters(classifier: Classifier) -> int:
    parameters = list(classifier.module.parameters())
    if isinstance(classifier, EncoderClassifier):
        parameters += classifier.encoder.network.parameters()
    return sum(parameter.numel() for parameter in parameters)


def _vocabulary(classifier: Classifier) -> dict[str, int]:
    found = find_tokenizer(classifier)
    return dict(found[0].get_vocab()) if found else {}


def _require_all(received: Mapping[str, Any], approved: Mapping[str, Any]) -> None:
    """Compare the settings of both sides, since one that only the student has would be obeyed."""
    for key, value in approved.items():
        require_approved(key, received.get(key), value)
    for key, value in received.items():
        if key not in approved:  # Even null can override a default.
            raise unapproved_error(key, value)
