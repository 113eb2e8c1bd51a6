"""The update rules. A run's *recipe* gives everything that shapes its updates.

``base.py`` has the interface. A new run follows ``pretraining.py`` or ``fine_tuning.py``.
``classic.py`` is for a plain ``DiLoCo``, and for hand-tuned options.
"""
