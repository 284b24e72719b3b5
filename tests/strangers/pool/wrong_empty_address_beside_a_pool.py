# The address of another pool is missing. The program must not use the pool in its own folder instead.
# exit: 1
# prints: ...got token_file=, but no address...
from pathlib import Path

import plesio

Path("token").touch(0o600)
Path("token").write_text("0123456789abcdef" * 4)
with plesio.connect(workers=1):
    plesio.connect("", token_file="token").close()
