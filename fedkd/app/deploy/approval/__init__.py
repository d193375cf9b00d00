"""Review, approval and preparation of jobs on a deployed client."""
