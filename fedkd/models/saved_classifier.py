"""Loading of saved classifiers and their class names."""

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedkd._utils.host_process import own_process
from fedkd._utils.model_records import corrupt_model_error
from fedkd._utils.shared_weights import check_shared_weights
from fedkd.errors import FedkdError, ModelError
from fedkd.models import MODELS, is_pretrained
from fedkd.models.base import Classifier, EstimatorModel, ModelConfig, TrainableModel
from fedkd.models.bow.model import BagOfWords
from fedkd.models.model_directory import check_weights
from fedkd.models.personalization.classifier import KIND, PersonalizedClassifier
from fedkd.models.serialization import (
    COMBINED_KIND,
    CONFIG_FILE,
    METADATA_FILE,
    checkpoint_dir,
    read_metadata,
)
from fedkd.models.subclass_head import LAYOUT_FILE, MarginalizedClassifier, read_layout
from fedkd.models.wrappers import unwrap

if TYPE_CHECKING:
    from fedkd.models.combined import CombinedClassifier

type _ModelClass = type[TrainableModel | EstimatorModel | CombinedClassifier]
_DAMAGE_ERRORS = (LookupError, TypeError, ValueError, RuntimeError, ArithmeticError, AttributeError)


@own_process()
def load_classifier(folder: Path, cache_dir: Path | None = None) -> Classifier:
    """Load a saved classifier for inference, summing any LELP pseudo-subclasses per class.

    Args:
        folder: Directory written by :meth:`Classifier.save`.
        cache_dir: Directory for caching sentence embeddings.

    Raises:
        ModelError: If a file is missing or corrupt, or the model type is unknown.
    """
    try:
        classifier = _load_parts(folder, cache_dir)
    except FedkdError:
        raise
    except _DAMAGE_ERRORS as error:
        raise corrupt_model_error("weights", folder, repr(error)) from error
    check_weights(folder)
    return classifier


def _load_parts(folder: Path, cache_dir: Path | None) -> Classifier:
    if read_metadata(folder).kind == KIND:
        return PersonalizedClassifier.load(folder, partial(load_classifier, cache_dir=cache_dir))
    kind = _model_class(folder)
    check_shared_weights(folder)
    subclasses = read_layout(folder)
    classifier = _load_network(kind, folder, cache_dir)
    if subclasses is None:
        return classifier
    names, layout = subclasses
    is_positive = min(layout.num_heads, layout.num_subclasses) > 0
    if not is_positive or layout.num_outputs(len(names)) != classifier.num_classes:
        raise corrupt_model_error(LAYOUT_FILE, folder, "it does not match the model's outputs")
    return MarginalizedClassifier(len(names), classifier, layout)


def _load_network(kind: _ModelClass, folder: Path, cache_dir: Path | None) -> Classifier:
    """Load a model without advancing the caller's random state, as building its layers would."""
    if kind is BagOfWords:  # It sees to that itself, so that a linear one needs no PyTorch.
        return kind.load(folder, cache_dir)
    from fedkd.models.determinism import fork_rng  # noqa: PLC0415  # slow import

    with fork_rng(0):
        return kind.load(folder, cache_dir)


def load_for_training(
    folder: Path, settings: TrainableModel, cache_dir: Path | None = None
) -> Classifier:
    """Load a classifier to continue its training. With LoRA, only its adapters and head then train.

    Of a combined student, this returns only the bag of words.

    Raises:
        ModelError: If it cannot be loaded, or lacks the adapters that ``settings`` describe.
    """
    from fedkd.models.combined import CombinedClassifier  # noqa: PLC0415  # slow import

    classifier = settings.load_adapter(folder) or settings.adopt(load_classifier(folder, cache_dir))
    return classifier.words if isinstance(classifier, CombinedClassifier) else classifier


def load_trained(folder: Path, settings: ModelConfig, cache_dir: Path | None = None) -> Classifier:
    """Load a classifier for inference, even if ``settings.save_trained`` kept only its adapters.

    Raises:
        ModelError: If it cannot be loaded, or the checkpoint below its adapters has changed.
    """
    is_merged = (checkpoint_dir(folder) / CONFIG_FILE).is_file()
    return (None if is_merged else settings.load_adapter(folder)) or load_classifier(
        folder, cache_dir
    )


def load_class_names(folder: Path) -> tuple[str, ...]:
    """Return the class names of a saved classifier, in output order."""
    metadata = read_metadata(folder)
    subclasses = read_layout(folder)
    return metadata.class_names if subclasses is None else subclasses[0]


def find_tokenizer(classifier: Classifier) -> tuple[Any, int] | None:
    """Return the tokenizer and length limit of a trained classifier, if it has them."""
    classifier = unwrap(classifier)
    owner: Any = getattr(classifier, "encoder", classifier)  # the classifier may be a plugin's
    return (owner.tokenizer, owner.max_tokens) if hasattr(owner, "tokenizer") else None


def _model_class(folder: Path) -> _ModelClass:
    name = read_metadata(folder).kind
    if name == COMBINED_KIND:
        from fedkd.models.combined import CombinedClassifier  # noqa: PLC0415  # slow import

        return CombinedClassifier
    kind = MODELS.find(name)
    if kind is None or not issubclass(kind, TrainableModel | EstimatorModel):
        kinds = (other for other in MODELS.names() if not is_pretrained(other))
        raise ModelError(
            f"The model type $value in {METADATA_FILE} is not one of {', '.join(kinds)}.",
            key="kind",
            value=name,
            hint="Upgrade fedkd, or load the model's plugin with `--plugin FILE`.",
        )
    return kind
