"""When the script has imported this package, which it usually does right at its start."""

import time

IMPORTED_AT = time.time()
