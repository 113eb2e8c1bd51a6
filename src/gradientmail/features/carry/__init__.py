"""Lets a node keep a share of the steps that it made while its commit was under way."""
