"""Warnings, progress reports and measurements for people. None of them changes a run."""
