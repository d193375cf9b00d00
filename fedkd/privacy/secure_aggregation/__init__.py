"""Sums over clients that open no single answer."""
