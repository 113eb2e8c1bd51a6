"""Stores a run in a folder of another machine, over SFTP with the user's OpenSSH client."""
