"""Translates what earlier releases have stored into today's forms, when it is read.

Nothing is rewritten: a run's id depends on its manifest, and records are created once. Only this
package, and a feature's own ``upgrade`` folder, knows an older form or names a release.

* ``options`` reads the options of a run, as JSON and as pickles.
* ``records`` reads the objects in a mailbox.
* ``statistics`` names the buffers that a run has left on its nodes.
* ``checkpoints`` reads a session's state, the trainers' checkpoints, and pickled callbacks.

Two translations need the live model, so the backends implement them, as ``bind_as_before``. Runs of
0.1.0 have some wrappers' attributes in their tensors' names, and exchange masks and MLX's unfrozen
statistics. Runs up to 0.2.0 name the weights of Keras on PyTorch as that module does.

Pickles name a class by its module, so ``algorithm.partition``, ``runtime`` (0.8.0), and
``counting`` and ``membership`` in ``integrations`` (up to 0.7.0) remain as aliases.
"""
