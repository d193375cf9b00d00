"""Imported first by a fork server, which has no other entry point."""

from fedkd._utils.garbage_collection import tune_gc

tune_gc()
