"""A *job* is the training that a script plans for one machine. This package maps it onto a run.

Training loops and the callbacks of transformers, Lightning, Keras and mlx-lm all describe their job
with a ``JobPlan``. ``JobProgress`` converts between that plan and the run, and ``admission.py``
refuses a node whose job is not the run's. Nothing here imports a framework.
"""
