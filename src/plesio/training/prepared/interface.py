"""The members of `Run` that help a script through a restart. Imports no torch until a script calls them."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from plesio.errors import UserError
from plesio.training import restarts
from plesio.training.groups.interface import GroupMember

if TYPE_CHECKING:
    from plesio.training.prepared.script import PreparedScript


class StateKeeper(GroupMember):
    """A base class of Run."""

    script: PreparedScript | None
    _prepared: bool

    @property
    def restarted(self) -> bool:
        """True if the run was under way when this process started: after a fault, after a resume, or in a late learner.

        It is valid before `prepare`. Clear an output folder only under `if run.first and not run.restarted:`.
        """
        return bool(os.environ.get(restarts.VARIABLE))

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
