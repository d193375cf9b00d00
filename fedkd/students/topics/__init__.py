"""Train and evaluate the student topic models, from the releases that a run has stored."""
