"""Checks the SDKs of the last release during an upgrade, which begins with the proxy. Without a PART it runs both:

  proxy     the released SDKs pass their tests behind today's program
  upgrade   the released quick starts count exactly while proxy and SDK are upgraded; needs FUNK_RELEASED_PROGRAM
"""

import os
import re
import shlex
import sys
from pathlib import Path

from ..arguments import absolute, add_parts, parser_of, require_program
from ..commands import expect, run
from ..folders import copy_into, remove, scratch_folder
from ..project import LAST_RELEASE, ROOT, TARGET, TOOL, export_commit
from ..site.blocks import block_beginning
from ..tools import locked
from . import python, typescript

# The release pins other packages, which would replace those of today's tests in a shared folder.
TOOLS = TARGET / "released-sdks"
# The changelog's step for clients that send `X-Forwarded-Proto`, as some of the released tests do.
UPGRADE_STEPS = {"FUNK_TRUSTED_PROXIES": "127.0.0.1"}
# The released tests that expect what the changelog lists as changed, by the beginnings of their names.
OUTDATED_TESTS = [
    # A change outside a step took effect in each attempt (rule W23).
    ("sdk/python/tests/test_steps.py", "stored_outcomes_take_no_request"),
    ("sdk/typescript/test/orders.checks.mjs", "stored outcomes take no request"),
    ("sdk/typescript/test/jobs.test.mjs", "a plain step of a job without marks begins without a request"),
    # A new step could precede the stored ones (rule W26).
    ("sdk/typescript/test/jobs.test.mjs", "a job without marks repeats no stored step"),
    # A job could end without reaching a step that it had begun (rule W26).
    ("sdk/python/tests/test_limits.py", "a_limited_step_inside_another"),
    ("sdk/typescript/test/jobs.test.mjs", "a limited step inside another"),
    # A rerun could make another call in the place of an earlier one (rule E43).
    ("sdk/typescript/test/payments.checks.mjs", "a call takes effect once when its request"),
    # A query returned a part of its index (rule X5), and the proxy never compared terms (rule X7).
    ("sdk/typescript/test/orders.checks.mjs", "an old value without valid terms is left out"),
    ("sdk/typescript/test/orders.checks.mjs", "${framework}: terms are committed with the last value"),
]


def export_mixed(tree: Path) -> None:
    """Unpacks the last release with the source of today's SDKs."""
    export_commit(LAST_RELEASE, tree)
    for sdk in ("sdk/python", "sdk/typescript"):
        remove(tree / sdk / "src")
        copy_into(tree / sdk, [ROOT / sdk / "src"])
    copy_into(tree / "sdk/typescript", [typescript.SOURCE / f"{name}.json" for name in ("package", "package-lock", "tsconfig")])


def skip_outdated_tests(tree: Path) -> None:
    for name, test in OUTDATED_TESTS:
        old, new = ("def test_", "def outdated_") if name.endswith(".py") else (r"test(\(['`])", r"test.skip\1")
        text, count = re.subn(f"{old}(?={re.escape(test)})", new, (tree / name).read_text(encoding="utf-8"))
        expect(count == 1, f"{name} of the last release must have one test `{test}`: correct OUTDATED_TESTS in {__file__}")
        (tree / name).write_text(text, encoding="utf-8")


def run_tests(tree: Path, funk: Path) -> None:
    """Runs the release's own scripts, which run the tests of its SDKs."""
    skip_outdated_tests(tree)
    # The scripts replace the copy of the SDK in their folder.
    with locked(TOOLS.name):
        for module in ("sdks.python", "sdks.typescript"):
            run(sys.executable, tree / ".ci/tool", module, funk, "tests", env={"CARGO_TARGET_DIR": TOOLS, **UPGRADE_STEPS})


def counters(tree: Path) -> list[str]:
    """Sets up the counters of the release's quick starts on the SDKs of this tree. Returns the shell command of each."""
    app, script = tree / "sdk/python/src/counter.py", tree / "sdk/typescript/counter.mjs"
    app.write_text(block_beginning(tree / "docs/learning/python.md", "# counter.py"))
    # Inside a package, its own name can be imported.
    script.write_text(block_beginning(tree / "docs/learning/typescript.md", "// counter.mjs"))
    script.with_name("node_modules").symlink_to(typescript.install())
    run("npm", "run", "--silent", "--prefix", script.parent, "build")
    uvicorn, folder, module = (shlex.quote(str(path)) for path in (python.install() / "uvicorn", app.parent, script))
    return [f"exec {uvicorn} counter:app --port $PORT --app-dir {folder}", f"exec node {module}"]


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("funk", type=absolute, metavar="FUNK", help="the path of today's program")
    add_parts(parser, ["proxy", "upgrade"])
    arguments = parser.parse_args()
    require_program(parser, arguments.funk)
    released_funk = os.environ.get("FUNK_RELEASED_PROGRAM", "")
    if "upgrade" in arguments.parts and not released_funk:
        parser.error("set FUNK_RELEASED_PROGRAM to the path of funk of the last release")
    with scratch_folder() as scratch:
        released, mixed = scratch / "released", scratch / "mixed"
        export_commit(LAST_RELEASE, released)
        if "proxy" in arguments.parts:
            run_tests(released, arguments.funk)
        if "upgrade" in arguments.parts:
            export_mixed(mixed)
            for old, new in zip(counters(released), counters(mixed), strict=True):
                run(*TOOL, "programs.upgrade", absolute(released_funk), old, arguments.funk, new, cwd=ROOT)


if __name__ == "__main__":
    main()
