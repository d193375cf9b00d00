"""The sizes that are computed without Flower match its serialization."""

import numpy as np
import pytest

from fedkd.federation._flower.serde import encode_content
from fedkd.federation.protocol.messages import release_content
from fedkd.federation.protocol.release import Release
from fedkd.federation.protocol.wire_sizes import reply_bytes


@pytest.mark.parametrize("num_rows", [0, 1, 63, 64, 128, 8192, 20_000])
def test_reply_bytes_is_the_length_of_the_serialized_reply(num_rows):
    arrays = {"probs": np.zeros((num_rows, 3), np.float16), "é": np.zeros((), np.int64)}
    release = Release("probabilities", arrays, "0" * 64, "", (0, num_rows))
    assert reply_bytes(release, "predict/0") == len(
        encode_content(release_content(release, "predict/0"))
    )
