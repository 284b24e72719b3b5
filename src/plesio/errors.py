"""The exceptions of plesio. A message says what happened, to what, and what to do next.

The docstring of an exception is its default message. `exit_code`: the exit code of a command that ends with the exception.
"""

from __future__ import annotations


class PlesioError(Exception):
    """plesio cannot continue."""

    exit_code = 1

    def __init__(self, message: str | None = None) -> None:
        super().__init__(message or type(self).__doc__)


class UserError(PlesioError):
    """The input is invalid; correct it and try again."""

    exit_code = 2


class UnknownName(UserError):
    """The name is unknown; check its spelling."""


class ModelMismatch(UserError):
    """The script's model differs from the model that this run trains; use the same model, or start a new run."""


class AccessRefused(UserError):
    """The other side refused the connection; check the address, the token and the TLS settings."""


class TokenRefused(AccessRefused):
    """The coordinator refused the token; use the token of this run or pool."""


class ProtocolRefused(AccessRefused):
    """The two sides have no protocol version in common; install the same version of plesio on both."""


class TlsRefused(AccessRefused):
    """The TLS connection failed; start both sides with --tls, and with certificates that the other side trusts."""


class PortInUse(UserError):
    """The port is already in use; choose another one with --listen HOST:PORT."""


class CannotSend(UserError):
    """The value cannot be sent to another process; send plain values, arrays or tensors."""


class NotStored(CannotSend):
    """The pool cannot store a large value, usually because its disk is full."""


class CodecError(PlesioError):
    """A codec cannot encode this data, or cannot decode these bytes."""


class WireError(PlesioError):
    """The connection failed, or the other side does not follow the protocol; check the network and the address."""


class UnknownMessage(WireError):
    """A frame contains no message of this protocol; install the same version of plesio everywhere."""


class ValueRefused(WireError):
    """The received bytes cannot be decoded to a value; install the same version of plesio everywhere."""


class SegmentDamaged(ValueRefused):
    """A large value does not match its checksum; compute the value again."""


class SegmentGone(ValueRefused):
    """The shared memory that holds a part of the value was deleted; compute the value again."""


class TransferFailed(WireError):
    """A large value could not be sent to the pool, or fetched from it; check the network and that the pool runs."""


class OutputFailed(PlesioError):
    """The output cannot be written; check whether the disk is full or read-only."""


class StoreError(PlesioError):
    """The journal cannot be read or written; check whether the disk is full or read-only."""


class Fenced(StoreError):
    """This coordinator may not write to the journal, because another coordinator is the leader."""

    exit_code = 75  # the coordinator was displaced; its run or pool has not failed


class JournalRewound(Fenced):
    """The database has lost writes that it had confirmed. Synchronous replication prevents this."""

    exit_code = 76


class TaskFailed(PlesioError):
    """A task failed, and is not tried again."""

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(f"{kind}: {message}" if message else kind)
        self.kind = kind  # the kind of failure: a constant of `plesio.pool.core.failures`
        self.message = message

    def __reduce__(self) -> tuple[object, ...]:
        """Let `multiprocessing` pass this error on. Its pool would hang if it could not create the error again."""
        return type(self), (self.kind, self.message), vars(self)


class TaskCancelled(TaskFailed):
    """The task was cancelled."""


class QueueFull(PlesioError):
    """The queue is full; try again later."""

    def __init__(self, message: str | None = None, retry_s: float = 0.0) -> None:
        super().__init__(message)
        self.retry_s = retry_s  # how many seconds to wait before the next attempt


class LeaseLost(PlesioError):
    """The pool heard nothing from this program for too long, so another program may have its lock or message now."""


class WouldDeadlock(PlesioError):
    """Waiting for this lock would never end, because its holders wait for locks of this program; release those first."""


class InternalError(PlesioError):
    """plesio has a defect; please report it together with the folder of the run or pool."""


class Stopped(BaseException):
    """Raised in a task that must stop. It is not an Exception, so that `except Exception` in the task does not catch it."""
