"""The checks of ``gradientmail doctor --device``."""
