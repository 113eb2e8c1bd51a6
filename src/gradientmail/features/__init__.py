"""What this library adds to the published design. ``gradientmail.node`` plugs it into the core.

A feature is one folder. Its ``fields.py`` has what it adds to the records, and its ``keys.py`` the
objects of its own. ``.importlinter`` says which features each may build on. Not all are optional:
every node needs ``job``, for example.
"""
