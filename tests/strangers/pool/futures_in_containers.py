# prints: 6
# prints: {'parts': [(1, 2)], 'total': 6}
import plesio

if __name__ == "__main__":
    with plesio.connect(workers=2) as client:
        parts = [client.submit(abs, -n) for n in range(4)]
        total = client.submit(sum, parts)
        print(total.result())
        print(client.submit(dict, {"parts": [(parts[1], parts[2])]}, total=total).result())
