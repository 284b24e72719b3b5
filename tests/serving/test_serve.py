"""`plesio serve` with real processes and sockets. Each test has many steps, because a server needs seconds to start."""

from __future__ import annotations

import collections
import contextlib
import http.client
import itertools
import json
import os
import signal
import socket
import ssl
import threading
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import openai
import pytest
import transformers

from chaos.processes import descendants, is_running, send_signal
from chaos.waiting import free_port, wait_for
from plesio.cli.serve import _read_samples
from plesio.serving.messages import STREAM_BYTES
from tests import background
from tests.pages import WAIT_S
from tests.serving import tiny
from tests.serving.servers import SERVED, Served, serve

STREAM = "/predict?stream=true"
MISTAKES: list[tuple[str, Any, dict[str, str], int, str]] = [
    ("/predict", "a", {"Authorization": "Bearer wrong"}, 401, "api-key"),
    ("/predict", b"{not json", {}, 400, "not JSON"),
    ("/predict", b'"\\ud800 \xff"', {}, 400, ""),
    ("/predict", b"[" * 100_000 + b"]" * 100_000, {}, 400, ""),
    ("/predict", b"1", {"Content_Length": str(1 << 30)}, 413, "8 MiB"),
    ("/predict", "a", {"X_Priority": "high"}, 400, "X-Priority"),
    ("/predict?stream=yes", "a", {}, 400, "?stream=true"),
    ("/predict", None, {}, 405, "POST"),
    ("/predict", {"do": "raise"}, {}, 500, "this record is bad"),
    ("/chat/completions", {}, {}, 404, "/v1/chat/completions"),
    ("/v1/embeddings", {"model": "ada", "input": "a"}, {}, 404, "this server has 'Words'"),
    ("/v1/embeddings", {"input": [[15339, 1917]]}, {}, 400, "not token ids"),
    ("/v1/embeddings", {"input": []}, {}, 400, "input"),
    ("/v1/embeddings", {"input": "a", "dimensions": 1}, {}, 400, "'dimensions'"),
    ("/v1/completions", {"prompt": "a"}, {}, 400, "use /predict"),
]


def test_a_class_is_served_to_clumsy_and_hostile_clients(tmp_path: Path, typed_in: Callable[..., Any]) -> None:
    with serve(tmp_path, f"{SERVED}:Words --max-queue 3") as served:
        assert served.ask("/predict", "abc") == (200, {"result": [3, 1], "version": served.replicas()[0]["version"]})
        with openai.OpenAI(base_url=f"{served.url}/v1", api_key=served.key) as client:
            assert [x.embedding for x in client.embeddings.create(model="Words", input=["ab", "c"]).data] == [
                [2, 2],
                [1, 2],
            ]
        for path, body, headers, status, hint in MISTAKES:
            found, answer = served.ask(path, body, **headers)
            assert found == status and hint in answer["error"]["message"], (path, answer)
        *items, last = served.events(STREAM, {"count": 200})
        assert [item["result"]["number"] for item in items] == list(range(200)) and last == "done"
        assert "yield fewer or smaller" in list(served.events(STREAM, {"sizes": [1, 1 << 20]}))[-1]["error"]["message"]
        assert "its own with --dir" in typed_in(tmp_path, "serve", f"{SERVED}:double", "--listen", "127.0.0.1:0", code=2)
        check_that_work_stops(served)
        check_a_full_queue(served)
        for flood in (b"GET /health HTTP/1.1\r\nEndless: " + b"x" * (64 << 20), b"GET /x HTTP/1.1\r\n\r\n" * (4 << 20)):
            with socket.create_connection(("127.0.0.1", int(served.port)), WAIT_S) as link, pytest.raises(ConnectionError):
                link.sendall(flood)
        assert served.ask("/predict", "a", Connection="Upgrade", Upgrade="h2c")[0] == 200
        assert "3 replicas in a row died" in served.ask("/predict", {"do": "crash"})[1]["error"]["message"]
        served.wait_until_ready(restarts=3)
        assert 'plesio_serve_replica_restarts_total{replica="replica-0"} 3.0' in served.ask("/metrics")[1]
        check_the_end(served)


def check_that_work_stops(served: Served) -> None:
    """An endless stream makes only a few items for a client that reads nothing, and ends when the client disconnects."""
    with contextlib.closing(served.send(STREAM, {"closed": "closed", "size": 100_000})) as connection:
        answer = connection.getresponse()
        assert served.ask("/predict", "others are served meanwhile")[0] == 200
        answer.close()
    made = wait_for(lambda: (served.folder / "closed").exists() and (served.folder / "closed").read_text(), "it ends")
    assert int(made) < 1000


def check_a_full_queue(served: Served) -> None:
    held = [served.send("/predict", {"wait_for": "go"})]
    wait_for((served.folder / "go.waits").exists, "the replica is busy")
    assert served.ask("/predict", "late", X_Timeout_S="0.05")[0] == 504
    held += [served.send("/predict", "a") for _ in range(2)]
    served.wait_for_requests(3)
    with contextlib.closing(served.send("/predict", "a")) as connection:
        refused = connection.getresponse()
        assert refused.status == 429 and refused.headers["Retry-After"] == "1"
    (served.folder / "go").touch()
    assert [json.load(connection.getresponse())["result"] for connection in held] == [[1, 1], [1, 2], [1, 2]]


def check_the_end(served: Served) -> None:
    """SIGTERM lets a running request finish, and leaves no replica behind."""
    running, replica = served.send("/predict", {"wait_for": "end"}), served.pid("replica-0")
    served.wait_for_requests(1)
    for pid in (served.terminal.process.pid, *descendants(served.terminal.process.pid)):  # as systemd does
        send_signal(pid, signal.SIGTERM)
    wait_for(lambda: "waiting up to" in served.terminal.text(), "the command has noticed the signal")
    (served.folder / "end").touch()
    assert running.getresponse().status == 200
    assert served.terminal.process.wait(WAIT_S) == 0 and not is_running(replica)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # OpenAI deprecates its completions
def test_the_client_of_openai_gets_the_texts_of_a_language_model(tmp_path: Path) -> None:
    chat: Any = {"model": "tiny", "messages": [{"role": "user", "content": "Hi"}], "temperature": 0, "max_tokens": 10}
    expected = tiny.greedy(tiny.model(), "user: Hi\nassistant: ", 10)
    with serve(tmp_path, tiny.save(tmp_path / "tiny")) as served:
        client = openai.OpenAI(base_url=f"{served.url}/v1", api_key=served.key)
        assert [model.id for model in client.models.list()] == [client.models.retrieve("tiny").id] == ["tiny"]
        answer = client.chat.completions.create(**chat)
        assert (answer.choices[0].message.content, answer.choices[0].finish_reason) == (expected, "length")
        *chunks, last = client.chat.completions.create(**chat, stream=True, stream_options={"include_usage": True})
        assert "".join(chunk.choices[0].delta.content for chunk in chunks) == expected
        assert (last.usage.completion_tokens, last.usage.prompt_tokens_details.cached_tokens) == (10, 19)
        assert {chunk.system_fingerprint for chunk in chunks} == {served.replicas()[0]["version"]}
        salts = [{"cache_salt": "a"}, {"cache_salt": "b"}, {"prompt_cache_key": "a"}]
        salts.append(salts[0] | salts[2])
        usages = [client.chat.completions.create(**chat, extra_body=salt).usage for salt in salts * 2]
        assert [usage.prompt_tokens_details.cached_tokens for usage in usages] == [0] * 4 + [19] * 4
        stop = next(letter for letter in expected[3:] if letter.isalnum())
        found = client.completions.create(
            model="tiny", prompt="user: Hi\nassistant: ", temperature=0, max_tokens=10, stop=stop
        )
        assert (found.choices[0].text, found.choices[0].finish_reason) == (expected.partition(stop)[0], "stop")
        for wrong, error, hint in (
            ({"model": "gpt-4"}, openai.NotFoundError, "'tiny'"), ({"n": 2}, openai.BadRequestError, "'n'"),
            ({"max_tokens": 600, "stream": True}, openai.BadRequestError, "lower max_tokens"),
            ({"extra_body": {"cache_salt": ""}}, openai.BadRequestError, "cache_salt"),
            ({"extra_body": {"prompt_cache_key": ""}}, openai.BadRequestError, "prompt_cache_key"),
            ({"extra_body": {"max_new_tokens": 5}}, openai.BadRequestError, "write 'max_tokens'"),
            ({"extra_body": {"temprature": 0}}, openai.BadRequestError, "write 'temperature'"),
            ({"extra_body": {"prompt": "Hi"}}, openai.BadRequestError, "send it to /v1/completions"),
            ({"messages": [{"role": "human", "content": "Hi"}]}, openai.BadRequestError, "user or assistant"),
        ):  # fmt: skip
            with pytest.raises(error, match=hint):
                client.chat.completions.create(**chat | wrong)


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        ("nowhere", "does not exist"), ("missing.py:Embed", "missing.py does not exist"), (f"{SERVED}", ":NAME"),
        (".", "no config.json"), (f"{SERVED}:Words --int8", "--samples"), (f"{SERVED}:Words --engine vllm", "folder"),
        (f"{SERVED}:Words --stages 2", "a language model"), (f"{SERVED}:Words --link int8", "add --stages"),
        (f"{SERVED}:Words --on pool:7710 --listen 127.0.0.1:0", "--token-file"),
        (f"{SERVED}:Nothing --listen 127.0.0.1:0", "has no attribute 'Nothing'"),
    ],
    ids=range(10),
)  # fmt: skip
def test_a_wrong_command_is_refused(tmp_path: Path, typed_in: Callable[..., Any], words: str, hint: str) -> None:
    assert hint in typed_in(tmp_path, "serve", *words.split(), code=2)


def complete(served: Served, number: int, stream: bool) -> tuple[str, set[str]]:
    """Return a sampled text, and the versions that its answer names. For 0 to 15, no draw is close to a tie."""
    body = {"prompt": f"prompt {number + 1}", "max_tokens": 60, "seed": number + 1, "stream": stream}
    *parts, last = (
        served.events("/v1/completions", body) if stream else (served.ask("/v1/completions", body)[1], "done")
    )
    assert last == "done" and all("choices" in part for part in parts), (parts[-1:], last)
    return "".join(part["choices"][0]["text"] for part in parts), {part["system_fingerprint"] for part in parts}


@contextlib.contextmanager
def load(clients: int, ask: Callable[[int], Any]) -> Iterator[list[list[Any]]]:
    """Let each client call `ask` with its number again and again. Yield the lists of their answers."""
    stop, answers = threading.Event(), [[] for _ in range(clients)]

    def client(number: int) -> None:
        while not stop.is_set():
            answers[number].append(ask(number))

    with ThreadPoolExecutor(clients) as threads:
        futures = [threads.submit(client, number) for number in range(clients)]
        try:
            yield answers
        finally:
            stop.set()
            for future in futures:
                future.result()


def wait_for_new_answers(answers: list[list[Any]]) -> None:
    counts = list(map(len, answers))
    wait_for(lambda: all(map(int.__gt__, map(len, answers), counts)), "each client gets a further answer", WAIT_S)


@pytest.mark.slow
def test_ten_kills_and_a_hang_fail_no_request_and_change_no_token(tmp_path: Path) -> None:
    with serve(tmp_path, f"{tiny.save(tmp_path / 'tiny')} --replicas 2") as served:
        expected = [complete(served, number, False) for number in range(16)]
        with load(16, lambda number: complete(served, number, number % 2 == 0)) as answers:
            for count, fault in enumerate([signal.SIGKILL] * 10 + [signal.SIGSTOP], 1):
                wait_for_new_answers(answers)
                os.kill(served.pid(f"replica-{count % 2}"), fault)
                served.wait_until_ready(restarts=count)
        assert [own for own, wanted in zip(answers, expected, strict=True) if own != [wanted] * len(own)] == []
        assert "plesio_serve_replayed_total 0.0" not in served.ask("/metrics")[1]
        assert "it was silent for" in served.terminal.text()


@pytest.mark.slow
def test_a_lost_stage_is_replaced_alone_and_no_token_changes(tmp_path: Path) -> None:
    folder, names = tiny.save(tmp_path / "tiny", num_hidden_layers=4), ["replica-0", "replica-0.1", "replica-0.2"]
    with serve(tmp_path, f"{folder} --stages 3") as served:
        greedy = served.ask("/v1/completions", {"prompt": "stages", "max_tokens": 20, "temperature": 0})[1]
        assert greedy["choices"][0]["text"] == tiny.greedy(tiny.model(num_hidden_layers=4), "stages", 20)
        expected = [complete(served, number, False) for number in range(8)]
        with load(8, lambda number: complete(served, number, number % 2 == 0)) as answers:
            faults = [*((name, signal.SIGKILL) for name in names), (names[1], signal.SIGSTOP)]
            for count, (name, fault) in enumerate(faults, 1):
                wait_for_new_answers(answers)
                pids = {own: served.pid(own) for own in names}
                os.kill(pids[name], fault)
                served.wait_until_ready(restarts=count)
                assert [own for own in names if served.pid(own) != pids[own]] == [name]
        assert [own for own, wanted in zip(answers, expected, strict=True) if own != [wanted] * len(own)] == []
        tiny.save(tmp_path / "new", seed=1, num_hidden_layers=4)
        (tmp_path / "new/model.safetensors").replace(tmp_path / "tiny/model.safetensors")
        os.kill(served.pid(names[2]), signal.SIGKILL)
        served.wait_until_ready(restarts=len(faults) + 3)
        greedy = served.ask("/v1/completions", {"prompt": "stages", "max_tokens": 20, "temperature": 0})[1]
        assert greedy["choices"][0]["text"] == tiny.greedy(tiny.model(seed=1, num_hidden_layers=4), "stages", 20)


@pytest.mark.slow
def test_a_live_run_is_followed_and_no_answer_mixes_versions(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(Path(__file__).with_name("train_tiny.py").read_text())
    tiny.tokenizer().save_pretrained(tmp_path / "tokenizer")
    words = "run --name r --learners 1 --strategy localsgd --every 2 --keep-snapshots 1000 train.py"
    with background.plesio(tmp_path, words, "") as run:
        wait_for((tmp_path / "runs/r/run.json").exists, "the run has a folder", WAIT_S)
        with serve(tmp_path, "runs/r --tokenizer tokenizer --replicas 2") as served:
            with load(4, lambda number: complete(served, 0, number % 2 == 0)) as answers:
                wait_for(lambda: len({min(names) for _, names in answers[0]}) >= 3, "three versions answer", WAIT_S)
                (tmp_path / "stop").touch()
                assert run.process.wait(WAIT_S) == 0
            texts: dict[str, set[str]] = {}
            for text, (version,) in itertools.chain(*answers):
                texts.setdefault(version, set()).add(text)
            assert {len(found) for found in texts.values()} == {1} and len(set.union(*texts.values())) > 1
            result = tiny.greedy(transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "runs/r"), "a", 30)
            body = {"prompt": "a", "max_tokens": 30, "temperature": 0}
            wait_for(
                lambda: served.ask("/v1/completions", body)[1]["choices"][0]["text"] == result, "the result is served"
            )
            spec = json.loads((tmp_path / "runs/r/run.json").read_text())  # as if another run had begun in this folder
            (tmp_path / "other.json").write_text(json.dumps(spec | {"started_unix_s": spec["started_unix_s"] + 1}))
            (tmp_path / "other.json").replace(tmp_path / "runs/r/run.json")
            wait_for(lambda: not any(row["follows"] for row in served.replicas()), "the replicas say that they are outdated")
            served.terminal.wait_for("now contains another run", served.terminal.output)


@pytest.mark.slow
def test_with_tls_clients_and_replicas_are_encrypted(tmp_path: Path, typed_in: Callable[..., Any]) -> None:
    typed_in(tmp_path, "cert", "certs", "--host", "127.0.0.1")
    (cert,) = set(tmp_path.glob("certs/*127.0.0.1*")) - set(tmp_path.glob("certs/*key*"))
    options = f"127.0.0.1:{free_port()} --token-file token --tls {cert},{cert.with_stem(cert.stem + '-key')},certs/ca.pem"
    with (
        background.plesio(tmp_path, f"up --workers 1 --listen {options}", "listens on"),
        background.plesio(tmp_path, f"serve {SERVED}:double --listen 127.0.0.1:0 --on {options}", "Ctrl-C ends it") as up,
    ):
        served, trust = Served(up, tmp_path), ssl.create_default_context(cafile=tmp_path / "certs/ca.pem")
        request = urllib.request.Request(f"{served.url}/predict", b"21", {"Authorization": f"Bearer {served.key}"})
        with urllib.request.urlopen(request, context=trust, timeout=WAIT_S) as answer:
            assert served.url.startswith("https:") and json.load(answer)["result"] == 42
        with pytest.raises(ConnectionError):
            served.ask("/health")
        up.process.terminate()
        assert up.process.wait(WAIT_S) == 0 and "Traceback" not in up.text()


@pytest.mark.slow
def test_a_pool_runs_the_replicas_and_a_stream_survives_the_death_of_one(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    with background.plesio(tmp_path, f"up --workers 2 --listen {address} --token-file token", "listens on") as pool:
        with serve(tmp_path, f"{SERVED}:Words --replicas 2 --on {address} --token-file token") as served:
            events = served.events(STREAM, {"count": 1000, "size": 100_000})
            numbers = [next(events)["result"]["number"]]
            (busy,) = [row["name"] for row in served.replicas() if row["requests"]]
            os.kill(served.pid(busy, pool.process.pid), signal.SIGKILL)
            assert numbers + [event["result"]["number"] for event in events if event != "done"] == list(range(1000))
            served.wait_until_ready(restarts=1)
            replicas = [served.pid(f"replica-{number}", pool.process.pid) for number in range(2)]
        wait_for(lambda: not any(map(is_running, replicas)), "the replicas end with the killed command")


@pytest.mark.slow
def test_a_pool_runs_the_stages_of_a_model(tmp_path: Path) -> None:
    address, folder = f"127.0.0.1:{free_port()}", tiny.save(tmp_path / "tiny")
    with (
        background.plesio(tmp_path, f"up --workers 2 --listen {address} --token-file token", "listens on") as pool,
        serve(tmp_path, f"{folder} --stages 2 --link int8 --on {address} --token-file token") as served,
    ):
        before = complete(served, 0, False)
        assert all(version.endswith("+link-int8") for version in before[1])
        os.kill(served.pid("replica-0.1", pool.process.pid), signal.SIGKILL)
        assert complete(served, 0, True) == before


def test_a_second_ctrl_c_ends_a_stream_with_an_error(tmp_path: Path) -> None:
    with serve(tmp_path, f"{SERVED}:Words") as served:
        events = served.events("/predict?stream=True", {"size": STREAM_BYTES})
        assert [next(events)["result"]["number"] for _ in range(5)] == list(range(5))
        served.terminal.process.send_signal(signal.SIGINT)
        wait_for(lambda: "Ctrl-C again" in served.terminal.text(), "the server waits for the stream", WAIT_S)
        served.terminal.process.send_signal(signal.SIGINT)
        with contextlib.suppress(ConnectionError, http.client.IncompleteRead):  # if this test is too slow to read it
            assert "the server was stopped" in collections.deque(events, 1)[0]["error"]["message"]
        served.terminal.process.wait(WAIT_S)


@pytest.mark.engines
def test_a_smaller_language_model_is_measured_and_then_served_under_its_own_version(tmp_path: Path) -> None:
    with serve(tmp_path, f"{tiny.save(tmp_path / 'model')} --int8 --prune 0.1") as served:
        status, answer = served.ask("/v1/completions", {"prompt": "ab", "max_tokens": 4, "temperature": 0})
        assert status == 200 and answer["system_fingerprint"].endswith("+prune0.1+int8")
        assert "the smaller model, on samples" in served.terminal.text()


@pytest.mark.slow
def test_replicas_never_answer_from_two_models_side_by_side(tmp_path: Path) -> None:
    (tmp_path / "rules.py").write_text("LABEL = 'old'\n")
    (tmp_path / "stop.txt").write_text("old")
    (tmp_path / "mine.py").write_text(
        "import rules\nclass M:\n    def setup(self): self.stop = open('stop.txt').read()\n"
        "    def __call__(self, record): return [rules.LABEL, self.stop]\n"
    )
    with serve(tmp_path, "mine.py:M --replicas 2") as served:
        old = served.ask("/predict", 1)[1]
        (tmp_path / "rules.py").write_text("LABEL = 'new'\n")
        (tmp_path / "stop.txt").write_text("new")
        os.kill(served.pid("replica-0"), signal.SIGKILL)
        wait_for(lambda: (row := served.replicas()[0])["restarts"] and row["version"], "it has loaded again", WAIT_S)
        health = served.ask("/health")[1]
        assert health["status"] == "degraded" and [row["state"] for row in health["replicas"]] == ["differs", "ready"]
        assert "rules, stop.txt" in (trouble := health["replicas"][0]["trouble"]) and "restart `plesio serve`" in trouble
        wait_for(lambda: "replica-0 gets no requests" in served.terminal.text(), "the command warns", WAIT_S)
        assert served.ask("/predict", 1)[1] == old and old["result"] == ["old", "old"]
        os.kill(served.pid("replica-1"), signal.SIGKILL)
        served.wait_until_ready(restarts=2)
        new = served.ask("/predict", 1)[1]
        assert new["result"] == ["new", "new"] and new["version"] != old["version"]
        wait_for(lambda: f"now serving version {new['version']}" in served.terminal.text(), "it says so", WAIT_S)


@pytest.mark.slow
def test_a_replica_flushes_its_open_files_when_the_server_ends(tmp_path: Path) -> None:
    (tmp_path / "logged.py").write_text("log = open('requests', 'a')\ndef answer(text):\n    return log.write(text)\n")
    with serve(tmp_path, "logged.py:answer") as served:
        assert served.ask("/predict", "hello")[0] == 200
        served.terminal.process.terminate()
        assert served.terminal.process.wait(WAIT_S) == 0
    assert (tmp_path / "requests").read_text() == "hello"


def test_samples_come_from_the_whole_file(tmp_path: Path) -> None:
    (tmp_path / "samples").write_text("0\n" * 100 + "1\n" * 100)
    assert set(_read_samples(tmp_path / "samples")) == {b"0", b"1"}


@pytest.mark.slow
def test_a_replica_keeps_its_connection_if_large_requests_wait_during_a_long_batch(tmp_path: Path) -> None:
    lines = ["import pathlib, time", "def size(x):", "    pathlib.Path('began').touch()", "    time.sleep(25 * (x == 'a'))"]
    (tmp_path / "model.py").write_text("\n".join([*lines, "    return len(x)"]))
    with serve(tmp_path, "model.py:size") as served, ThreadPoolExecutor(9) as clients:
        answers = [clients.submit(served.ask, "/predict", "a")]
        wait_for((tmp_path / "began").exists, "the long batch begins", WAIT_S)
        answers += [clients.submit(served.ask, "/predict", "b" * 1_000_000) for _ in range(8)]
        assert [answer.result(WAIT_S)[1]["result"] for answer in answers] == [1] + 8 * [1_000_000]
        assert "has ended" not in served.terminal.text()
