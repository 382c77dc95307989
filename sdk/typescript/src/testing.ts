/**
 * A real cluster for tests, with any test runner: a thin wrapper of `funk dev --json`.
 *
 * @module funk-cluster/testing
 */
import { execFile, spawn } from 'node:child_process';
import { mkdtemp, readFile, rm } from 'node:fs/promises';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';
import { Client, FunkError } from './client.js';
import native from './program.cjs';
import { address, checkName, operation, request, type Reply } from './protocol.js';

const MAX_LOG_CHARACTERS = 64 << 10;
const SKIP_TIMEOUT_MS = 30_000;
/** How long a helper waits for a key's next owner. */
const FAILOVER_TIMEOUT_MS = 60_000;
/** A frozen node never responds. This is above the default of `--lock-timeout`, for which a request may wait for its key. */
const NODE_TIMEOUT_MS = 35_000;
/** A node responds with these if it does not own the key, or has lost it during the transaction. */
const FAILOVER_STATUSES = [410, 412, 421, 502, 503, 504];
const POLL_INTERVAL_MS = 100;
const LISTING_TIMEOUT_MS = 10_000;

/** What `Cluster.start` runs. */
export interface ClusterOptions {
  /** The program and its arguments. It must listen on `PORT`. */
  command: string[];
  /** For `funk dev` and the proxy, such as `['--key', 'path:1']`. */
  flags?: string[];
  /** The number of nodes: 1 by default. */
  nodes?: number;
  /** The program's working directory. */
  cwd?: string | URL;
  /** Added to this process's environment. */
  env?: Record<string, string>;
}

/** The state of a cluster's nodes, and the progress of `--chaos`. */
export interface Status {
  /** How many faults `--chaos` has caused. */
  faults: number;
  /** How many rounds `--chaos` has completed. Each kills every node. */
  rounds: number;
  /** All nodes, whether they run or not. */
  nodes: { name: string; state: string; url: string; state_url_file?: string }[];
}

/** Runs operations in one transaction, and returns their replies. */
type Batch = (...operations: string[]) => Promise<Reply[]>;

const COMMIT = operation('POST', '/commit');
const ROLLBACK = operation('POST', '/rollback');

/** Errors of connections and files have a `code`. */
const isFailover = (error: unknown) => (error instanceof FunkError ? FAILOVER_STATUSES.includes(error.status) : error instanceof Error && 'code' in error);

/** The jobs that have left signals unread, as lines of JSON. There are none if the test has stopped the majority of the nodes. */
async function listUnread(consoleUrl: string, options: Pick<ClusterOptions, 'cwd' | 'env'>, round: number): Promise<string[]> {
  const response = await fetch(`${consoleUrl}/status`, { signal: AbortSignal.timeout(LISTING_TIMEOUT_MS) });
  const { cluster, nodes } = (await response.json()) as { cluster: string; nodes: { state: string; connect: string | null }[] };
  const running = nodes.filter(({ state, connect }) => state === 'running' && connect);
  if (running.length <= nodes.length / 2) return [];
  const parameters = ['state', 'jobs', '--state', 'unread', '--json', '--cluster', cluster, '--connect', String(running[round % running.length]?.connect)];
  const { stdout } = await promisify(execFile)(native.findProgram() ?? 'funk', parameters, { ...options, timeout: LISTING_TIMEOUT_MS });
  return stdout.split('\n').filter(Boolean);
}

/** Fails if jobs of strict kinds have left signals unread. */
async function checkSignals(consoleUrl: string, options: Pick<ClusterOptions, 'cwd' | 'env'> = {}): Promise<void> {
  let lines: string[] | undefined;
  for (let round = 0, deadline = performance.now() + FAILOVER_TIMEOUT_MS; !lines; round++) {
    try {
      lines = await listUnread(consoleUrl, options, round);
    } catch (error) {
      // Only a command that has run can have failed because of a failover.
      const hasRun = error instanceof Error && 'killed' in error;
      if (!hasRun || performance.now() >= deadline) return console.warn(`the check for unread signals has failed: ${String(error)}`);
      await sleep(POLL_INTERVAL_MS);
    }
  }
  const unread = lines.filter((line) => (JSON.parse(line) as { reported?: boolean }).reported);
  if (unread.length > 0) throw new Error(`jobs have left signals unread; handle them with onUnread(), or take them with takeUnreadSignals():\n${unread.join('\n')}`);
}

/**
 * A local cluster of real processes, for tests.
 *
 * It runs `funk dev`, and works with any test runner, Jest included. It finds the program in `FUNK_PROGRAM`, in its package, or on the `PATH`.
 * `kill`, `restart`, `pause` and `resume` act on all nodes unless you name one. The other methods wait for a failover.
 */
export class Cluster {
  /** A client for `url`. */
  readonly client: Client;

  private constructor(
    /** The address in front of all nodes. */
    readonly url: string,
    /** The URL of the console. It contains the console's token. */
    readonly console: string,
    /**
     * Ends the processes that `start` has started, and deletes their data. Call it in `after` or `afterAll`, or use `await using`.
     *
     * It rejects if a job of a kind with `strictJobs` has left a signal unread, and nothing has taken that. After `attach` it only checks this.
     */
    readonly stop: () => Promise<void> = () => checkSignals(console),
    /** The last output of the processes that `start` has started. */
    readonly logs: () => string = () => '',
  ) {
    this.client = new Client(url);
  }

  /** Starts nodes on free ports with temporary data, and returns once they serve. */
  static async start({ command, flags = [], nodes = 1, cwd, env }: ClusterOptions): Promise<Cluster> {
    const data = await mkdtemp(join(tmpdir(), 'funk-test-'));
    const parameters = ['dev', '--json', '--nodes', String(nodes), '--http', '127.0.0.1:0', '--data-dir', data, ...flags, '--', ...command];
    const options = { cwd, env: { ...process.env, ...env } as Record<string, string> };
    const child = spawn(native.findProgram() ?? 'funk', parameters, { ...options, stdio: ['ignore', 'pipe', 'pipe'] });
    let logs = '';
    child.stderr.setEncoding('utf8').on('data', (chunk: string) => (logs = (logs + chunk).slice(-MAX_LOG_CHARACTERS)));
    child.on('error', (error) => (logs += native.explain(error, cwd)));
    const closed = new Promise<void>((resolve) => child.on('close', () => resolve()));
    const terminate = () => child.kill();
    process.on('exit', terminate);

    async function stop() {
      process.off('exit', terminate);
      terminate();
      await closed;
      await rm(data, { recursive: true, force: true });
    }

    function checkAndStop(console: string) {
      const isRunning = !child.killed && child.exitCode === null && child.signalCode === null;
      return isRunning ? checkSignals(console, options).finally(stop) : stop();
    }

    const ready = new Promise<Cluster>((resolve) => {
      createInterface(child.stdout).on('line', (line) => {
        const { event, url, console } = JSON.parse(line) as Record<'event' | 'url' | 'console', string>;
        if (event === 'ready') resolve(new Cluster(url, console, () => checkAndStop(console), () => logs));
      });
    });
    const cluster = await Promise.race([ready, closed]);
    if (cluster) return cluster;
    await stop();
    throw new Error(`funk dev did not start:\n${logs}`);
  }

  /** The cluster of the `funk dev --test` that runs this process. */
  static attach(): Cluster {
    const { FUNK_URL, FUNK_CONSOLE } = process.env;
    if (!FUNK_URL || !FUNK_CONSOLE) throw new Error('FUNK_URL or FUNK_CONSOLE is not set; run this test with "funk dev --test"');
    return new Cluster(FUNK_URL, FUNK_CONSOLE);
  }

  /** Sends SIGKILL to a node's program and proxy. A response names its node in the header `funk-owner`. */
  kill(node = 'all'): Promise<void> {
    return this.#act(node, 'kill');
  }

  /** Starts a node again, and returns once it serves. One that is running first leaves gracefully. */
  restart(node = 'all'): Promise<void> {
    return this.#act(node, 'restart');
  }

  /** Freezes a node's program and proxy. */
  pause(node = 'all'): Promise<void> {
    return this.#act(node, 'pause');
  }

  /** Lets a paused node continue. */
  resume(node = 'all'): Promise<void> {
    return this.#act(node, 'resume');
  }

  /** Makes a timer due now, and returns once its handler has run. Fails with 404 if the timer is not set. One that repeats stops doing so. */
  async fireTimer(kind: string | { name: string }, key: string, name: string): Promise<void> {
    const timer = `/timers/${checkName(name)}`;
    let due: string | undefined;
    await this.#transact(kind, key, async (batch) => {
      const [found] = await batch(operation('GET', timer));
      const present = found?.status === 200 ? found.text : undefined;
      // If the time has changed since an earlier round, that round's commit has taken effect.
      due ??= present;
      await (present !== undefined && present === due ? batch(operation('PUT', `${timer}?at=${Date.now() / 1000 - 1}`), COMMIT) : batch(ROLLBACK));
    });
    if (due === undefined) throw new FunkError(404, `the entity has no timer ${name}`);
    // A transaction begins after the timers that are due, and its read waits until their changes are durable.
    await this.#transact(kind, key, (batch) => batch(operation('GET', timer), ROLLBACK));
  }

  /**
   * Waits until a job sleeps, waits, backs off or queues for a limit, and lets that time pass. `name` chooses the sleep, wait or step.
   *
   * For a queued step, one period of the limit's rate passes, which refills the rate. The limit's concurrency still applies.
   *
   * The job continues in the background. Fails with 404 if it has ended, or does not wait within 30 s.
   * Pass `name` if nodes fail meanwhile. A retry could otherwise skip the job's next wait too.
   */
  async skipWait(kind: string | { name: string }, key: string, job: string, name?: string): Promise<void> {
    const path = `/jobs/${checkName(job)}`;
    const skip = operation('POST', `${path}/skip${name === undefined ? '' : `/${checkName(name)}`}`);
    // A node may fail after the commit. The job then no longer waits in the next round.
    let hasWaited = false;
    for (let polls = 0; polls < SKIP_TIMEOUT_MS / POLL_INTERVAL_MS; polls++) {
      const exists = await this.#transact(kind, key, async (batch) => {
        const [skipped, found] = await batch(skip, operation('GET', path));
        hasWaited ||= skipped?.status === 204;
        await batch(COMMIT);
        return found?.status !== 404;
      });
      if (hasWaited) return;
      if (!exists) break;
      await sleep(POLL_INTERVAL_MS);
    }
    throw new FunkError(404, `the job ${job} has ended, or does not wait for ${name ?? 'a signal, a time, a retry or a limit'}`);
  }

  /** Runs `work` with a transaction on the entity's owner. After a failover it runs again, on the next owner. */
  async #transact<R>(kind: string | { name: string }, key: string, work: (batch: Batch) => Promise<R>): Promise<R> {
    const entity = address(typeof kind === 'string' ? kind : kind.name, key);
    const post = (url: string, body?: string) => request('POST', url, { body, signal: AbortSignal.timeout(NODE_TIMEOUT_MS) });
    let cause: unknown;
    for (const deadline = performance.now() + FAILOVER_TIMEOUT_MS; performance.now() < deadline; await sleep(POLL_INTERVAL_MS)) {
      for (const { state, state_url_file: file } of (await this.status()).nodes) {
        if (state !== 'running' || !file) continue;
        try {
          const { location } = (await post(`${await readFile(file, 'utf8')}?${entity}`)).headers;
          return await work(async (...operations) => JSON.parse((await post(`${location}/batch`, `[${operations.join()}]`)).text) as Reply[]);
        } catch (error) {
          if (!isFailover(error)) throw error;
          cause = error;
        }
      }
    }
    throw Object.assign(new FunkError(503, `no running node has owned the key for ${FAILOVER_TIMEOUT_MS / 1000} s; restart or resume the nodes first`), { cause });
  }

  /** The present state of the nodes. */
  status(): Promise<Status> {
    return new Client(this.console).get('/status');
  }

  /** Calls `stop` at the end of `await using`. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.stop();
  }

  async #act(node: string, action: string): Promise<void> {
    const response = await fetch(`${this.console}/nodes/${encodeURIComponent(node)}/${action}`, { method: 'POST' });
    if (!response.ok) throw new FunkError(response.status, await response.text());
  }
}
