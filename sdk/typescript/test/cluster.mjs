// One node for all tests of a file. PROGRAM_NODE may name another Node.js for its program.
import { after, afterEach } from 'node:test';
import { setTimeout } from 'node:timers/promises';
import { Cluster } from 'funk-cluster/testing';

export async function startCluster(program, flags, nodes = 1) {
  const cluster = await Cluster.start({
    command: [process.env.PROGRAM_NODE ?? process.execPath, program],
    cwd: new URL('.', import.meta.url),
    flags,
    nodes,
    env: { FUNK_SHARDS: '16' },
  });
  after(() => cluster.stop());
  afterEach((t) => t.passed === false && t.diagnostic(cluster.logs()));
  return cluster;
}

/** Polls for what announces itself by no event, and returns it. */
export async function until(look) {
  for (const deadline = Date.now() + 60_000; Date.now() < deadline; await setTimeout(20)) {
    const found = await look();
    if (found) return found;
  }
  throw new Error(`this never became true: ${look}`);
}
