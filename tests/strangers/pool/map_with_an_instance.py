# run: echo 7 > in.jsonl && plesio map FILE:app in.jsonl --out out && cat out/part*
# prints: ...plesio does not call its `setup`...name the class Model instead
# prints: 7


class Model:
    factor = 1

    def setup(self):
        self.factor = 10

    def __call__(self, number):
        return self.factor * number


app = Model()
