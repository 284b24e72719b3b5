import queue
import threading
import time

from torch.utils.data import DataLoader


class BackgroundLoader(DataLoader):
    def __iter__(self):
        ready = queue.Queue(50)
        threading.Thread(target=read, args=(super().__iter__(), ready), daemon=True).start()
        while (batch := ready.get()) is not None:
            yield batch


def read(batches, ready):
    for batch in batches:
        time.sleep(0.002)
        ready.put(batch)
    ready.put(None)
