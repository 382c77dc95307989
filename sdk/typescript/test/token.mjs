// Lets a test take the place of the proxy.
import { createHash, randomBytes } from 'node:crypto';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';

/** Sets FUNK_STATE_URL_FILE until the end of the test, and returns the `funk-token` that belongs to it. */
export function issueToken(t) {
  const [folder, secret] = [mkdtempSync(join(tmpdir(), 'funk-token-')), `http://127.0.0.1:0/${randomBytes(16).toString('hex')}`];
  writeFileSync((process.env.FUNK_STATE_URL_FILE = join(folder, 'state-url')), secret);
  t.after(() => {
    delete process.env.FUNK_STATE_URL_FILE;
    rmSync(folder, { recursive: true });
  });
  return `http://127.0.0.1:0/${createHash('sha256').update(secret).digest('hex')}`;
}
