"""The quality suite, which every change of a default must pass. See ``benchmarks/README.md``."""
