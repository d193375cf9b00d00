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
from collections.abc import Mapping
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
_BODY, _NORM, _DENSE = "backbone.", "head.1.norm", "head.2.linear"  # in our network's weights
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

    def stock_weights(self, state: Mapping[str, Tensor] | None = None) -> dict[str, Tensor]:
        """Return the weights of that classifier by name, as the module's docstring derives them.

        Args:
            state: The weights to convert, if not those of ``state_dict``.
        """
        state = state or self.state_dict()
        token_scale, gain = _POOLING_SCALES[self.head[0].pooling_mode]
        prefix = self.backbone.base_model_prefix
        layers = self.backbone.encoder.layer
        identity = torch.eye(self.config.hidden_size)
        added = {key: torch.zeros(w.shape) for key, w in layers[-1].state_dict().items()}
        added["attention.self.value.weight"] = gain * identity
        added["attention.output.dense.weight"] = gain * identity
        added["attention.output.LayerNorm.weight"] = torch.ones(len(identity))
        body = {k.removeprefix(_BODY): w for k, w in state.items() if k.startswith(_BODY)}
        for key in ("weight", "bias"):
            last = f"encoder.layer.{len(layers) - 1}.output.LayerNorm.{key}"
            body[last] = token_scale * body[last].float()  # which could underflow in float16
            added[f"output.LayerNorm.{key}"] = _TANH_SCALE * state[f"{_NORM}.{key}"]
        body |= {f"encoder.layer.{len(layers)}.{key}": w for key, w in added.items()}
        hidden, output = _HEAD_LAYERS[self.config.model_type]
        return {f"{prefix}.{k}": w for k, w in body.items() if not k.startswith("pooler.")} | {
            f"{hidden}.weight": identity,
            f"{hidden}.bias": torch.zeros(len(identity)),
            f"{output}.weight": state[f"{_DENSE}.weight"] / _TANH_SCALE,
            f"{output}.bias": state[f"{_DENSE}.bias"],
        }

    def from_stock_weights(self, saved: Mapping[str, Tensor]) -> dict[str, Tensor] | None:
        """Invert :meth:`stock_weights`, or return None if the added weights have changed.

        The result lacks the backbone's pooler, which this network does not use.
        """
        prefix = f"{self.backbone.base_model_prefix}."
        depth = len(self.backbone.encoder.layer)
        token_scale, _ = _POOLING_SCALES[self.head[0].pooling_mode]
        _, output = _HEAD_LAYERS[self.config.model_type]
        own = self.state_dict()
        names = (name for name in own if name.startswith(_BODY) and ".pooler." not in name)
        state = {name: saved[prefix + name.removeprefix(_BODY)] for name in names}
        for key in ("weight", "bias"):
            last, added = (f"encoder.layer.{i}.output.LayerNorm.{key}" for i in (depth - 1, depth))
            state[_BODY + last] = saved[prefix + last] / token_scale
            state[f"{_NORM}.{key}"] = saved[prefix + added] / _TANH_SCALE
        state[f"{_DENSE}.weight"] = _TANH_SCALE * saved[f"{output}.weight"]
        state[f"{_DENSE}.bias"] = saved[f"{output}.bias"]
        state = {name: weight.to(own[name].dtype) for name, weight in state.items()}
        pairs = ((weight, saved[key]) for key, weight in self.stock_weights(state).items())
        return state if all(a is b or a.equal(b.to(a.dtype)) for a, b in pairs) else None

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
    added = backbone.encoder.layer.pop(-1)
    mode = "mean" if added.attention.self.value.weight.any() else "cls"
    backbone.config.num_hidden_layers -= 1
    network = PooledNetwork(backbone, import_optional(_STOCK).Pooling(config.hidden_size, mode))
    state = network.from_stock_weights(read_weights(folder))
    if state is None:
        return None
    network.load_state_dict(state, strict=False)
    return network
