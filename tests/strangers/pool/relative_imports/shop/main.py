# run: python -m shop.main
# prints: 3
# prints: sold out: milk
import plesio

from .prices import PRICES


class SoldOut(Exception):
    pass


def price(item):
    if item not in PRICES:
        raise SoldOut(item)
    return PRICES[item]


if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        print(client.submit(price, "tea").result())
        try:
            client.submit(price, "milk").result()
        except SoldOut as error:
            print("sold out:", error)
