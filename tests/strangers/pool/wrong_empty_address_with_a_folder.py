# The variable with the pool's address is not set. The program must not start a pool in its own folder instead.
# exit: 1
# prints: ...got token_file=, but no address...
import os

import plesio

plesio.connect(os.environ.get("MY_POOL", ""), token_file="token", folder="state")
