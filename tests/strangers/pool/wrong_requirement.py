# The user reads the message, looks at the tasks, and ends the program.
# run: python FILE 2>err & until grep -s worker err; do sleep 0.2; done; plesio tasks ls --json; kill $!
# prints: plesio: tasks wait, because no worker has gpu=1; start one with `plesio worker --tag gpu=1`
# prints: ...no worker has gpu=1...
import plesio

if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print(client.submit(abs, -1, requires={"gpu": 1}).result())
