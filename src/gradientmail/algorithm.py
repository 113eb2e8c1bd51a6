"""An alias that pickles of ``DiLoCo`` and its choices name: see ``gradientmail.upgrade``."""

import sys

from gradientmail.features.options import diloco

sys.modules[f"{__name__}.diloco"] = diloco
