"""Random texts, and words in a script without spaces."""

import numpy as np

FOOD, SPORT = ("ข้าว", "ขนม", "อร่อย", "น้ำ"), ("กีฬา", "ฟุตบอล", "ชนะ", "ประตู")


def random_texts(parts, count=100, size=12, separator=""):
    rows = np.random.default_rng(0).integers(len(parts), size=(count, size))
    return [separator.join(parts[i] for i in row) for row in rows]
