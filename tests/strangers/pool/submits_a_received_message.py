# prints: ...a received message cannot be sent; send message.value
# prints: 3
"""The program passes a message to a task, and not the message's value."""

import plesio
from plesio.errors import CannotSend

if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        client.queue("jobs").put(-3)
        message = client.queue("jobs").get()
        with message:
            try:
                client.submit(abs, message)
            except CannotSend as error:
                print(error)
            print(client.submit(abs, message.value).result())
