"""Stores a run in a folder of another machine, which OpenSSH reaches."""
