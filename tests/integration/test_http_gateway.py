"""Which results the HTTP process keeps and drops, with a real pool."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from typing import NoReturn

import pytest

import plesio
from plesio.errors import UserError
from plesio.pool.client import Client
from plesio.pool.client.embedded import attach
from plesio.pool.core.options import name_of
from plesio.web import gateway as gatewaying
from plesio.web.gateway import Gateway
from plesio.web.problems import Refusal

WAIT_S = 150.0


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    folder = tmp_path_factory.mktemp("pool")
    with plesio.connect(folder=folder, workers=1), attach(folder, patient=False) as client:
        yield client


async def wait_until_kept(gateway: Gateway, count: int) -> None:
    """Wait until so many results are kept. The gateway notices the end of a task a moment after the test does."""
    async with asyncio.timeout(WAIT_S):
        while len(gateway.watched) != count:
            await asyncio.sleep(0.01)


async def result_of(gateway: Gateway, name: str) -> object:
    _, future = await gateway.find(name, WAIT_S)
    assert future is not None
    return future.result(0)


def test_the_gateway_keeps_the_last_results_and_fetches_older_ones_from_the_pool(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gatewaying, "KEPT", 3)

    async def run() -> None:
        gateway = Gateway(client)
        names = []
        for n in range(10):
            future = await gateway.submit(
                1, lambda durable, n=n: client.submit("math:factorial", n, block=False, on_durable=durable)
            )
            assert await gateway.wait(gateway.watch(future), WAIT_S)
            names.append(future.name)
        await wait_until_kept(gateway, 3)
        assert [await result_of(gateway, name) for name in names[:4]] == [1, 1, 2, 6]
        await wait_until_kept(gateway, 3)

    asyncio.run(run())


def test_large_results_outlast_the_gateways_copy_or_get_404(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gatewaying, "KEPT_LARGE", 1)

    async def run() -> None:
        gateway = Gateway(client)
        names = []
        for n in range(3):
            future = await gateway.submit(
                1, lambda durable: client.submit("numpy:zeros", 140_000, block=False, on_durable=durable)
            )
            assert await gateway.wait(gateway.watch(future), WAIT_S), n
            names.append(future.name if n else name_of(future.id))  # the pool does not keep the first result
            del future
        await wait_until_kept(gateway, 1)
        for name in names[1:]:
            assert len(await result_of(gateway, name)) == 140_000  # type: ignore[arg-type]
        async with asyncio.timeout(WAIT_S):  # the pool learns a moment later that no client needs the result
            with pytest.raises(Refusal):
                while True:  # `find` would keep the result
                    await gateway.task(names[0])
        with pytest.raises(Refusal) as gone:
            await result_of(gateway, names[0])
        assert gone.value.status == 404

    asyncio.run(run())


def test_a_full_queue_gets_429_with_the_time_to_try_again(client: Client) -> None:
    client.set_queue("full", capacity=1, paused=True)

    async def run() -> None:
        gateway = Gateway(client)

        async def submit() -> object:
            return await gateway.submit(
                1, lambda durable: client.submit("math:gcd", 1, 1, queue="full", block=False, on_durable=durable)
            )

        await submit()
        with pytest.raises(Refusal, match="full") as refused:
            await submit()
        assert refused.value.status == 429 and int(refused.value.headers["Retry-After"]) >= 1

    asyncio.run(run())


@pytest.mark.parametrize("begun", [False, True])
def test_a_request_whose_client_has_left_stops_counting_as_unconfirmed(
    client: Client, monkeypatch: pytest.MonkeyPatch, begun: bool
) -> None:
    monkeypatch.setattr(gatewaying, "THREADS", 1)
    began, left = threading.Event(), threading.Event()

    def refuse(_: object) -> NoReturn:
        began.set()
        left.wait(WAIT_S)
        raise UserError("this request is invalid")

    async def run() -> None:
        gateway = Gateway(client)
        sizes = [gatewaying.UNCONFIRMED_BYTES + 1] if begun else [0, gatewaying.UNCONFIRMED_BYTES + 1]
        requests = [asyncio.create_task(gateway.submit(size, refuse)) for size in sizes]
        assert await asyncio.to_thread(began.wait, WAIT_S)
        for request in requests:
            request.cancel()
        await asyncio.wait(requests)
        left.set()
        await gateway.call(int)  # the only thread has finished its earlier work
        await gateway.submit(1, lambda durable: client.submit("math:factorial", 3, block=False, on_durable=durable))

    asyncio.run(run())
