// The kinds, handlers and views that the programs in TypeScript share. ../README.md describes them.
import { randomUUID } from 'node:crypto';
import { appendFileSync, existsSync } from 'node:fs';
import { join } from 'node:path';
import { FunkError, Kind, message } from 'funk-cluster';
import { z } from 'zod';

export const PORT = Number(process.env.PORT);
const IS_SECOND = process.env.RELEASE === '2';

const [number, string] = [z.number().default(0), z.string().default('')];

function codecOf(fields) {
  const schema = z.object(fields);
  return { encode: (value) => JSON.stringify(value), decode: (stored) => schema.parse(JSON.parse(Buffer.from(stored).toString())) };
}

const empty = (codec) => codec.decode('{}');
const Account = codecOf({ cents: number, big: number });
const Row = codecOf({ cents: number });
const ProfileRow = codecOf({ name: string, ...(IS_SECOND && { email: string }) });
const Profile = codecOf({ name: string, note: string, ...(IS_SECOND && { email: string }) });
const WALLET_FIELD = IS_SECOND ? 'balance' : 'cents';

const Pay = message('Pay', { codec: codecOf({ cents: number, note: string }), replyCodec: codecOf(IS_SECOND ? { after: number, before: number } : { before: number, after: number }) });
const [Work, Refuse] = [message('Work'), message('Refuse')];
const Credit = message('Credit', { codec: codecOf({ cents: number, ...(IS_SECOND && { factor: z.number().default(1) }) }) });

/** The error handler of each framework turns it into a redirect. */
export class Redirect extends Error {}

const accounts = new Kind('account', { codec: Account });
const profiles = new Kind('profile', { codec: Profile });
const wallets = new Kind('wallet', { codec: codecOf({ [WALLET_FIELD]: number }) });
export const KINDS = [accounts, profiles, wallets];

const indexes = { name: profiles.index('name', ({ name }) => [IS_SECOND ? name.toLowerCase() : name]) };
if (IS_SECOND) indexes.note = profiles.index('note', ({ note }) => [note]);

function outside(key) {
  appendFileSync(join(process.env.SHARED, `${key}.tries`), '\n');
  if (existsSync(join(process.env.SHARED, `${key}.down`))) throw new Error('the other service is down');
}

async function work(account, note = '') {
  await account.call(accounts, `${account.key}-paid`, Pay({ cents: 100, note }));
  outside(account.key);
}

const credit = async (account, cents) => (await account.update((old = empty(Account)) => ({ ...old, cents: old.cents + cents }))).cents;

accounts.on(Pay, async (account, { cents }) => {
  const after = await credit(account, cents);
  return { before: after - cents, after };
});
accounts.on(Work, (account) => work(account));
accounts.on(Refuse, () => {
  throw new FunkError(404, 'there is no such thing');
});
accounts.on(Credit, async (account, { cents, factor = 1 }) => void (await credit(account, cents * factor)));
accounts.timer('work', (account) => work(account));
accounts.timer('stamped', (account) => work(account, randomUUID()));
accounts.job('work', (job) => job.step('work', () => work(job)));

function start(account, { what }) {
  if (what === 'step') account.startJob('work');
  else if (what === 'message' || what === 'refuse') account.send(accounts, account.key, what === 'message' ? Work() : Refuse());
  else account.setTimer(what === 'timer' ? 'work' : what, { after: 0 });
}

async function raise(account) {
  await credit(account, 1);
  throw new Redirect();
}

function fill(account, { count }) {
  for (let row = 0; row < Number(count); row++) {
    account.map('rows', Row).put(String(row), { cents: 0 });
    account.log('posts').append(String(row));
  }
}

async function rowInPlace(account) {
  const row = await account.map('rows', Row).get('0');
  row.cents += 1;
  await credit(account, 1);
}

async function rows(account) {
  const [cents, posts] = [[], []];
  for await (const [, row] of account.map('rows', Row).range()) cents.push(row.cents);
  for await (const post of account.log('posts').read()) posts.push(post);
  return [cents.length, posts.length, cents.reduce((sum, part) => sum + part, 0)];
}

async function watch(account) {
  await account.get();
  await account.commit();
  outside(account.key);
  const entries = [];
  while (!entries.some(({ value }) => value === 'end')) entries.push(...(await account.log('posts').wait({ after: entries.at(-1)?.id })));
  return entries.map(({ value }) => value);
}

async function setField(profile, { field, text }) {
  await profile.update((old = empty(Profile)) => ({ ...old, [field]: text }));
  const map = profile.map('rows', ProfileRow);
  if (field in empty(ProfileRow)) map.put('0', { ...((await map.get('0')) ?? empty(ProfileRow)), [field]: text });
}

async function pay({ key }) {
  const { before, after } = await accounts.call(key, Pay({ cents: 100, note: '' }));
  outside(key);
  return [before, after];
}

/** The methods, the path, the kind and the view. A view gets the entity, if it has a kind, and the parameters with `body` and `user`. */
export const ROUTES = [
  [['GET'], '/accounts/:key', accounts, async (account) => (await account.get())?.cents ?? 0],
  [['DELETE'], '/accounts/:key', accounts, (account) => account.delete()],
  [['POST', 'PUT'], '/accounts/:key/add', accounts, async (account, { body, user }) => [await credit(account, 1), user ?? '', body?.length ?? 0]],
  [['POST'], '/accounts/:key/start/:what', accounts, start],
  [['POST'], '/accounts/:key/raise', accounts, raise],
  [['POST'], '/accounts/:key/in-place', accounts, async (account) => void ((await account.get()).cents += 1)],
  [['POST'], '/accounts/:key/fill/:count', accounts, fill],
  [['POST'], '/accounts/:key/row-in-place', accounts, rowInPlace],
  [['GET'], '/accounts/:key/rows', accounts, rows],
  [['POST'], '/accounts/:key/post/:text', accounts, (account, { text }) => account.log('posts').append(text)],
  [['GET'], '/accounts/:key/events', accounts, (account) => account.follow('posts')],
  [['GET'], '/accounts/:key/watch', accounts, watch],
  [['POST'], '/accounts/:key/credit', accounts, (account) => account.send(accounts, account.key, Credit({ cents: 1, factor: 100 }), { after: 3600 })],
  [['POST'], '/profiles/:key/set/:field/:text', profiles, setField],
  [['POST'], '/wallets/:key/add/:count', wallets, async (wallet, { count }) => (await wallet.update((old) => ({ [WALLET_FIELD]: (old?.[WALLET_FIELD] ?? 0) + Number(count) })))[WALLET_FIELD]],
  [['POST'], '/pay/:key', undefined, pay],
  [['GET'], '/find/:index/:prefix', undefined, async ({ index, prefix }) => (await indexes[index].find({ prefix })).entries.map(({ key }) => key)],
];

/** The result of a view, as JSON. */
export const run = async (view, entity, given) => JSON.stringify((await (entity ? view(entity, given) : view(given))) ?? null);
