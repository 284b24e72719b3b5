# prints: plesio: this program changes the global variable THRESHOLD, which is_urgent reads, but workers have only...
# prints: False True
# never: which is_above reads
"""A habit from multiprocessing: the program sets a global variable, and expects its tasks to see it."""

import plesio

THRESHOLD = 0.9


def is_urgent(score):
    return score > THRESHOLD


def is_above(score, threshold):
    return score > threshold


if __name__ == "__main__":
    THRESHOLD = 0.5
    with plesio.connect() as client:
        print(client.submit(is_urgent, 0.7).result(), client.submit(is_above, 0.7, THRESHOLD).result())
