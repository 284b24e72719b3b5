# prints: 49
from geometry import area

import plesio

if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print(client.submit(area, 7).result())
