"""A run's options and merge rules: what a user passes, what a new run chooses, and what is stored.

They extend the published ones in ``core/algorithm``. Pickles name the modules ``diloco``,
``merge_rules`` and ``partition``, so those must keep their names.
"""
