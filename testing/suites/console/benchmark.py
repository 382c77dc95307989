"""Measures the console against three nodes with many entities and waiting jobs, and prints the cost of each view.

Fails if a view takes more than a second to appear, or if an open page costs the nodes 1 % of a core. FUNK must be optimised.
"""

import json
from collections.abc import Iterator

from ..arguments import absolute, parser_of, require_program
from ..commands import expect
from ..processes import until
from .shop import Shop, running

SHARDS = 1024
# In seconds.
SEEDING_TIMEOUT = 3600
MAX_SECONDS, MAX_PERCENT = 1, 1
WAITS = "funk_entities_job_waits_total"


def lines(entities: int, jobs: int) -> Iterator[dict[str, object]]:
    for number in range(entities - jobs):
        yield {"kind": "customer", "key": f"c{number}", "text": json.dumps({"name": f"customer {number}", "city": "York"})}
    # An imported job starts, and then waits for its payment.
    for number in range(jobs):
        yield {"kind": "invoice", "key": f"i{number}", "text": json.dumps({"cents": number}), "jobs": ["collect"]}


def seed(shop: Shop, entities: int, jobs: int) -> None:
    with (path := shop.folder / "entities.jsonl").open("w") as file:
        file.writelines(f"{json.dumps(line)}\n" for line in lines(entities, jobs))
    shop.ask("state", "import", path)
    path.unlink()
    print(f"imported {entities} entities", flush=True)
    # Listing so many jobs again and again would compete with them.
    until("all jobs to wait", lambda: sum(node.metric(WAITS) for node in shop.nodes) >= jobs, SEEDING_TIMEOUT, interval=2)
    print(f"{jobs} jobs wait", flush=True)


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("funk", type=absolute, help="the program")
    parser.add_argument("--entities", type=int, default=1_000_000, help="their number (default: %(default)s)")
    parser.add_argument("--jobs", type=int, default=100_000, help="how many of them have a waiting job (default: %(default)s)")
    parser.add_argument("--shards", type=int, default=SHARDS, help="their number (default: %(default)s)")
    options = parser.parse_args()
    require_program(parser, options.funk)
    with running(options.funk, options.shards, "--feed", "64", "--job-concurrency", "256", timeout=SEEDING_TIMEOUT) as shop:
        seed(shop, options.entities, options.jobs)
        results = shop.folder / "results.json"
        shop.browse("benchmark.mjs", reader=shop.console("reader"), results=str(results))
        rows = json.loads(results.read_text())
    print("| view | appears after | complete after | an open page costs the nodes |\n| --- | --- | --- | --- |")
    for row in rows:
        print(f"| {row['name']} | {row['appears']:.2f} s | {row['complete']:.2f} s | {row['percent']:.2f} % of a core |")
    missed = [row["name"] for row in rows if row["appears"] > MAX_SECONDS or row["percent"] >= MAX_PERCENT]
    expect(not missed, f"these views have missed a target: {', '.join(missed)}")


if __name__ == "__main__":
    main()
