"""A user's test: increments the counter at a path through one round of faults. Exits with 7 if an increment is lost."""

import json
import os
import sys
import time
from http.client import HTTPException
from urllib.request import ProxyHandler, Request, build_opener

fetch = build_opener(ProxyHandler({})).open


def increment(number: int) -> int:
    request = Request(os.environ["FUNK_URL"] + sys.argv[1], b"", {"Idempotency-Key": str(number)})
    for _ in range(600):
        time.sleep(0.1)
        try:
            return int(fetch(request).read())
        except (OSError, HTTPException) as error:
            print("retrying after", error)
    sys.exit("the counter is unavailable")


count, rounds = 1, 0
increment(count)
while rounds < 1:
    rounds = json.load(fetch(os.environ["FUNK_CONSOLE"] + "/status"))["rounds"]
    count += 1
    if (found := increment(count)) != count:
        print(f"expected {count}, found {found}")
        sys.exit(7)
