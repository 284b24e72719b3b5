# prints: ...has a null character in its name...
# prints: get(True) would wait for only one second...
import plesio

with plesio.connect(workers=1) as client:
    print(client.submit("a\0.py:f").exception(120))
    try:
        client.queue("mail").get(True)
    except plesio.errors.UserError as error:
        print(error)
