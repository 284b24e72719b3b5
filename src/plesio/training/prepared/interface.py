"""The method of `Run` that keeps a script's own state. Imports no torch until a script calls it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from plesio.errors import UserError
from plesio.training.groups.interface import GroupMember

if TYPE_CHECKING:
    from plesio.training.prepared.script import PreparedScript


class StateKeeper(GroupMember):
    """A base class of Run."""

    script: PreparedScript | None
    _prepared: bool

    def register_for_checkpointing(self, *objects: Any) -> None:
        """Keep the script's own state, such as an EMA copy or a best score, through restarts and `plesio resume`.

        Each object is a dict, or has `state_dict` and `load_state_dict`. Call this after `prepare`, before the loop.
        The first learner saves the objects on its machine. If a learner starts there later, this call restores them.
        Without `plesio run`, nothing is saved. Raises UserError if an object cannot be saved.
        """
        from plesio.training.prepared.kept import check_objects

        self._refuse_group("run.register_for_checkpointing(...)")
        if not self._prepared:
            raise UserError(
                "run.register_for_checkpointing(...) was called before run.prepare(...); swap the two calls. "
                "With a Trainer, call it in a callback: in on_train_begin (transformers) or on_train_start (Lightning)"
            )
        check_objects(objects)
        if self.script is not None:
            self.script.kept.register(objects)
