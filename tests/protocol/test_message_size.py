"""What a message will weigh is known before Flower makes one."""

from __future__ import annotations

import numpy as np
import pytest

from fedkd._flower.serde import content_bytes
from fedkd.protocol.message_size import release_size
from fedkd.protocol.messages import release_content
from fedkd.protocol.release import Release


@pytest.mark.parametrize("rows", [1, 127, 128, 70_000])
@pytest.mark.parametrize("labels", [2, 151])
def test_size_of_a_release_is_that_of_its_message(rows, labels):
    for arrays in (
        {"probs": np.zeros((rows, labels), np.float16)},
        {"probs": np.zeros((rows, 3), np.uint8), "top": np.zeros((rows, 3), np.uint16)},
        {"masked": np.zeros((rows, labels + 1), np.uint32)},
        {"bias": np.zeros(labels, np.float32)},
        {"subclasses": np.zeros((rows, labels, 2), np.float16)},
    ):
        release = Release("probabilities", arrays, "0" * 64, "é" * 64, (0, rows), epsilon_spent=0.1)
        content = release_content(release, "answer/transfer/party/0-0")
        assert release_size(release, "answer/transfer/party/0-0") == content_bytes(content)
