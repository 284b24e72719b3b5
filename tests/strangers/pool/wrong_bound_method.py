# exit: 1
# prints: ...Account.fee is a method of an object, and workers would not get the object; submit a function...
import plesio


class Account:
    def fee(self, amount=100):
        return 2 * amount


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print(client.submit(Account().fee, 7).result())
