# prints: 'priority' is an option of submit and also a parameter of ticket; pass ... kwargs={'priority': ...}
# prints: 'retrys' is neither an option of submit nor a parameter of ticket; did you mean 'retries'?
# prints: 'every_s' is neither an option of submit nor a parameter of ticket; use client.schedule for periodic tasks
# prints: retry_for has no effect without retries; add for example retries=3
# prints: retry_for needs classes of exceptions, such as (ConnectionError,), but got 'OSError'
# prints: printer: 5
import plesio


def ticket(title, priority=0):
    return f"{title}: {priority}"


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        for keywords in (
            {"priority": 5},
            {"retrys": 2},
            {"every_s": 2},
            {"retry_for": (OSError,)},
            {"retry_for": "OSError", "retries": 1},
            {"priority": 1, "kwargs": {"priority": 5}},
        ):
            try:
                print(client.submit(ticket, "printer", **keywords).result())
            except Exception as error:
                print(error)
