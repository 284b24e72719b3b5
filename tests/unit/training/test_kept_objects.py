"""Which objects `run.register_for_checkpointing` takes."""

import pytest

from plesio.errors import UserError
from plesio.training.prepared.kept import check_objects


def test_an_object_whose_state_would_never_be_loaded_is_refused() -> None:
    class Best:
        def state_dict(self) -> dict[str, float]:
            return {}

        async def load_state_dict(self, state: dict[str, float]) -> None:
            pass

    with pytest.raises(UserError, match=r"Best\.load_state_dict .*async def"):
        check_objects([{}, Best()])
