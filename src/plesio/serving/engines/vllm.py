"""Generates tokens with vLLM. Tested only against a stand-in of vLLM's interface, and never on a GPU."""

from __future__ import annotations

import tempfile
from typing import Any

from plesio.errors import UserError
from plesio.serving.engines.prompts import Generation
from plesio.serving.messages import ReplicaSettings


class VllmBatch:
    """A `TokenBatch` that uses vLLM, which holds one version of the weights at a time.

    Prompts are passed as token ids, so that another replica can continue a half-finished answer.
    """

    def __init__(self, folder: str, settings: ReplicaSettings) -> None:
        try:
            import vllm
        except ImportError as error:
            raise UserError(f"--engine vllm cannot import vllm ({error}); run `pip install vllm`") from error
        self._vllm = vllm
        options = vllm.EngineArgs(
            model=folder, skip_tokenizer_init=True, scheduling_policy="priority", enable_prefix_caching=True,
            max_num_seqs=settings.max_batch, max_num_batched_tokens=settings.batch_tokens, generation_config="vllm",
        )  # fmt: skip
        self._engine = vllm.LLMEngine.from_engine_args(options)
        self.context: int = self._engine.model_config.max_model_len
        self._running: dict[str, Generation] = {}
        self._added = 0

    def add(self, generation: Generation) -> None:
        request, sampling = generation.request, generation.request.sampling
        options = self._vllm.SamplingParams(
            max_tokens=generation.limit - len(generation.tokens), temperature=sampling.temperature, top_p=sampling.top_p,
            seed=sampling.seed, ignore_eos=True, detokenize=False,
            output_kind=self._vllm.sampling_params.RequestOutputKind.DELTA,
        )  # fmt: skip
        self._added += 1
        self._running[name := str(self._added)] = generation  # a request that begins again needs a new name
        salt = {"cache_salt": request.cache_salt} if request.cache_salt else {}
        prompt = {"prompt_token_ids": list(generation.tokens), **salt}
        self._engine.add_request(name, prompt, options, priority=-request.priority)

    def remove(self, generation: Generation) -> None:
        name = next(name for name, running in self._running.items() if running is generation)
        del self._running[name]
        self._engine.abort_request([name])

    def step(self) -> list[tuple[int, int]]:
        found = []
        for output in self._engine.step():
            if (generation := self._running.get(output.request_id)) is not None:
                generation.reused = output.num_cached_tokens or 0
                found += [(generation.request.id, token) for token in output.outputs[0].token_ids]
        return found

    def load(self, model: Any) -> VllmBatch:
        """Replace the weights by those of a model of transformers. No generation may run."""
        with tempfile.TemporaryDirectory() as folder:
            model.save_pretrained(folder)
            self._engine.collective_rpc("reload_weights", kwargs={"weights_path": folder})
        self._engine.reset_prefix_cache()
        return self

    def close(self) -> None:
        self._engine.engine_core.shutdown()
