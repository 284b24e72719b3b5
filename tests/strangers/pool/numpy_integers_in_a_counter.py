# prints: 2 True 7
import numpy as np

import plesio

if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        errors = client.counter("errors")
        total = errors.add((np.arange(4) > 1).sum())
        print(total, errors.compare_and_set(np.int64(2), np.int32(7)), errors.get())
