# prints: map: this client is closed; read the results of futures and maps before its `with` block ends...
# prints: future: this client is closed; read the results of futures and maps before...shutdown()...
import plesio

if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        results = client.map(abs, range(15), window=10)
        next(results)
        other = plesio.connect()
        future = other.submit(abs, 1, delay_s=3600)
        other.close()
    try:
        list(results)
    except plesio.errors.WireError as error:
        print("map:", error)
    print("future:", future.exception())
