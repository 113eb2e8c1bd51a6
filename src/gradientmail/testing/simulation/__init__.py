"""Simulates whole runs in virtual time, with the real node code and injected faults."""
