"""No architecture downloads a kernel, or anything else, while it loads."""

import importlib
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import transformers
from huggingface_hub import HfApi
from huggingface_hub.errors import OfflineModeIsEnabled

from fedkd.models.hf.loading import load_config, load_model, wrap_load_errors
from fedkd.models.hf.offline import without_hub
from tests.fake_hub import connect, restart, serve_hub

NAME = "owner/model"


@pytest.fixture
def hub(tiny_bert, tmp_path, monkeypatch):
    monkeypatch.setenv("KERNELS_CACHE", str(tmp_path / "kernels"))
    with serve_hub(NAME, tiny_bert) as served:
        connect(monkeypatch, served.address, tmp_path / "cache")
        yield served
    restart()


def test_only_the_loading_thread_is_kept_from_the_hub(hub):
    def ask():
        return HfApi().model_info(NAME, revision="main").sha

    with without_hub(), ThreadPoolExecutor() as pool:
        with pytest.raises(OfflineModeIsEnabled):
            ask()
        assert not hub.requests
        assert pool.submit(ask).result() == hub.refs["main"]
    assert ask() == hub.refs["main"]


@pytest.mark.parametrize("is_allowed", [False, True])
def test_rwkv_fetches_its_kernel_only_if_the_user_allows_it(is_allowed, hub, tmp_path, monkeypatch):
    pytest.importorskip("kernels")
    with without_hub():
        config = transformers.RwkvConfig(vocab_size=9, hidden_size=8, num_hidden_layers=2)
        transformers.RwkvModel(config).save_pretrained(tmp_path / "rwkv")
    for check in ("is_ninja_available", "is_torch_cuda_available"):
        monkeypatch.setattr(f"transformers.models.rwkv.modeling_rwkv.{check}", lambda: True)
    config = load_config(tmp_path / "rwkv", "rwkv")
    monkeypatch.setenv("USE_HUB_KERNELS", str(int(is_allowed)))
    load_model("AutoModel", tmp_path / "rwkv", "rwkv", config, use_kernels=False)
    assert bool(hub.requests) == is_allowed


def test_importing_gpt_neo_fetches_no_kernel(hub, monkeypatch):
    kernels = pytest.importorskip("kernels")
    module = "transformers.models.gpt_neo.modeling_gpt_neo"
    calls = []
    get_kernel = kernels.get_kernel
    monkeypatch.setattr(
        kernels, "get_kernel", lambda *a, **k: calls.append(a) or get_kernel(*a, **k)
    )
    monkeypatch.delitem(sys.modules, module, raising=False)
    for version in (2, 3, 4):
        getattr(transformers.utils, f"is_flash_attn_{version}_available").cache_clear()
    with wrap_load_errors("gpt-neo", "config.json"):
        importlib.import_module(module)
    assert calls
    assert not hub.requests
