# exit: 1
# prints: ...has no attribute 'TaskFailed'; import it from plesio.errors
import plesio

try:
    raise RuntimeError
except plesio.TaskFailed:
    pass
