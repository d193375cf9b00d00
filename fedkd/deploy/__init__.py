"""Multi-machine deployment: certificates, operator directories and background processes."""
