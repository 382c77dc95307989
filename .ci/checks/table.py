"""All checks. `.ci/run`, `.ci/full`, their help and the jobs on GitHub come from this table. runner/check.py explains the fields.

Among the checks that could start, the first does. So a build stands before the checks that need it, and long checks before short ones.
"""

from functools import partial

from .runner.check import Check, Load, Tier
from .runner.workspace import default_packages

build = partial(Check, tier=Tier.BUILD, load=Load.CARGO)
gate = partial(Check, tier=Tier.GATE)
full = partial(Check, tier=Tier.FULL)

TESTED = default_packages()
PROGRAM = ("funk-cli",)
SIMULATOR = ("funk-sim-tests",)
MODEL = ("funk-model",)
LIBRARIES = ("funk-cluster", "funk-proxy", "funk-sim")
TOOLS_OF_TESTS = ("ip", "nft", "chromium", "node", "postgresql", "pgbouncer")

PYTHON_SDK = ("sdk/python", "testing/suites/sdks")
TYPESCRIPT_SDK = ("sdk/typescript", "testing/suites/sdks")
PROGRAMS = "testing/suites/programs"
BEHAVIOURS = ("testing/suites/behaviours", "cluster/examples/behaviours.rs")
JOB_MODEL = "testing/suites/jobs"
RUST_INTERPRETER = "cluster/examples/generated_jobs"
MANUAL = ("docs", "README.md", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md")
EXAMPLES_BEHIND_THE_PROXY = ("examples/javascript/carts.mjs", "examples/python/counters.py", "examples/python/rooms.py")

CLIPPY = "cargo clippy --quiet --locked"
RUSTDOC = "RUSTDOCFLAGS='--cfg tokio_unstable -D warnings' cargo doc --quiet --locked --no-deps"
TESTS = ".ci/tool cargo_tests"
# It tries as many seeds as fit into a time, which depends on the machine. So the checks name its seeds.
TUTORIAL_TEST = "a_seat_is_reserved_once_despite_faults"

GATE = [
    build("program", "builds `funk` as the tests do", "cargo test --quiet --locked --no-run --test many_shards"),
    gate(
        "clippy",
        "lints all Rust with the feature s3, and funk-state without its feature http",
        # With funk-features, the second command reuses the dependencies that the first has checked.
        f"""{CLIPPY} --all-targets --features funk-cli/s3 -- -D warnings
        {CLIPPY} --package funk-features --package funk-state --no-default-features -- -D warnings""",
        load=Load.CARGO, tests=TESTED, paths=("clippy.toml",), scans=("*clippy.toml",), job="lints",
    ),
    build("rustdoc", "documents the published crates", ".ci/book rustdoc"),
    # The last check that holds cargo's lock, so that the tests never wait for the lock.
    build("build", "builds the tests, the examples and `sim`", "cargo test --quiet --locked --no-run"),

    gate(
        "tests",
        "`cargo test`: every feature, with simulated clusters and with real processes; the fuzz corpus",
        f"{TESTS} $packages -- --skip {TUTORIAL_TEST}",
        load=Load.CLOCK, after=("build",), tests=TESTED, optional_tools=TOOLS_OF_TESTS, needs_root=True,
    ),
    gate(
        "drills",
        "the long tests on the wall clock, which `cargo test` ignores",
        f"{TESTS} --ignored-for drills $packages",
        load=Load.CLOCK, after=("build",), tests=TESTED, optional_tools=TOOLS_OF_TESTS, needs_root=True,
    ),
    gate(
        "simulations",
        "the long simulations and the repeats over many seeds, which `cargo test` ignores",
        f"{TESTS} --ignored-for simulations $packages",
        load=Load.PROCESSOR, after=("build",), tests=TESTED,
    ),
    gate(
        "pinned-seeds",
        "the seeds that reach rare situations, or have found bugs",
        '"$sim" run --pinned',
        load=Load.PROCESSOR, after=("build",), uses=SIMULATOR, job="seeds",
    ),
    gate(
        "fixed-seeds",
        "whole nodes under random faults, over both transports",
        # The lower seeds are tests, and 7 and 9 are pinned. `.ci/full seeds` continues these ranges.
        """for seeds in 6..7 8..9 10..16; do "$sim" run --seeds $seeds; done
        "$sim" run --seeds 2..4 --transport quic""",
        load=Load.PROCESSOR, after=("build",), uses=SIMULATOR, job="seeds",
    ),
    gate(
        "entity-seeds",
        "the same with entities",
        """"$sim" run --entities --seeds 0..12
        "$sim" run --entities --seeds 25..28 --transport quic""",
        load=Load.PROCESSOR, after=("build",), uses=SIMULATOR, job="seeds",
    ),
    gate(
        "models",
        "the models of leases and fences hold in all states and catch their deliberate faults; the engine follows the model of leases",
        f"{TESTS} --ignored-for models $packages",
        load=Load.PROCESSOR, after=("build",), tests=MODEL, job="seeds",
    ),
    gate(
        "tutorial-seeds",
        "the tutorial's simulation",
        f"FUNK_SIM_SEEDS=0..20 {TESTS} --count 1 --test cluster -- {TUTORIAL_TEST}",
        load=Load.PROCESSOR, after=("build",), tests=("funk-cluster",), job="seeds",
    ),

    # Tests that read files outside their packages, which Cargo knows nothing of.
    gate(
        "quoted-files",
        "the tests that compare the code with pages of the manual and with the files of deploy/",
        f"""{TESTS} --count 4 --test cluster -- the_manual_shows_the_whole the_readme_shows the_tutorial_shows the_tutorial_has
        {TESTS} --test program -- deploy:: broken_output:: the_documentation_shows each_kind_of_background_work""",
        load=Load.CLOCK, after=("build",), part_of="tests", job="tests",
        paths=(
            "deploy", "README.md", "docs/learning/tutorial.md", "docs/building/services-and-calls.md", "docs/building/simulating-services.md",
            "docs/operating/production.md", "docs/operating/health.md", "docs/operating/repairs.md", "docs/operating/monitoring",
        ),
    ),
    gate(
        "protocol-headers",
        "the test that no header of the state protocol passes the proxy",
        f"{TESTS} --count 1 --test program -- no_header_of_the_protocol_passes",
        load=Load.CLOCK, after=("build",), part_of="tests", job="tests",
        paths=("docs/internals/state-protocol.md", "sdk/python/src", "sdk/typescript/src"),
    ),
    gate(
        "model-page",
        "the tests that compare the page about the models with the deliberate faults",
        f"{TESTS} --count 2 --test model -- the_page_",
        load=Load.PROCESSOR, after=("build",), part_of="tests", job="tests",
        paths=("docs/internals/model.md", "docs/internals/protocol", ".ci/mutants.txt"),
    ),
    gate(
        "layers",
        "the tests that the modules of entities and of the proxy keep to their layers",
        f"{TESTS} --test nodes -- layers::",
        load=Load.PROCESSOR, after=("build",), part_of="tests", job="tests", paths=("state/src", "proxy/src"),
    ),
    gate(
        "proxied-examples",
        "the tests that run the examples without an SDK behind the proxy",
        f"{TESTS} --test program -- --include-ignored proxy::state::examples:: --skip long_",
        load=Load.CLOCK, after=("build",), part_of="tests", job="tests", paths=EXAMPLES_BEHIND_THE_PROXY, optional_tools=("node",),
    ),

    gate(
        "python-tests",
        "the Python SDK with FastAPI, Flask, Django and LangGraph behind the real proxy",
        '.ci/tool sdks.python "$funk" tests',
        load=Load.CLOCK, after=("program",), uses=PROGRAM, paths=PYTHON_SDK, job="python",
    ),
    gate(
        "python-workflows",
        "the scenarios of jobs in Python, with a crash at each commit",
        '.ci/tool sdks.python "$funk" workflows',
        load=Load.CLOCK, after=("program",), uses=PROGRAM, paths=(*PYTHON_SDK, PROGRAMS), job="python",
    ),
    gate(
        "python-quickstart",
        "the wheel, and the manual's quick start in a clean project",
        '.ci/tool sdks.python "$funk" quickstart',
        load=Load.CLOCK, after=("program",), uses=PROGRAM, job="python",
        paths=(*PYTHON_SDK, "docs/learning/python.md", "docs/learning/getting-started.md"),
    ),
    gate(
        "typescript-tests",
        "the TypeScript SDK with Express, Hono and Fastify behind the real proxy",
        '.ci/tool sdks.typescript "$funk" tests',
        load=Load.CLOCK, after=("program",), uses=PROGRAM, paths=TYPESCRIPT_SDK, tools=("node",), job="typescript",
    ),
    gate(
        "typescript-workflows",
        "the scenarios of jobs in TypeScript",
        '.ci/tool sdks.typescript "$funk" workflows',
        load=Load.CLOCK, after=("program",), uses=PROGRAM, paths=(*TYPESCRIPT_SDK, PROGRAMS), tools=("node",), job="typescript",
    ),
    gate(
        "typescript-quickstart",
        "the npm packages, and the manual's quick start in a clean project",
        '.ci/tool sdks.typescript "$funk" quickstart',
        load=Load.CLOCK, after=("program",), uses=PROGRAM, tools=("node",), job="typescript",
        paths=(*TYPESCRIPT_SDK, "docs/learning/typescript.md", "docs/learning/getting-started.md"),
    ),
    gate(
        "rust-workflows",
        "the scenarios of jobs in Rust",
        '.ci/tool programs.workflows "$examples/workflows"',
        load=Load.CLOCK, after=("build",), uses=("funk-cluster",), paths=("cluster/examples/workflows.rs", PROGRAMS), job="drills",
    ),
    gate(
        "behaviours",
        "one table of what programs get by default, in Rust and with seven frameworks, through a release and its rollback",
        '.ci/tool behaviours "$funk" --rust "$examples/behaviours"',
        load=Load.CLOCK, after=("build",), uses=(*PROGRAM, "funk-cluster"), paths=(*BEHAVIOURS, *PYTHON_SDK, *TYPESCRIPT_SDK, JOB_MODEL),
        tools=("node",), job="drills",
    ),
    gate(
        "python-model",
        "pinned and generated jobs in Python follow the model, through an outage and a deployment",
        '.ci/tool jobs python "$funk" --count 5 --spans',
        load=Load.CLOCK, after=("program",), uses=PROGRAM, paths=(*PYTHON_SDK, JOB_MODEL), job="python",
    ),
    gate(
        "typescript-model",
        "the same in TypeScript",
        '.ci/tool jobs typescript "$funk" --count 5 --spans',
        load=Load.CLOCK, after=("program",), uses=PROGRAM, paths=(*TYPESCRIPT_SDK, JOB_MODEL), tools=("node",), job="typescript",
    ),
    gate(
        "rust-model",
        "the same in Rust, in the simulator: through faults and a rollout, and through planned moves",
        """.ci/tool jobs rust "$examples/generated_jobs" --count 15
        .ci/tool jobs rust "$examples/generated_jobs" --count 5 --moves --spans""",
        load=Load.PROCESSOR, after=("build",), uses=("funk-cluster",), paths=(RUST_INTERPRETER, JOB_MODEL), job="seeds",
    ),

    gate("format", "rustfmt", "cargo fmt --all --check", load=Load.PROCESSOR, scans=("*.rs", "*rustfmt.toml"), job="lints"),
    gate(
        "links",
        "the links, rule numbers and examples of the manual",
        """.ci/tool site.references
        .ci/tool site.excerpts""",
        load=Load.PROCESSOR, scans=("*",), job="lints",
    ),
    gate(
        "mutant-table",
        "every deliberate fault names a check that catches it",
        ".ci/tool mutants --check-table",
        load=Load.PROCESSOR, paths=(".ci/mutants.txt", "testing/suites/mutants.py"), scans=("*/mutants.rs",), job="lints",
    ),
    gate(
        "features",
        "all packages select the same features, so they share one build",
        ".ci/tool features",
        load=Load.PROCESSOR, paths=("testing/suites/features.py",), scans=("*Cargo.*",), job="lints",
    ),
    gate(
        "runner",
        "the tests of this table, and of the selection and scheduling of checks",
        ".ci/tool runner.tests",
        load=Load.PROCESSOR, scans=("*.rs", ".ci/*", "testing/suites/*", ".github/*"), job="lints",
    ),
    gate(
        "python-lints",
        "ruff and mypy for the scripts",
        ".ci/tool lint python",
        load=Load.PROCESSOR, paths=("testing/suites/linters",), scans=("*.py", "*pyproject.toml", "*ruff.toml", ".ci/book"), job="lints",
    ),
    gate(
        "javascript-lints",
        "ESLint and tsc",
        ".ci/tool lint javascript",
        load=Load.PROCESSOR, paths=("testing/suites/linters", "sdk/typescript"), scans=("*.js", "*.[cm]js", "*.ts", "*.cts"),
        tools=("node",), job="lints",
    ),
    gate(
        "python-types",
        "mypy and pyright for the Python SDK, its examples, and planted mistakes",
        '.ci/tool sdks.python "$funk" types',
        load=Load.PROCESSOR, paths=(*PYTHON_SDK, "examples/python", "testing/suites/behaviours/programs", "testing/suites/traces/programs"), tools=("node",), job="python",
    ),
    gate(
        "typescript-types",
        "tsc for the tests of the TypeScript SDK, and planted mistakes",
        '.ci/tool sdks.typescript "$funk" types',
        load=Load.PROCESSOR, paths=TYPESCRIPT_SDK, tools=("node",), job="typescript",
    ),
    gate(
        "site",
        "the site, with the references of the crates and of both SDKs, and its links",
        ".ci/book build",
        load=Load.PROCESSOR, after=("rustdoc",), uses=(*PROGRAM, *LIBRARIES), tools=("node", "mdbook"), job="lints",
        paths=(*MANUAL, *PYTHON_SDK, *TYPESCRIPT_SDK, ".ci/book", "testing/suites/site", "testing/suites/linters"), scans=("*.md",),
    ),
]

FULL_VARIABLES = {
    "FUNK_FIRST_SEED": "where the new seeds start (default: random; it is printed)",
    "FUNK_TCP_SEEDS": "seeds of whole nodes over the simulator's transport (default: 300)",
    "FUNK_QUIC_SEEDS": "seeds of whole nodes over QUIC (default: 100)",
    "FUNK_ENGINE_SEEDS": "seeds of the engine simulator (default: 1600)",
    "FUNK_ROLLOUT_SEEDS": "seeds of the rollout swarm (default: 200)",
    "FUNK_ENTITY_COUNT": "seeds with entities, a fifth of them over QUIC (default: 1000)",
    "FUNK_FUZZ_SECONDS": "time for each fuzz target (default: 30)",
    "FUNK_RELEASED_PROGRAM": "`funk` of the last release (default: built from git)",
    "FUNK_OPTIMISED_PROGRAM": "an optimised `funk` with the feature s3, for the checks that need one (default: built from this tree)",
}
INTEGRATIONS = "--package funk-example-grpc --package funk-example-opentelemetry"
# For tests that must not skip themselves.
STRICT_TESTS = f"CI=true {TESTS}"
UPGRADE_TESTS = f"""{STRICT_TESTS} --test process_faults -- --ignored --nocapture upgrade::
{STRICT_TESTS} --test program -- --ignored --nocapture upgrade::"""

FULL = [
    build(
        "optimised",
        "builds the optimised `funk`, for checks that depend on its speed",
        """[ -n "${FUNK_OPTIMISED_PROGRAM:-}" ] || cargo build --quiet --release --locked --package funk-cli --features s3
        program=$(realpath "${FUNK_OPTIMISED_PROGRAM:-$CARGO_TARGET_DIR/release/funk}")
        "$program" --version
        mkdir -p "$(dirname "$optimised")"
        ln -sf "$program" "$optimised" """,
    ),
    build(
        "released",
        "builds `funk` of the last release",
        """program=$(realpath "${FUNK_RELEASED_PROGRAM:-$(.ci/tool released_program)}")
        "$program" --version
        mkdir -p "$(dirname "$released")"
        ln -sf "$program" "$released" """,
    ),
    build(
        "simulator",
        "builds `sim` for long runs of seeds",
        "cargo build --quiet --locked --profile sim --package funk-sim-tests --features silent",
    ),

    full(
        "scripts",
        "the workflows for GitHub with actionlint; the shell scripts and the commands of this table with shellcheck",
        """actionlint .github/workflows/*.yml
        shellcheck .ci/{full,run,rustc-with-mutants} cli/profiled fuzz/run
        .ci/tool runner.shellcheck""",
        load=Load.PROCESSOR, paths=(".github", "cli/profiled", "fuzz/run"), scans=(".ci/*",), tools=("actionlint", "shellcheck"),
    ),
    full(
        "dependencies",
        "licences and duplicate versions",
        "cargo-deny --workspace --locked check licenses bans",
        load=Load.PROCESSOR, paths=("deny.toml",), scans=("*Cargo.*",), tools=("cargo-deny",),
    ),
    full(
        "book",
        "the site in Chromium: search, tabs, navigation and the references; the documentation of the crates that are not published",
        f""".ci/book rustdoc build browser
        {RUSTDOC}""",
        load=Load.CLOCK, paths=(*MANUAL, "testing/suites/site"), tests=TESTED, tools=("chromium", "node", "mdbook"),
    ),
    full(
        "getting-started",
        "the commands of *Getting started* and *A first workflow*, word for word, in each language",
        """.ci/tool site.getting_started "$funk" --shop "$examples/shop"
        .ci/tool site.first_workflow "$funk" --shop "$examples/first_workflow" """,
        load=Load.CLOCK, after=("build",), uses=(*PROGRAM, "funk-cluster"), tools=("node", "curl"),
        paths=(
            "docs/learning/getting-started.md", "docs/learning/first-workflow.md", "README.md", "cluster/examples/shop.rs",
            "cluster/examples/first_workflow.rs", "sdk/python", "sdk/typescript",
        ),
    ),
    full(
        "deploy",
        "the files for Kubernetes and systemd; each SDK's shop with the flags, users and mounts of the sidecar manifests",
        """.ci/tool deploy
        .ci/tool sdks.python "$funk" pods
        .ci/tool sdks.typescript "$funk" pods""",
        load=Load.CLOCK, after=("program",), uses=PROGRAM, tools=("systemd-analyze", "ip", "node", "postgresql"), needs_root=True,
        paths=("deploy", "testing/suites/deploy.py", PROGRAMS, *PYTHON_SDK, *TYPESCRIPT_SDK, "examples/python/shop", "examples/typescript"),
    ),
    full(
        "total-loss",
        "the commands in the manifests of deploy/ under load: install, rehearse, lose everything and restore, while the backup job and the archivers run",
        '.ci/tool sdks.python "$funk" total-loss',
        load=Load.CLOCK, after=("program",), uses=PROGRAM, tools=("ip", "postgresql"), needs_root=True,
        paths=("deploy", PROGRAMS, *PYTHON_SDK, "examples/python/shop"),
    ),
    full(
        "monitoring",
        "the alerts' test cases; every query of the dashboard and the alerts finds data in a real Prometheus",
        '.ci/tool monitoring "$funk"',
        load=Load.CLOCK, after=("program",), uses=PROGRAM, tools=("prometheus", "promtool"),
        paths=("docs/operating/monitoring", "docs/operating/health.md", "testing/suites/monitoring.py"),
    ),
    full(
        "demo",
        "the demo, for 15 s",
        '"$funk" demo --seconds 15 --seed "$seed" --json',
        load=Load.CLOCK, after=("program",), uses=PROGRAM,
    ),
    full(
        "programs",
        "unmodified servers with grpcio, MCP, express-session, Socket.IO, gunicorn, Hocuspocus, Flask and Starlette behind three proxies",
        # One check compares the latency with that of nginx.
        '.ci/tool programs "$optimised"',
        load=Load.IDLE, after=("optimised",), uses=PROGRAM, paths=(PROGRAMS,), tools=("nginx", "node"),
    ),
    full(
        "integrations",
        "lints and tests of the examples with gRPC and OpenTelemetry",
        f"""{CLIPPY} --all-targets {INTEGRATIONS} -- -D warnings
        {RUSTDOC} {INTEGRATIONS}
        {STRICT_TESTS} {INTEGRATIONS}""",
        load=Load.IDLE, tests=("funk-example-grpc", "funk-example-opentelemetry"),
    ),
    full(
        "benchmarks",
        "lints, and a few turns of every benchmark and of `sim speed`",
        f"""{CLIPPY} --all-targets --package funk-benches --package funk-sim-tests --features speed -- -D warnings
        cargo run --quiet --locked --package funk-benches -- --quick --program "$funk"
        {TESTS} --count 3 --package funk-sim-tests --features speed --test simulations -- speed::""",
        load=Load.IDLE, after=("build",), uses=PROGRAM, tests=("funk-benches", *SIMULATOR), paths=("sdk", "examples/python/rooms.py"),
        tools=("nginx", "wrk", "perf", "postgresql", "node"), node_version=22,
    ),
    full(
        "python-versions",
        "the Python SDK's values, calls and frameworks on the oldest and the newest supported Python",
        '.ci/tool sdks.python "$funk" versions',
        load=Load.CLOCK, after=("program",), uses=PROGRAM, paths=PYTHON_SDK,
    ),
    full(
        "node-versions",
        "the TypeScript SDK's values, calls and frameworks on the oldest and the newest supported Node",
        '.ci/tool sdks.typescript "$funk" versions',
        load=Load.CLOCK, after=("program",), uses=PROGRAM, paths=TYPESCRIPT_SDK, tools=("node",),
    ),
    full(
        "examples",
        "the examples of both SDKs under `funk dev --chaos`; LangGraph through a kill of all nodes; Next.js, Bun and Hono",
        """.ci/tool sdks.python "$funk" examples
        .ci/tool sdks.typescript "$funk" examples servers""",
        load=Load.CLOCK, after=("program",), uses=PROGRAM, tools=("postgresql", "node"),
        paths=(*PYTHON_SDK, *TYPESCRIPT_SDK, "examples/python", "examples/javascript", "examples/typescript"),
    ),
    full(
        "workflows",
        "the scenarios of jobs in all three languages, and billing flows and agents through kills and restarts, on each store",
        """export FUNK_FIRST_SEED=$seed
        for store in env ".ci/tool programs.with_postgresql"; do
            $store .ci/tool programs.workflows --chaos "$examples/workflows"
            $store .ci/tool sdks.python "$funk" workflows --chaos
            $store .ci/tool sdks.typescript "$funk" workflows --chaos
        done""",
        load=Load.CLOCK, after=("build",), uses=PROGRAM, tools=("postgresql", "node"),
        paths=(*PYTHON_SDK, *TYPESCRIPT_SDK, PROGRAMS, "cluster/examples/workflows.rs"),
    ),
    full(
        "simulated-jobs",
        "5,000 generated jobs in Rust follow the model through faults and rollouts, and 500 through planned moves",
        """export FUNK_FIRST_SEED=$seed
        .ci/tool jobs rust "$examples/generated_jobs" --count 5000
        .ci/tool jobs rust "$examples/generated_jobs" --count 500 --moves""",
        load=Load.PROCESSOR, after=("build",), uses=("funk-cluster",), paths=(RUST_INTERPRETER, JOB_MODEL),
    ),
    full(
        "generated-jobs",
        "500 generated jobs with each SDK follow the model through kills and rolling restarts",
        """export FUNK_FIRST_SEED=$seed
        .ci/tool jobs python "$funk" --count 500 --chaos
        .ci/tool jobs typescript "$funk" --count 500 --chaos""",
        load=Load.CLOCK, after=("program",), uses=PROGRAM, paths=(*PYTHON_SDK, *TYPESCRIPT_SDK, JOB_MODEL), tools=("node",),
    ),
    full(
        "upgraded-jobs",
        "generated jobs that the last release has begun follow the model after an upgrade, with its SDKs and with today's",
        """export FUNK_FIRST_SEED=$seed
        for language in python typescript; do
            .ci/tool jobs $language "$funk" --count 100 --upgrade-from "$released"
            .ci/tool jobs $language "$funk" --count 100 --upgrade-from "$released" --released-sdk
        done""",
        load=Load.CLOCK, after=("program", "released"), uses=PROGRAM, paths=(*PYTHON_SDK, *TYPESCRIPT_SDK, JOB_MODEL), tools=("node",),
    ),
    full(
        "resumed-jobs",
        "10,000 failed jobs are resumed while nodes and the command are killed; each charges once and ships once",
        '.ci/tool jobs.resuming "$optimised"',
        load=Load.CLOCK, after=("optimised",), uses=PROGRAM, paths=(*TYPESCRIPT_SDK, JOB_MODEL), tools=("node",),
    ),
    full(
        "step-limits",
        "a provider sees the limit of the mail example in each language: through faults, and at least 90 % of it under a backlog",
        """.ci/tool step_limits python "$optimised"
        .ci/tool step_limits typescript "$optimised"
        .ci/tool step_limits rust "$examples/mail" """,
        load=Load.IDLE, after=("build", "optimised"), uses=(*PROGRAM, "funk-cluster"), tools=("node",),
        paths=("testing/suites/step_limits", *PYTHON_SDK, *TYPESCRIPT_SDK, "examples/python/mail", "examples/typescript", "cluster/examples/mail.rs"),
    ),
    full(
        "letters",
        "a parent of 1,000 children is exact in each language: through faults, and when it is cancelled, deleted or restored",
        """.ci/tool step_limits.letters python "$optimised"
        .ci/tool step_limits.letters typescript "$optimised"
        .ci/tool step_limits.letters rust "$optimised" --example "$examples/letters" """,
        load=Load.CLOCK, after=("build", "optimised"), uses=(*PROGRAM, "funk-cluster"), tools=("node",),
        paths=("testing/suites/step_limits", *PYTHON_SDK, *TYPESCRIPT_SDK, "examples/python/mail", "examples/typescript", "cluster/examples/letters.rs"),
    ),
    full(
        "traces",
        "with the manual's set-up in each language, one trace leads from a request to the steps of a child, across a kill; the timelines of those jobs",
        """.ci/tool traces python "$funk"
        .ci/tool traces typescript "$funk"
        cargo build --quiet --locked --package funk-example-opentelemetry --example traced
        .ci/tool traces rust "$funk" --example "$examples/traced" """,
        load=Load.CLOCK, after=("build",), uses=(*PROGRAM, "funk-example-opentelemetry"), tools=("node",),
        paths=("testing/suites/traces", *PYTHON_SDK, *TYPESCRIPT_SDK, "docs/operating/traces.md"),
    ),
    full(
        "console",
        "the console in Chromium, on both stores: changes reach exactly the jobs that were shown; commands in four shells; its views, its guards, and an outage",
        '.ci/tool console "$funk" test postgresql',
        load=Load.CLOCK, after=("program",), uses=PROGRAM, paths=(*TYPESCRIPT_SDK, "testing/suites/console"),
        tools=("chromium", "node", "postgresql", "dash", "zsh", "fish"),
    ),
    full(
        "console-speed",
        "with a million entities and 100,000 waiting jobs, each view of the console appears within a second, and costs less than 1 % of a core",
        '.ci/tool console.benchmark "$optimised"',
        load=Load.IDLE, after=("optimised",), uses=PROGRAM, paths=("testing/suites/console",), tools=("chromium", "node"),
    ),
    full(
        "job-faults",
        "the model of jobs catches a deliberate fault of each of its promises",
        """.ci/tool mutants --build-program
        .ci/tool jobs.faults "$CARGO_TARGET_DIR/mutants/debug/funk" """,
        load=Load.IDLE, uses=PROGRAM, paths=(*TYPESCRIPT_SDK, JOB_MODEL, ".ci/rustc-with-mutants"), tools=("node",),
    ),
    full(
        "sdks",
        "the last release's SDKs pass their tests behind today's proxy",
        '.ci/tool sdks.released "$funk" proxy',
        load=Load.CLOCK, after=("program",), uses=PROGRAM, paths=(*PYTHON_SDK, *TYPESCRIPT_SDK), tools=("node",),
    ),
    full(
        "backups",
        "the commands of docs/operating/backups.md under load: back up, lose everything, restore, move to PostgreSQL",
        'FUNK_FIRST_SEED=$seed .ci/tool programs.drill "$funk"',
        load=Load.CLOCK, after=("program",), uses=PROGRAM, paths=(PROGRAMS, "docs/operating/backups.md"), tools=("postgresql",),
    ),
    full(
        "archive",
        "restores to random times from MinIO, on each store, through kills, a copy, stepped clocks, 503 and total losses; the speed of a restore",
        """FUNK_FIRST_SEED=$seed .ci/tool programs.archive "$optimised"
        .ci/tool programs.archive_speed "$optimised" --megabytes 100 --changes 36000""",
        load=Load.IDLE, after=("optimised",), uses=PROGRAM, paths=(PROGRAMS,), tools=("postgresql", "minio"),
    ),
    full(
        "upgrade",
        "a rolling upgrade from the last release under load, and back: of nodes, of proxies with each store, and of both SDKs",
        f"""export FUNK_RELEASED_PROGRAM=$released
        {UPGRADE_TESTS}
        .ci/tool sdks.released "$funk" upgrade""",
        load=Load.CLOCK, after=("build", "released"), tests=PROGRAM, paths=(*PYTHON_SDK, *TYPESCRIPT_SDK, PROGRAMS),
        tools=("postgresql", "node"),
    ),
    full(
        "properties",
        "the gate's tests that make random choices, with a new seed: property tests, faults of processes, and the tests of both SDKs",
        f"""PROPTEST_RNG_SEED=$seed {TESTS} --test funk --test brute_force --test http -- --include-ignored --skip long_ --skip steady::
        PROPTEST_RNG_SEED=$seed {TESTS} --package funk-state --lib -- --include-ignored
        FUNK_SIM_SEEDS=$seed..$((seed + 100)) {TESTS} --count 1 --test cluster -- {TUTORIAL_TEST}
        export FUNK_FIRST_SEED=$seed
        {TESTS} --test process_faults --test program -- --include-ignored kill_loop:: garbage:: console:: dev::chaos::
        .ci/tool sdks.python "$funk" tests
        .ci/tool sdks.typescript "$funk" tests""",
        load=Load.CLOCK, after=("build",), tests=TESTED, paths=(*PYTHON_SDK, *TYPESCRIPT_SDK), tools=("chromium", "node"),
    ),
    full(
        "seeds",
        "more fixed seeds than the gate, and new seeds of both simulators, over both transports; determinism",
        f"""trap 'failed=1' ERR
        set +e
        {TESTS} --count 2 --package funk --lib -- --ignored ::long_
        FUNK_SEEDS=0..1000 {TESTS} --count 1 --test simulations -- --ignored random_schedules_hold
        "$fast_sim" run --seeds 16..36 --jobs "$cores"
        "$fast_sim" run --seeds 4..8 --jobs "$cores" --transport quic
        # Two voters take turns as the leader while a third catches up (R12).
        "$fast_sim" replay 872554713 --transport quic --quiet
        "$fast_sim" check-determinism --seeds 2
        "$fast_sim" engine run "$seed..$((seed + ${{FUNK_ENGINE_SEEDS:-1600}}))" --threads "$cores"
        "$fast_sim" run --seeds "$seed..$((seed + ${{FUNK_ROLLOUT_SEEDS:-200}}))" --jobs "$cores" --scenario rollouts
        quic=$((seed + ${{FUNK_TCP_SEEDS:-300}}))
        "$fast_sim" run --seeds "$seed..$quic" --jobs "$cores" --require-reached
        "$fast_sim" run --seeds "$quic..$((quic + ${{FUNK_QUIC_SEEDS:-100}}))" --jobs "$cores" --transport quic
        exit "${{failed:-0}}" """,
        load=Load.PROCESSOR, after=("build", "simulator"), tests=("funk", *SIMULATOR),
    ),
    full(
        "entities",
        "more fixed seeds and new seeds with entities",
        """count=${FUNK_ENTITY_COUNT:-1000}
        quic=$((seed + count * 4 / 5))
        "$fast_sim" run --entities --seeds 12..25 --jobs "$cores"
        "$fast_sim" run --entities --seeds 28..30 --jobs "$cores" --transport quic
        # A discard on an owner that lags behind (E26), and a job's task on an owner without a lease (E19).
        "$fast_sim" replay --entities 2281 --quiet
        "$fast_sim" replay --entities 2662 --quiet
        # An import that begins before all nodes know that a full disk has been freed.
        "$fast_sim" replay --entities 900289 --quiet
        # Random errors of the store that prevent a claim for 2 s (I14).
        "$fast_sim" replay --entities 900638 --quiet
        # `funk recover` ends the timeline of the feed (H5).
        "$fast_sim" replay --entities 196 --quiet
        # A new leader searches for the end of a lagging voter's log (R11).
        "$fast_sim" replay --entities 835903731 --quiet
        # The timers of an outage become due together, and the recovery waits for them (I8).
        "$fast_sim" replay --entities 835903890 --quiet
        # Two voters take turns as the leader while a third receives the entities (R12).
        "$fast_sim" replay --entities 230 --drill voter-behind --transport quic --quiet
        # The log's fsync fails at the end of a transfer, when raft waits for no write (I8).
        "$fast_sim" replay --entities 290345139 --quiet
        # A voter campaigns while it is being removed, so only the leader's engine sees its term (L6a).
        "$fast_sim" replay --entities 334296736 --quiet
        "$fast_sim" check-determinism --entities --from "$seed" --seeds 4
        "$fast_sim" run --entities --seeds "$seed..$quic" --jobs "$cores" --require-reached
        "$fast_sim" run --entities --seeds "$quic..$((seed + count))" --jobs "$cores" --transport quic""",
        load=Load.PROCESSOR, after=("simulator",), uses=SIMULATOR,
    ),
    full(
        "large-models",
        "the models of leases and fences hold within larger bounds, and 1,000 seeds of the engine follow the model of leases",
        f"{TESTS} --count 2 --test model -- --ignored --nocapture long_",
        load=Load.PROCESSOR, after=("build",), tests=MODEL,
    ),
    full(
        "increments",
        "100,000 increments of one key and of 1,000 through faults of processes, on each store",
        f"FUNK_INCREMENTS=100000 {STRICT_TESTS} --count 2 --test state -- --include-ignored --nocapture --test-threads 1 processes::increments",
        load=Load.CLOCK, after=("build",), tests=("funk-state",), tools=("postgresql",),
    ),
    full(
        "app",
        "`sim::check` finds ten planted bugs in a few seeds each, and 300 seeds hold without them",
        f"{TESTS} --count 4 --test cluster -- --ignored --nocapture --test-threads 1 --skip invoices:: planted_bugs::long_",
        load=Load.PROCESSOR, after=("build",), tests=("funk-cluster",),
    ),
    full(
        "service",
        "`sim::check_service` finds 18 planted bugs of three services in a few seeds each; 300 seeds hold without them, and for the example of `Runner`",
        f"""{TESTS} --count 6 --test cluster -- --ignored --nocapture --test-threads 1 invoices::planted_bugs::long_ desk::long_ statements::long_
        {TESTS} --count 1 --test simulated -- --ignored --nocapture programs::long_""",
        load=Load.PROCESSOR, after=("build",), tests=("funk-cluster", "funk-core-tests"),
    ),
    full(
        "proxy",
        "the longest tests of the proxy, such as the Python example through faults on each store, and 10,000 WebSockets",
        # Unoptimised, closing 10,000 WebSockets takes about 3 s of processor time, so a busy machine misses `drain_timeout`.
        f"""{STRICT_TESTS} --test program -- --ignored --nocapture --test-threads 1 ::long_ --skip streams::many::
        FUNK_TEST_PROGRAM=$optimised {STRICT_TESTS} --test program -- --ignored --nocapture streams::many::long_""",
        load=Load.IDLE, after=("build", "optimised"), tests=PROGRAM, paths=EXAMPLES_BEHIND_THE_PROXY, tools=("postgresql", "node"),
    ),
    full(
        "store",
        "the default store is filled, and a node is replaced under writes while the leader is killed; checks on small disks",
        """.ci/tool store "$optimised"
        .ci/tool store "$optimised" --small-disks""",
        load=Load.IDLE, after=("optimised",), uses=PROGRAM, paths=("testing/suites/store",), tools=("ip", "tc"), needs_root=True,
    ),
    full(
        "partitions",
        "three proxies and a gateway stay linearisable and available through cuts, a slow link and kills, on each store; deliberate faults show",
        """export FUNK_FIRST_SEED=$seed
        .ci/tool partitions.tests
        .ci/tool partitions "$optimised"
        .ci/tool mutants --build-program
        faulty=$CARGO_TARGET_DIR/mutants/debug/funk
        .ci/tool partitions "$faulty" --fault responds-before-commit --store log --only one-way-cut two-way-cut cut-from-members
        .ci/tool partitions "$faulty" --fault receipts-ignored --store postgresql --only kill-leader""",
        load=Load.IDLE, after=("optimised",), uses=PROGRAM, paths=("testing/suites/partitions", *PYTHON_SDK, ".ci/rustc-with-mutants"),
        tools=("ip", "nft", "tc", "postgresql"), needs_root=True,
    ),
    full(
        "load",
        "on default settings, pauses and kills fail no request, an overloaded program keeps serving, and background work and requests share a node",
        """cargo build --quiet --profile dist --locked --package funk-cli --package funk-benches
        .ci/tool load "$CARGO_TARGET_DIR/dist/funk" --benches "$CARGO_TARGET_DIR/dist/benches" """,
        load=Load.IDLE, uses=(*PROGRAM, "funk-benches"), paths=("testing/suites/load", *TYPESCRIPT_SDK), tools=("node", "postgresql"),
    ),
    full(
        "mutants",
        "every deliberate fault is caught, and the ordinary programs contain none",
        '.ci/tool mutants --absent-from "$funk" --absent-from "$sim"',
        load=Load.IDLE, after=("build",), tests=TESTED, paths=(".ci/mutants.txt", "testing/suites/mutants.py", ".ci/rustc-with-mutants"),
        tools=TOOLS_OF_TESTS, needs_root=True,
    ),
    full(
        "model-faults",
        "with deliberate faults, the real engine takes steps that the model of leases does not allow",
        ".ci/tool mutants --test funk-model/model deliberate_faults_of_the_engine_break_the_model",
        load=Load.IDLE, tests=MODEL, paths=("testing/suites/mutants.py", ".ci/rustc-with-mutants"),
    ),
    full(
        "packages",
        "the crates and both SDKs install from local registries and run, and so does a git dependency",
        """.ci/tool release.outside
        folder=$(mktemp -d)
        trap 'rm -rf "$folder"' EXIT
        .ci/tool release.sdks "$optimised" https://example.org/funk "$folder" """,
        load=Load.IDLE, after=("optimised",), tests=TESTED, tools=("node", "curl"),
        paths=("testing/suites/release", "sdk", "README.md", "docs/learning"),
    ),
    full(
        "newest",
        "an outside project with the newest dependencies runs the tutorial's simulations and the tests of false passes",
        ".ci/tool release.newest",
        load=Load.PROCESSOR, tests=("funk-cluster",), paths=("testing/suites/release", "docs/learning/tutorial.md"),
    ),
    full(
        "platforms",
        "`cargo check` of the program for macOS; three proxies for Linux on Arm keep their state through kills, under QEMU",
        ".ci/tool platforms",
        load=Load.IDLE, uses=PROGRAM, paths=("testing/suites/platforms.py", PROGRAMS), tools=("aarch64-linux-gnu-gcc", "qemu-aarch64"),
    ),
    full(
        "released-manual",
        "the programs of the last release's manual build and run on this tree, after the changelog's upgrade steps and nothing else",
        '.ci/tool released_manual "$funk"',
        load=Load.CLOCK, after=("build",), uses=(*PROGRAM, *LIBRARIES), tools=("node",),
        paths=("testing/suites/released_manual", "CHANGELOG.md", *PYTHON_SDK, *TYPESCRIPT_SDK),
    ),
    full(
        "fuzz",
        "every fuzz target, with cargo-fuzz; a longer search for ambiguous keys",
        f"""{TESTS} --count 1 --test keys -- --ignored long_
        cargo fuzz --version || cargo install --quiet cargo-fuzz --locked --version 0.13.2 --debug
        toolchain=nightly
        cargo +nightly --version || toolchain=$(rustup show active-toolchain | cut -d ' ' -f 1)
        FUZZ_TOOLCHAIN=$toolchain CARGO_TARGET_DIR=$CARGO_TARGET_DIR/fuzz CARGO_TERM_QUIET=true fuzz/run "${{FUNK_FUZZ_SECONDS:-30}}" """,
        load=Load.IDLE, tests=("funk-fuzz",),
    ),
]

TABLE = (*GATE, *FULL)
