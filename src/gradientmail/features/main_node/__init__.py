"""Chooses the *main node*: the one that writes what describes the whole run, such as its model."""
