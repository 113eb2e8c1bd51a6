"""The job that a script plans for one machine, and how it relates to the run that the nodes share.

Training loops and the callbacks of transformers, Lightning, Keras and mlx-lm all describe their job
with a ``JobPlan``. ``JobProgress`` converts between that plan and the run, and ``checks.py``
compares the two. Nothing here imports a framework.
"""
