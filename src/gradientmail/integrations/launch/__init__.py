"""Makes the trainer of an unchanged command join a run, for ``gradientmail run``.

``supervisor`` starts the command, and shares a temporary folder with its processes. Lightning
finds the callback by its ``entry_points``; transformers and mlx-lm get the hooks in ``startup``.
"""
