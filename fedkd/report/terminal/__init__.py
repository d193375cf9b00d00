"""Tables for terminal output."""
