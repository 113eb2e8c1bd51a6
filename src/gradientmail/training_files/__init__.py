"""Reads the files that people fine-tune on, and tokenizes them for a trainer.

``sources`` yields the rows of a file, with the help of ``text``, ``tables``, ``json_files`` and
``json_tables``. ``columns`` chooses the cells, ``examples`` makes a text or a chat of them, and
``tokens`` applies the tokenizer. ``loading`` stores only the tokens, so that no library guesses the
type of a cell.
"""

from gradientmail.training_files.loading import TrainingData, load_training_data

__all__ = ["TrainingData", "load_training_data"]
