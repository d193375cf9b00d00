"""Agreement of the endpoint teacher on a real llama.cpp server with the local prompt teacher."""

from __future__ import annotations

import shutil
import socket
import subprocess

import numpy as np
import pytest

from fedkd.errors import ModelError
from fedkd.models.hf.hub import resolve_model_dir
from fedkd.models.teachers.base import TeacherContext, query_teacher
from fedkd.models.teachers.endpoint import EndpointTeacher
from fedkd.models.teachers.prompt import CausalLMTeacher
from tests.errors import raises
from tests.hub import SMOLLM2, from_hub
from tests.tiny_gguf import write_gguf

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("llama-server"), reason="llama-server is not on PATH"),
]
ENGLISH = ["an utterly wonderful film", "dull and far too long", "the worst film ever"]
SENTIMENT = ("very negative", "negative", "neutral", "positive", "very positive")


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    """Start a server. The teacher's retries wait until it has loaded the model."""
    file = tmp_path_factory.mktemp("gguf") / "model.gguf"
    write_gguf(str(resolve_model_dir(from_hub(SMOLLM2))), file, "F32", "smollm")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = ["llama-server", "-m", file, "-c", "512", "-t", "1", "-np", "1", "--port", str(port)]
    with subprocess.Popen(command) as server:
        yield f"http://127.0.0.1:{port}/v1"
        server.kill()
    file.unlink()


@pytest.mark.parametrize(
    ("labels", "texts", "chat"),
    [
        (SENTIMENT, ENGLISH, False),
        (tuple("12345"), ENGLISH, False),
        (("消极", "积极"), ["这部电影太好了", "非常无聊", "很差"], False),
        (("negative", "positive"), ENGLISH, True),
    ],
    ids=["sentiment", "digits", "chinese", "chat"],
)
def test_endpoint_agrees_with_local_model(labels, texts, chat, url):
    local = CausalLMTeacher(name=SMOLLM2, shots_per_class=0, chat=chat)
    expected = query_teacher(local, texts, TeacherContext(labels))[0]
    # With the default of 20 tokens, unlikely labels are not listed and have to be estimated.
    # In a chat, so do answers of several tokens that the model did not generate.
    for top, tolerance in ((20, 0.04), (200, 0.02 if chat else 0.01)):
        remote = EndpointTeacher(url=url, name="m", chat=chat, top_logprobs=top, max_concurrency=1)
        probs = query_teacher(remote, texts, TeacherContext(labels))[0]
        print(f"Largest difference with {top} tokens: {np.abs(probs - expected).max():.4f}")
        np.testing.assert_allclose(probs, expected, atol=tolerance)
        assert (probs.argmax(axis=1) == expected.argmax(axis=1)).all()
    assert np.ptp(expected, axis=0).max() > 0.04


def test_server_explains_why_it_rejects_a_long_text(url):
    with raises(ModelError, code="request_rejected", mentions=["400", "512"]):
        EndpointTeacher(url=url, name="model").check(["word " * 600], TeacherContext(SENTIMENT))
