// The data behind the page. A view reads its sources each time it is drawn. They load and refresh themselves for as long as it does.

import { get, withQuery } from './api.js';

const CLUSTER = 'api/cluster';
const MIN_INTERVAL_MS = 3000;
/** A source rests so many times as long as its last read took, which keeps an open page below 1 % of a core on the nodes. */
const REST_FACTOR = 100;
/** The same for a long list, which keeps the nodes busy for most of its time. */
const COSTLY_REST_FACTOR = 400;
/** The same where seeing a change soon matters more, as in `funk dev`. */
const URGENT_REST_FACTOR = 5;
/** Data counts as old when its refresh is so late. */
const OVERDUE_MS = 10_000;

const sources = new Map();
let used = new Set();
let onChange = () => {};

class Source {
  data;
  error;
  /** When the read of `data` began. */
  readAt;
  dueAt = 0;
  isLoading = false;
  /** The data of the page of the same list that was shown before this one. */
  placeholder;
  /** How often the reader has asked for more of a list, plus one. */
  #rounds = 1;
  /** Counts the reads, so that one that was superseded is dropped. */
  #reads = 0;
  #wasFleeting = false;

  /**
   * A list is read page by page until it has `wanted` items, or for `maxRequests`.
   * `isCostly` marks a read of all shards or of many rows, `isManual` one that never refreshes by itself, and `intervalMs` sets a fixed interval.
   * `isFleeting` tells whether data has a state that is about to end, so that it is read again soon.
   */
  constructor(path, parameters, options) {
    Object.assign(this, { path, parameters, wanted: 0, maxRequests: 20 }, options);
  }

  get isOld() {
    return this.error !== undefined || Date.now() > this.dueAt + OVERDUE_MS;
  }

  async #readPages(data, isCurrent) {
    for (let left = this.maxRequests * (data ? 1 : this.#rounds); left > 0; left--) {
      const page = await get(this.path, data ? { ...this.parameters, after: data.next } : this.parameters);
      if (!isCurrent()) break;
      data = data ? appended(data, page) : page;
      if (!data.next || (data.read ?? data.items.length) >= this.#rounds * this.wanted) break;
      // The first pages appear at once. A refresh keeps the whole earlier list until it has ended.
      if (!this.data || (this.error === undefined && this.data.isPartial)) {
        this.data = { ...data, isPartial: true };
        onChange();
      }
    }
    return data;
  }

  /** Reads anew, or with `earlier` continues that list. */
  async load(earlier) {
    const [begun, read] = [Date.now(), ++this.#reads];
    const isCurrent = () => read === this.#reads && sources.get(withQuery(this.path, this.parameters)) === this;
    this.isLoading = true;
    if (!this.data) this.dueAt = Infinity;
    const { data, error } = await this.#readPages(earlier, isCurrent).then((data) => ({ data }), (error) => ({ error }));
    if (!isCurrent()) return;
    const isFleeting = data && this.isFleeting?.(data);
    // Only once in a row, because a busy cluster always has such states.
    const isUrgent = sources.get(CLUSTER)?.data?.is_dev || (isFleeting && !this.#wasFleeting);
    const factor = isUrgent ? URGENT_REST_FACTOR : this.isCostly ? COSTLY_REST_FACTOR : REST_FACTOR;
    this.#wasFleeting = isFleeting;
    const rest = Math.max(MIN_INTERVAL_MS, (Date.now() - begun) * factor);
    if (data) this.data = data;
    if (data && !earlier) this.readAt = begun;
    if (error) this.dueAt = Date.now() + MIN_INTERVAL_MS;
    else if (!earlier) this.dueAt = this.isManual ? Infinity : Date.now() + (this.intervalMs ?? rest);
    [this.error, this.isLoading] = [error, false];
    onChange();
  }

  /** Each later refresh reads as far. */
  readMore() {
    this.#rounds++;
    this.load(this.data);
    onChange();
  }
}

function appended(earlier, page) {
  const fields = Object.entries(page).map(([name, value]) => [name, Array.isArray(value) ? [...earlier[name], ...value] : value]);
  return { ...Object.fromEntries(fields), read: page.read === undefined ? undefined : earlier.read + page.read, since_ms: page.since_ms ?? earlier.since_ms };
}

/** The source for a request. It begins to load if it is new. */
export function read(path, parameters = {}, options = {}) {
  const url = withQuery(path, parameters);
  if (!sources.has(url)) {
    const listOf = (source) => withQuery(source.path, { ...source.parameters, after: undefined });
    const source = new Source(path, parameters, options);
    const turned = [...sources.values()].find((other) => listOf(other) === listOf(source));
    source.placeholder = turned?.data ?? turned?.placeholder;
    sources.set(url, source);
    sources.get(url).load();
  }
  used.add(url);
  return sources.get(url);
}

/** The nodes and their problems, and the mode of this console. */
export const readCluster = () => read(CLUSTER, {}, { intervalMs: MIN_INTERVAL_MS });

/** Calls `draw`, and forgets the sources that it has not read. */
export function track(draw) {
  used = new Set();
  draw();
  for (const url of sources.keys()) if (!used.has(url)) sources.delete(url);
}

/** The sources of the present view. */
export const usedSources = () => [...used].map((url) => sources.get(url));

let refreshes = 0;

/** Whether a call of `refreshAll` is still reading. */
export const isRefreshing = () => refreshes > 0;

export async function refreshAll() {
  refreshes++;
  onChange();
  await Promise.all([...sources.values()].map((source) => source.load()));
  refreshes--;
  onChange();
}

/** Refreshes the sources that are due, while the page is visible. Calls `redraw` after each change. */
export function startRefreshing(redraw) {
  onChange = redraw;
  const refreshDue = () => {
    for (const source of sources.values()) if (!document.hidden && !source.isLoading && source.dueAt <= Date.now()) source.load();
    if (!document.hidden) redraw();
  };
  setInterval(refreshDue, 1000);
  document.addEventListener('visibilitychange', refreshDue);
}
