# run: echo 7 > in.jsonl && plesio map FILE:app in.jsonl --out out && cat out/part*
# prints: 70


class Model:
    factor = 1

    def setup(self):
        self.factor = 10

    def __call__(self, number):
        return self.factor * number


app = Model()
