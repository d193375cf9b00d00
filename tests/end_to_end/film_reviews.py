"""Generated film reviews that a pretrained encoder can classify."""

import numpy as np

ADJECTIVES = (("dull", "sad", "ugly", "slow"), ("lovely", "bright", "witty", "warm"))


def generate_reviews(num_samples: int) -> tuple[list[str], list[int]]:
    """Generate distinct reviews and their labels. The last word determines the class."""
    rng, label = np.random.default_rng(0), [index % 2 for index in range(num_samples)]
    nouns = ["film", "plot", "cast", "score", "end", "scene", "joke", "song", "set", "light"]
    texts = [
        f"the {rng.choice(nouns)} and the {rng.choice(nouns)} of number {index} were "
        f"{rng.choice(ADJECTIVES[class_index])}"
        for index, class_index in enumerate(label)
    ]
    return texts, label
