"""Pretrained Transformers and timm backbones, frozen or fine-tuned."""

import shutil
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch
from PIL import Image
from pydantic import Field, model_validator
from torch import Tensor, nn

from fedkd._utils.arrays import Float32Array, Int64Array
from fedkd._utils.compute_settings import default_device
from fedkd._utils.files import read_json_or_none, write_json
from fedkd._utils.model_records import corrupt_model_error
from fedkd._utils.offload import OFFLOAD, embedding_device_type, run_embedding
from fedkd._utils.progress import track
from fedkd._utils.remote_files import call_on_driver
from fedkd._utils.seeds import derive_seed
from fedkd._utils.user_code import parameters_of
from fedkd.cache.text_embeddings import cached_embeddings
from fedkd.config import PositiveInt, automatic
from fedkd.data.types.image import Images
from fedkd.models import serialization as files
from fedkd.models.base import (
    BatchSize,
    Classifier,
    Epochs,
    ExportSpec,
    LearningRate,
    Precision,
    TrainableModel,
)
from fedkd.models.determinism import fork_rng
from fedkd.models.featurized import eval_batches, feature_batch_size
from fedkd.models.frozen_features import FeatureClassifier, Head
from fedkd.models.hardware import autocast_to, use_hardware
from fedkd.models.hf import hub, loading
from fedkd.models.hf.checkpoint import checkpoint_fingerprint, find_checkpoint, restore_advice
from fedkd.models.hf.old_fingerprints import is_old_backbone
from fedkd.models.prefetch import collect_rows, to_device
from fedkd.models.vision.classifier import MAX_IMAGE_SIZE, ImageClassifier, load_pixels

EVAL_BATCH_SIZE = 16
FROZEN_CUDA_BATCH_SIZE = 64
_ORIGIN_FILE = "origin.json"  # in a converted copy, the fingerprint of the original files
_SOURCES = (
    "models/vision/backbone.py",
    "models/hf/loading.py",
    "data/types/image.py",
    "data/pixels.py",
    "models/prefetch.py",
    "models/vision/classifier.py",
)


class BackboneModel(TrainableModel):
    """A classification head on a pretrained vision model, which is frozen or fine-tuned."""

    input_types = ("image",)
    relative_cost = 2
    cosine_decay = True
    is_portable = True
    default_epochs = 20

    model: Literal["backbone"] = "backbone"
    name: str = Field(
        description="Hub ID, which may end in '@revision', or directory of a Transformers or timm "
        "vision model."
    )
    fine_tune: bool = Field(False, description="Train all weights, starting from a linear probe.")
    image_size: PositiveInt | None = Field(
        None, le=MAX_IMAGE_SIZE, description="Input size, if not the model's own."
    )
    hidden_size: int = Field(0, ge=0, description="Hidden size of the head, or 0 if it is linear.")
    epochs: Epochs = Field(
        None,
        description="Maximum epochs. The default is 4 if fine-tuning, and otherwise 20, or as many "
        f"as make {TrainableModel.default_min_steps} steps.",
    )
    learning_rate: LearningRate = automatic(
        0.003, "Initial learning rate. If unset, 0.003, or 1e-5 in fine-tuning."
    )
    batch_size: BatchSize = automatic(64, "Samples per step. If unset, 64, or 16 in fine-tuning.")
    dtype: Precision | None = Field(
        None,
        description="Precision of the backbone. The default is float32, or bfloat16 for "
        "fine-tuning on a GPU that supports it.",
    )
    eval_batch_size: PositiveInt | None = Field(
        None,
        description="Images per batch for embedding and prediction. The default is 16, or 64 for a "
        "frozen backbone on CUDA.",
    )

    @model_validator(mode="before")
    @classmethod
    def _fine_tuning_defaults(cls, settings: dict[str, Any]) -> dict[str, Any]:
        defaults = {"epochs": 4, "learning_rate": 1e-5, "batch_size": 16}
        return defaults | settings if settings.get("fine_tune") else settings

    @property
    def has_hidden_layer(self) -> bool:
        """Whether the backbone is fine-tuned or its head has a hidden layer."""
        return self.fine_tune or self.hidden_size > 0

    @property
    def is_fine_tuned(self) -> bool:
        """Whether ``fine_tune`` is set."""
        return self.fine_tune

    def files(self) -> tuple[Path, ...]:
        """Return the directory of the pretrained weights."""
        return (hub.locate(self.name),)

    def check_files(self) -> None:
        """Raise :class:`~fedkd.errors.ModelError` if the backbone cannot be loaded."""
        self.open_set_model().build(2, seed=0)

    def open_set_model(self) -> BackboneModel:
        """Return a head on the frozen backbone, which cannot memorize the background."""
        shared = {"name", "image_size", "dtype", "eval_batch_size"}
        return BackboneModel(**self.model_dump(include=shared))

    def build(
        self, num_classes: int, *, seed: int, cache_dir: Path | None = None, **_: Any
    ) -> FrozenClassifier | FineTunedClassifier:
        """Load the backbone and add an untrained head.

        Args:
            num_classes: Number of output logits.
            seed: Seed for weight initialization.
            cache_dir: Directory for caching the embeddings of a frozen backbone.
            **_: The other arguments of :meth:`TrainableModel.build`, which are not needed.
        """
        load = Backbone if self.fine_tune else _shared_backbone
        backbone = load(self.name, self.image_size, checkpoint_fingerprint(self.name))
        with fork_rng(derive_seed(seed, "", 0, "initial weights")):
            head = Head(backbone.dim, [self.hidden_size], num_classes)
        if not self.fine_tune:
            return FrozenClassifier(head, backbone, cache_dir, self.dtype, self.eval_batch_size)
        vars(head.out)["needs_probe"] = True  # see trainer.fit
        module = nn.Sequential(backbone, head)
        size = self.eval_batch_size or EVAL_BATCH_SIZE
        return FineTunedClassifier(num_classes, module, backbone.shape, self.dtype, size)

    @classmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> Classifier:
        """Load a saved head and its backbone, which must not have changed since training."""
        saved = files.read_metadata(folder)
        config = cls(**{"name": str(folder.resolve() / "backbone")} | saved.values["settings"])
        if config.name == files.COPY_DIR:  # An embedding task may load it on another node.
            name = call_on_driver(str, folder.resolve() / files.COPY_DIR)
            config = config.model_copy(update={"name": name})
        if not config.fine_tune:
            found = find_checkpoint(config.name, partial(is_backbone, saved.values["fingerprint"]))
            if found is None:
                error = corrupt_model_error("backbone", folder, f"{config.name} has changed")
                error.hint = restore_advice(config.name) or error.hint
                raise error
            config = config.model_copy(update={"name": found})
        weights = files.read_weights(folder)
        widths = (config.hidden_size, len(saved.class_names))
        if not {len(weight) for weight in weights.values()} >= set(filter(None, widths)):
            raise corrupt_model_error("weights", folder, "they do not match its settings")
        model = config.build(len(saved.class_names), seed=0, cache_dir=cache_dir)
        head = model.module if isinstance(model, FrozenClassifier) else model.module[1]
        head.load_state_dict(weights)
        vars(head.out)["needs_probe"] = False
        if isinstance(model, FineTunedClassifier):
            # Clients compare the checkpoint that it started from with their own.
            vars(model.module[0])["origin"] = saved.values["fingerprint"]
        return model


class Backbone(nn.Module):
    """A pretrained vision model with its normalization and pooling."""

    def __init__(self, name: str, size: int | None, fingerprint: str) -> None:
        super().__init__()
        self.name = name
        self.saved_name = hub.pinned_name(name)
        self.fingerprint = fingerprint
        self.arguments = name, size, fingerprint  # with which another process loads it
        folder = hub.locate(name)
        self.origin = _origin(folder)
        config, self.processor = loading.load_vision_config(folder, name)
        with loading.quiet_transformers(), loading.wrap_load_errors(name, "image processor"):
            # Four plain colors determine the processor's affine map, which ONNX can then include.
            colors = [Image.new("RGB", (64, 64), c) for c in ("#000", "#f00", "#0f0", "#00f")]
            probe = self.processor(colors, return_tensors="pt")["pixel_values"].float()
        self.offset = nn.Buffer(probe[0, :, 0, 0].clone())
        self.mixing = nn.Buffer((probe[1:, :, 0, 0] - self.offset) / 255)
        self.shape = (size or probe.shape[-1],) * 2 + (3,)
        with fork_rng(0):
            self.model = loading.load_model("AutoModel", folder, name, config, new_head=True)
        if hasattr(getattr(self.model, "pooler", None), "dense"):  # untrained in ViT classifiers
            self.model.pooler = None
        try:
            self.dim = self(torch.zeros(1, *self.shape)).shape[1]
        except Exception as error:  # each architecture checks its inputs in its own way
            reason = f"it fails with `image_size = {self.shape[0]}` ({error})"
            raise hub.model_load_error(name, reason, code="image_size") from error

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update({"saved_name": state["name"]} | state)  # 0.12 pickled no commit.

    def forward(self, images: Tensor) -> Tensor:
        """Map uint8 RGB images with channels last to embeddings, shape (batch_size, dim).

        Args:
            images: Pixels, shape (batch_size, height, width, 3).
        """
        # Batch normalization keeps its statistics: small non-IID batches would corrupt them.
        model = getattr(self.model, "vision_model", self.model).eval()
        options = parameters_of(model.forward).keys() & {"interpolate_pos_encoding"}
        pixels = (images.float() @ self.mixing + self.offset).permute(0, 3, 1, 2)
        output = model(pixels, **dict.fromkeys(options, True))
        pooled = output.get("pooler_output")
        if pooled is None:
            pooled = output[0][:, 0] if output[0].ndim == 3 else output[0].mean((2, 3))
        return torch.flatten(pooled, 1)

    def metadata(self, head: Head, **settings: Any) -> dict[str, Any]:
        """Return the saved values that rebuild a classifier with this backbone and ``head``."""
        settings |= {"image_size": self.shape[0], "hidden_size": head.hidden_sizes[0]}
        return {"settings": settings, "fingerprint": self.origin}

    def save_pretrained(self, folder: Path) -> None:
        """Save the model and its image processor as a Transformers checkpoint."""
        with loading.quiet_transformers():
            self.model.save_pretrained(folder)
            self.processor.save_pretrained(folder)

    def copy_to(self, folder: Path) -> None:
        """Copy a frozen backbone, without the other files of its directory."""
        source = hub.locate(self.name)
        folder.mkdir(exist_ok=True)
        if (source / files.WEIGHTS_FILE).is_file():  # The same bytes keep cached embeddings valid.
            for name in (files.WEIGHTS_FILE, files.CONFIG_FILE, "*processor_config.json"):
                for file in source.glob(name):
                    shutil.copyfile(file, folder / file.name)
        else:  # A student may contain neither a pickle nor an adapter that names its base model.
            self.save_pretrained(folder)
        if checkpoint_fingerprint(folder) != self.origin:
            write_json(folder / _ORIGIN_FILE, self.origin)


_shared_backbone = lru_cache(maxsize=2)(Backbone)


def _origin(folder: Path) -> str:
    """Return the fingerprint of the original checkpoint, which clients compare with their own."""
    return read_json_or_none(folder / _ORIGIN_FILE) or checkpoint_fingerprint(folder)


def is_backbone(fingerprint: str, folder: Path) -> bool:
    """Return whether a directory has the backbone with a saved fingerprint, or a copy of it."""
    return fingerprint == _origin(folder) or is_old_backbone(folder, fingerprint)


@dataclass(frozen=True)
class _Embedder:
    """Backbone inference settings. Rounding depends on the batch size, so a cache pads batches."""

    batch_size: int
    dtype: Precision | None
    fills_batches: bool

    def load_and_embed(self, arguments: tuple[Any, ...], images: Images) -> Float32Array:
        return self.embed(_shared_backbone(*arguments), images)

    def embed(self, backbone: Backbone, images: Images) -> Float32Array:
        device = default_device()
        vectors = np.empty((len(images), backbone.dim), np.float32)
        with use_hardware(backbone, "model.eval_batch_size", device), torch.no_grad():
            collect_rows(self._embed_batches(backbone, images, device), vectors)
        return vectors

    def _embed_batches(
        self, backbone: Backbone, images: Images, device: torch.device
    ) -> Iterator[tuple[Int64Array, Tensor]]:
        """Yield the indices of each batch and its embeddings, which stay on the device."""
        size = self.batch_size
        batches = list(eval_batches(np.arange(len(images)), None, size))
        loaded = load_pixels(images, backbone.shape, batches)
        for indices, pixels in zip(track(batches, "Embedding images"), loaded, strict=True):
            is_padded = self.fills_batches and len(indices) < size
            batch = np.resize(pixels, (size, *pixels.shape[1:])) if is_padded else pixels
            with autocast_to(self.dtype, device):
                vectors = backbone(to_device(torch.from_numpy(batch), device))
            yield indices, vectors[: len(indices)]


@dataclass(frozen=True)
class FrozenClassifier(FeatureClassifier):
    """A trainable head on a shared backbone."""

    backbone: Backbone
    cache_dir: Path | None
    dtype: Precision | None = None
    embedding_batch_size: int | None = None

    def embed(self, samples: Images) -> Float32Array:
        """Embed images, reusing cached embeddings."""
        backbone = self.backbone
        keys = samples.content_keys()
        device_type = embedding_device_type()
        default_size = FROZEN_CUDA_BATCH_SIZE if device_type == "cuda" else EVAL_BATCH_SIZE
        size = feature_batch_size(self.embedding_batch_size or default_size)
        embedder = _Embedder(size, self.dtype, fills_batches=self.cache_dir is not None)
        rows = {key: row for row, key in enumerate(keys)}

        def compute(missing: Sequence[str]) -> Float32Array:
            images = samples[[rows[key] for key in missing]]
            if OFFLOAD.get() is None:
                return embedder.embed(backbone, images)
            return run_embedding(partial(embedder.load_and_embed, backbone.arguments, images))

        return cached_embeddings(
            self.cache_dir,
            (backbone.fingerprint, backbone.shape, self.dtype or "float32", samples.pixel_range),
            keys,
            backbone.dim,
            compute,
            sources=_SOURCES,
            rounding=(device_type, size),
        )

    def export_spec(self) -> ExportSpec:
        """Return the ONNX export specification of the backbone and head."""
        module = nn.Sequential(self.backbone, self.module)
        return ImageClassifier(self.num_classes, module, self.backbone.shape).export_spec()

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the head, and the backbone's name and fingerprint."""
        values = self.backbone.metadata(
            self.module,
            name=self.backbone.saved_name,
            dtype=self.dtype,
            eval_batch_size=self.embedding_batch_size,
        )
        files.save_classifier(
            self, folder, class_names, "backbone", self.module.state_dict(), **values
        )


@dataclass(frozen=True)
class FineTunedClassifier(ImageClassifier):
    """A trainable backbone followed by a head."""

    precision: Precision | None = None
    eval_batch_size: int = EVAL_BATCH_SIZE

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the head, and the backbone in the ``save_pretrained`` format."""
        backbone, head = list[Any](self.module)
        values = backbone.metadata(
            head, fine_tune=True, dtype=self.precision, eval_batch_size=self.eval_batch_size
        )
        files.save_classifier(self, folder, class_names, "backbone", head.state_dict(), **values)
        backbone.save_pretrained(folder / files.CHECKPOINT_DIR)
