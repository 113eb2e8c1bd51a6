"""The checks of ``gradientmail doctor``, which send real requests to see if a store is usable."""
