"""Convert arguments and results of tasks to bytes and back, without pickle.

`encoding` writes values and `decoding` reads them; `arrays` handles numpy and torch. `shared_memory` holds large buffers
outside of the message, for processes on one machine. Importing this package loads neither numpy nor torch.
"""

from plesio.values.decoding import decode, decode_call
from plesio.values.encoding import encode, encode_call
from plesio.values.layout import Ref, SegmentStore, refs, segments
from plesio.values.shared_memory import Shares

__all__ = ["Ref", "SegmentStore", "Shares", "decode", "decode_call", "encode", "encode_call", "refs", "segments"]
