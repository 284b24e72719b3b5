# exit: 1
# prints: ...cron='every monday' is not valid (...); write minute, hour, day, month and weekday, such as '30 6 * * MON'
import plesio

if __name__ == "__main__":
    with plesio.connect(workers=1) as client:
        client.schedule(print, "report", cron="every monday")
