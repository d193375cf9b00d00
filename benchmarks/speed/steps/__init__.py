"""The CPU time that the runtime adds to a step."""
