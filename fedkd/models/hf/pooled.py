"""A fine-tuned sentence encoder, and its conversion to an ordinary Transformers classifier.

The heads of Transformers read the first token, which most sentence encoders were not tuned for,
and which gave MiniLM a higher log loss. fedkd therefore trains them with their own pooling,
followed by a layer normalization and a linear layer. A BERT or RoBERTa is *saved* as a stock
``...ForSequenceClassification`` that computes the same function with one more layer:

1. With zero queries and keys, that layer's attention is the mean over the tokens. Large value and
   output weights drown its residual connection, which holds the first token.
2. Its feed-forward block is zero, and its last layer normalization is that of our head.
3. That normalization is scaled down, so that the ``tanh`` of the stock head is linear on it. The
   output layer is scaled up again.

All factors are powers of two, so loading recovers the trained weights exactly. Other networks have
no such form. MPNet, for example, adds a position bias to every attention score.
"""

import copy
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn

from fedkd._utils.files import write_json
from fedkd._utils.imports import import_optional
from fedkd.models.allocation import AllocationLimit
from fedkd.models.hf.loading import load_model, wrap_load_errors
from fedkd.models.serialization import CHECKPOINT_DIR, read_weights, write_weights

HEAD_DIRS = POOLING_DIR, _, _ = "1_Pooling", "2_LayerNorm", "3_Dense"
MODULES_FILE = "modules.json"
_STOCK = "sentence_transformers.sentence_transformer.modules"
# The names of the stock head's two linear layers, by model type.
_HEAD_LAYERS = {"bert": ("bert.pooler.dense", "classifier")} | dict.fromkeys(
    ("roberta", "xlm-roberta", "camembert"), ("classifier.dense", "classifier.out_proj")
)
# By pooling mode, the factors of the token embeddings and of the value and output weights. The mean
# outweighs the residual by 128², and embeddings up to 64 stay within the range of float16.
_POOLING_SCALES = {"mean": (1 / 16, 128.0), "cls": (1.0, 0.0)}
# A smaller factor would make tanh more linear, but further training less stable.
_TANH_SCALE = 1 / 128


class PooledNetwork(nn.Module):
    """A trainable sentence encoder with a classification head.

    Args:
        backbone: A Transformers model without a head, whose configuration has ``num_labels``.
        pooling: The ``Pooling`` module of sentence-transformers.
    """

    def __init__(self, backbone: Any, pooling: Any) -> None:
        super().__init__()
        stock = import_optional(_STOCK)
        self.backbone = backbone
        self.config = backbone.config
        dim = pooling.get_embedding_dimension()
        dense = stock.Dense(dim, self.config.num_labels, True, None)
        self.head: Any = nn.Sequential(pooling, stock.LayerNorm(dim), dense)

    def forward(self, **batch: Tensor) -> SimpleNamespace:
        """Return an object with ``logits``, shape (batch_size, num_classes)."""
        features = batch | {"token_embeddings": self.backbone(**batch)[0].float()}
        return SimpleNamespace(logits=self.head(features)["sentence_embedding"])

    @property
    def has_stock_form(self) -> bool:
        """Whether a sequence classifier of Transformers can compute the same function."""
        is_bert = self.config.model_type in _HEAD_LAYERS and not self.config.is_decoder
        return is_bert and self.head[0].pooling_mode in _POOLING_SCALES

    def stock_weights(self) -> dict[str, Tensor]:
        """Return the weights of that classifier by name, as the module's docstring derives them."""
        pooling, norm, dense = self.head
        token_scale, gain = _POOLING_SCALES[pooling.pooling_mode]
        prefix = self.backbone.base_model_prefix
        layers = self.backbone.encoder.layer
        identity = torch.eye(self.config.hidden_size)
        added = {key: torch.zeros(w.shape) for key, w in layers[-1].state_dict().items()}
        added["attention.self.value.weight"] = gain * identity
        added["attention.output.dense.weight"] = gain * identity
        added["attention.output.LayerNorm.weight"] = torch.ones(len(identity))
        body = self.backbone.state_dict()
        for key, weight in layers[-1].output.LayerNorm.state_dict().items():
            scaled = token_scale * weight.float()  # which could underflow in float16
            body[f"encoder.layer.{len(layers) - 1}.output.LayerNorm.{key}"] = scaled
            added[f"output.LayerNorm.{key}"] = _TANH_SCALE * norm.norm.state_dict()[key]
        body |= {f"encoder.layer.{len(layers)}.{key}": w for key, w in added.items()}
        hidden, output = _HEAD_LAYERS[self.config.model_type]
        return {f"{prefix}.{k}": w for k, w in body.items() if not k.startswith("pooler.")} | {
            f"{hidden}.weight": identity,
            f"{hidden}.bias": torch.zeros(len(identity)),
            f"{output}.weight": dense.linear.weight.detach() / _TANH_SCALE,
            f"{output}.bias": dense.linear.bias.detach(),
        }

    def save_pretrained(self, folder: Path) -> None:
        """Save the network in its stock form, which it must have."""
        config = copy.deepcopy(self.config)
        config.num_hidden_layers += 1
        config.classifier_dropout = 0.0
        family = type(self.backbone).__name__.removesuffix("Model")
        config.architectures = [f"{family}ForSequenceClassification"]
        config.save_pretrained(folder)
        write_weights(folder, self.stock_weights(), {"format": "pt"})

    def save_modules(self, folder: Path) -> None:
        """Save a model whose ``SentenceTransformer.encode`` returns the logits."""
        self.backbone.save_pretrained(folder / CHECKPOINT_DIR)
        entries = [{"name": "0", "path": CHECKPOINT_DIR, "type": f"{_STOCK}.Transformer"}]
        for path, module in zip(HEAD_DIRS, self.head, strict=True):
            (folder / path).mkdir(exist_ok=True)
            module.save(str(folder / path))
            entries.append({"name": path, "path": path, "type": f"{_STOCK}.{path[2:]}"})
        write_json(folder / MODULES_FILE, entries)


def load_modules(
    folder: Path, name: str, config: Any, dtype: Any, head_dir: Path | None = None
) -> PooledNetwork:
    """Load a sentence encoder with a new head, or the result of :meth:`PooledNetwork.save_modules`.

    Args:
        folder: Local directory of the backbone.
        name: The model's configured name, for error messages.
        config: The Transformers configuration, with the head's ``num_labels``.
        dtype: Floating-point type of the backbone's weights.
        head_dir: The directory with a saved pooling and head, or None to initialize a new head.

    Raises:
        ModelError: If a file is unreadable, or the weights do not match the configuration.
    """
    stock = import_optional(_STOCK)
    pooling, norm, dense = (str((head_dir or folder) / path) for path in HEAD_DIRS)
    backbone = load_model("AutoModel", folder, name, config, dtype, new_head=head_dir is None)
    with wrap_load_errors(name, "pooling or head"), AllocationLimit(backbone.num_parameters()):
        network = PooledNetwork(backbone, stock.Pooling.load(pooling))
        if head_dir:
            network.head[1] = stock.LayerNorm.load(norm)
            network.head[2] = stock.Dense.load(dense)
    return network


def load_stock_form(folder: Path, name: str, config: Any) -> PooledNetwork | None:
    """Undo :meth:`PooledNetwork.save_pretrained`, so that training can continue where it ended.

    Returns:
        The network, or None if the added weights have changed, as by further training in
        Transformers. The checkpoint then only works as the stock classifier that it is.

    Raises:
        ModelError: If a file is unreadable, or the weights do not match the configuration.
    """
    backbone = load_model("AutoModel", folder, name, config, config.dtype, new_head=True)
    saved = read_weights(folder)
    layers = backbone.encoder.layer
    prefix = f"{backbone.base_model_prefix}.encoder.layer"
    mode = "mean" if layers.pop(-1).attention.self.value.weight.any() else "cls"
    backbone.config.num_hidden_layers -= 1
    network = PooledNetwork(backbone, import_optional(_STOCK).Pooling(config.hidden_size, mode))
    token_scale, _ = _POOLING_SCALES[mode]
    _, output = _HEAD_LAYERS[config.model_type]
    for layer, path, scale in (
        (layers[-1].output.LayerNorm, f"{prefix}.{len(layers) - 1}.output.LayerNorm", token_scale),
        (network.head[1].norm, f"{prefix}.{len(layers)}.output.LayerNorm", _TANH_SCALE),
    ):
        layer.load_state_dict({key: saved[f"{path}.{key}"] / scale for key in ("weight", "bias")})
    network.head[2].linear.load_state_dict(
        {"weight": _TANH_SCALE * saved[f"{output}.weight"], "bias": saved[f"{output}.bias"]}
    )
    expected = network.stock_weights().items()
    return network if all(w.equal(saved[key].to(w.dtype)) for key, w in expected) else None
