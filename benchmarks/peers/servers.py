"""Serves one paced model with two replicas of Ray Serve or LitServe: `python servers.py ray|litserve PORT`.

Both restart a dead replica. LitServe streams either always or never, so it has one replica for each of two paths.
"""

import json
import os
import sys
import time
from pathlib import Path

ITEM_S = 0.001
PINS = ("ray[serve]==2.61.0", "litserve==0.2.19")


class Paced:
    """A record asks for `count` numbers. Each replica creates a file with its pid in the folder PIDS."""

    def setup(self, *_):
        Path(os.environ["PIDS"], str(os.getpid())).touch()

    def __call__(self, record):
        return list(self.stream(record))

    def stream(self, record):
        for number in range(record["count"]):
            time.sleep(ITEM_S)
            yield number


def events(record):
    return (f"data: {json.dumps({'result': number})}\n\n" for number in Paced().stream(record))


def run_ray(port):
    import ray
    from ray import serve
    from starlette.responses import StreamingResponse

    @serve.deployment(num_replicas=2, max_ongoing_requests=16, health_check_period_s=1)
    class Replica:
        def __init__(self):
            Paced().setup()

        async def __call__(self, request):
            record = await request.json()
            return StreamingResponse(events(record)) if request.query_params else {"result": Paced()(record)}

    ray.init(num_cpus=2, include_dashboard=False)
    serve.start(http_options={"port": port})
    serve.run(Replica.bind(), blocking=True)


if __name__.endswith("main__") and "litserve" in sys.argv:  # its workers import this file as __mp_main__
    import litserve

    class Unary(litserve.LitAPI):
        setup = Paced.setup

        def predict(self, record):
            return {"result": Paced()(record)}

    class Streamed(litserve.LitAPI):
        setup = Paced.setup

        def predict(self, record):
            yield from events(record)

        def encode_response(self, output):
            yield from output


def run_litserve(port):
    apis = [Unary(), Streamed(api_path="/stream", stream=True)]
    server = litserve.LitServer(apis, accelerator="cpu", workers_per_device=1, restart_workers=True)
    server.run(port=port, log_level="error", generate_client_file=False)


if __name__ == "__main__":
    {"ray": run_ray, "litserve": run_litserve}[sys.argv[1]](int(sys.argv[2]))
