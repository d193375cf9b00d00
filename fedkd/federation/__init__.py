"""The federation layer: releases, policies, privacy, ledgers and the Flower adapter."""
