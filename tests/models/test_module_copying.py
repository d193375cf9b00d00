"""A copy of a user's module is independent of the original, or the module is refused."""

import copy
import logging
import re
import weakref
from collections import defaultdict, deque, namedtuple
from contextlib import nullcontext
from functools import cache, partial, wraps
from types import MethodType, SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn

from fedkd._utils import user_code
from fedkd.data.types.array import Arrays
from fedkd.data.types.text import Texts
from fedkd.errors import ModelError, ScenarioError
from fedkd.models.modules.copying import copy_module
from tests.errors import raises
from tests.models.own_modules import Net, X, settings_of

ROWS = torch.tensor(X)
GLOBAL_LAYER = nn.Linear(10, 10).requires_grad_(False)


class Slotted:
    __slots__ = ("function",)

    def __init__(self, function):
        self.function = function

    def __call__(self, rows):
        return self.function(rows)


def closure(target):
    return lambda rows: target(rows) + 0


def first_of(functions):
    return partial(lambda held, rows: next(iter(held))(rows), functions)


REDIRECTED = {
    "list": lambda layer: first_of([closure(layer)]),
    "set": lambda layer: first_of({closure(layer)}),
    "default": lambda layer: partial(
        lambda d, x: d.default_factory()(x), defaultdict(lambda: layer)
    ),
    "deque": lambda layer: first_of(deque([closure(layer)])),
    "named tuple": lambda layer: first_of(namedtuple("Held", "f")(closure(layer))),
    "object": lambda layer: partial(lambda o, x: o.f(x), SimpleNamespace(f=closure(layer))),
    "held method": lambda layer: first_of([MethodType(lambda _, x: layer(x), layer)]),
    "decorator": lambda layer: wraps(layer.forward)(closure(layer.forward)),
    "layer in a slot": lambda layer: closure(Slotted(layer)),
    "key": lambda layer: closure(first_of({layer: 0})),
    "built-in method": lambda layer: layer.bias.add,
    "weak reference": lambda layer: partial(lambda ref, x: ref()(x), weakref.ref(layer)),
}
REFUSED = {
    "cache": lambda layer: cache(layer.forward),
    "closure in a slot": lambda layer: Slotted(closure(layer)),
    "view": lambda layer: closure(layer.bias.data.add),
    "NumPy view": lambda layer: closure(layer.bias.data.numpy().__add__),
    "global": lambda _: lambda rows: GLOBAL_LAYER(rows) + 0,
}


@pytest.mark.parametrize("wrap", REDIRECTED.values(), ids=REDIRECTED)
def test_module_and_its_copies_each_use_their_own_layer(wrap):
    net = Net()
    net.encode = wrap(net.hidden)
    expected = net(ROWS)
    first = copy_module(net)
    for module in (net, first, copy_module(first)):
        assert module(ROWS).equal(expected)
        module.hidden.bias.data += 1
        assert not module(ROWS).equal(expected)


def test_layer_that_only_a_closure_holds_is_copied():
    norm = nn.BatchNorm1d(10, affine=False)
    net = Net()
    net.encode = closure(norm)
    copy_module(net)(ROWS)
    assert norm.num_batches_tracked == 0


@pytest.mark.parametrize("wrap", REFUSED.values(), ids=REFUSED)
def test_reference_that_cannot_be_redirected_is_refused(wrap):
    net = Net()
    net.hidden = GLOBAL_LAYER
    net.encode = wrap(net.hidden)
    with raises(ModelError, code="shared_state"):
        copy_module(net)


def with_same_storage(layer):
    new = nn.Linear(10, 10)
    new.weight.data = layer.weight.data
    return new


@pytest.mark.parametrize("shallow", [lambda layer: layer, copy.copy, with_same_storage])
def test_custom_deepcopy_that_shares_state_is_refused(shallow):
    class Shared(nn.Linear):
        def __deepcopy__(self, memo):
            return shallow(self)

    with raises(ModelError, code="shared_state"):
        copy_module(nn.Sequential(Shared(10, 10)))


def test_constants_and_operators_may_be_shared():
    net = Net()
    net.operators = [np.tanh, np.mean, np.random.rand, torch.relu, torch.ops.aten.relu, cache(len)]
    net.constants = [torch.float32, re.compile("(?P<a>b)"), pd.Series([1.0], [2.0]), torch.empty(0)]
    net.logger = logging.getLogger(__name__)
    net.recurrent = nn.utils.parametrizations.weight_norm(nn.GRU(2, 2), "weight_hh_l0")
    assert copy_module(net)(ROWS).equal(net(ROWS))


@pytest.mark.slow
@pytest.mark.parametrize("in_training", [False, True])
@pytest.mark.parametrize("update", [max, min, lambda old, new: 0.99 * old + 0.01 * new])
def test_state_outside_the_module_is_refused(update, in_training, monkeypatch):
    class Scaled(Net):
        scale = 1.0

        def encode(self, rows):
            if self.training == in_training:
                Scaled.scale = update(Scaled.scale, float(rows.max()))
            return rows / self.scale

    monkeypatch.setattr(user_code, "_functions", {})
    settings = settings_of(Scaled)
    for _ in range(2):  # The first trial must not saturate the state for the second.
        with raises(ScenarioError, key="teacher", code="shared_state"):
            settings.check_module(Arrays(X), 2, "teacher")


@pytest.mark.parametrize("depends_on_order", [False, True])
def test_growing_vocabulary_is_refused_but_a_memo_is_not(depends_on_order, monkeypatch):
    ids = {}

    def look_up(word):
        return ids.setdefault(word, len(ids if depends_on_order else word))

    class Words(nn.Module):
        def __init__(self):
            super().__init__()
            self.embedding = nn.Embedding(999, 2)

        def forward(self, texts):
            rows = (torch.tensor([0, *map(look_up, text.split())]) for text in texts)
            return torch.stack([self.embedding(row).mean(0) for row in rows])

    monkeypatch.setattr(user_code, "_functions", {})
    settings = settings_of(Words)
    for _ in range(2):
        with raises(ScenarioError, code="shared_state") if depends_on_order else nullcontext():
            settings.check_module(Texts(["a b", "c"]), 2, "teacher")
