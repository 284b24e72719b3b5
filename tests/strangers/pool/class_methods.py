# prints: woof 8 6
import functools
import math

import plesio


class Animal:
    sound = "silence"

    @classmethod
    def speak(cls):
        return cls.sound

    @staticmethod
    def legs(count):
        return 4 * count


class Dog(Animal):
    sound = "woof"


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        gcd = functools.partial(math.gcd, 12)
        print(*client.gather([client.submit(Dog.speak), client.submit(Dog.legs, 2), client.submit(gcd, 18)]))
