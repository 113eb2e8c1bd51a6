"""Reads the data positions and fingerprints that earlier releases have stored."""
