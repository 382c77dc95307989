// The benchmark's counters: in funk, or in a locked row of PostgreSQL if DATABASE_URL is set. Run `npm run setup` first.
import { createServer } from 'node:http';
import pg from 'pg';
import { Kind } from '../../sdk/typescript/dist/index.js';

const PREFIX = '/counters/';
const POOL_SIZE = 8;

const keyOf = (request) => request.url.slice(PREFIX.length);

function inFunk() {
  // `proxy` is the kind of a route that names none.
  return new Kind('proxy').nodeHandler(keyOf, async (counter, request, response) => {
    const count = request.method === 'POST' ? await counter.update((count = 0) => count + 1) : await counter.get();
    response.end(String(count ?? 0));
  });
}

function inPostgreSQL(connectionString) {
  const pool = new pg.Pool({ connectionString, max: POOL_SIZE, idleTimeoutMillis: 0 });

  async function read(key) {
    const { rows } = await pool.query({ name: 'read', text: 'SELECT n FROM counters WHERE key = $1', values: [key] });
    return rows[0]?.n ?? 0;
  }

  async function increment(key) {
    const client = await pool.connect();
    try {
      await client.query('BEGIN');
      const { rows } = await client.query({ name: 'lock', text: 'SELECT n FROM counters WHERE key = $1 FOR UPDATE', values: [key] });
      const count = Number(rows[0].n) + 1;
      await client.query({ name: 'write', text: 'UPDATE counters SET n = $2 WHERE key = $1', values: [key, count] });
      await client.query('COMMIT');
      client.release();
      return count;
    } catch (error) {
      // Closes the connection, which rolls back.
      client.release(error);
      throw error;
    }
  }

  return (request, response) =>
    (request.method === 'POST' ? increment : read)(keyOf(request)).then(
      (count) => response.end(String(count)),
      (error) => response.writeHead(500).end(error.message),
    );
}

const { DATABASE_URL, PORT } = process.env;
const counters = DATABASE_URL ? inPostgreSQL(DATABASE_URL) : inFunk();
createServer((request, response) => (request.url.startsWith(PREFIX) ? counters(request, response) : response.end())).listen(PORT, '127.0.0.1');
