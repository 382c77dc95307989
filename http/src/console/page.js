// The console's page. Whatever comes from the cluster is put there as text, never as markup.

const byId = (id) => document.getElementById(id);
const still = matchMedia('(prefers-reduced-motion: reduce)');
const dark = matchMedia('(prefers-color-scheme: dark)');

/** Squares shown at most: beyond that, one stands for several shards. */
const MAX_SQUARES = 4096;
/** How long a shard is on its way, in milliseconds. */
const FLIGHT = 900;
/** Silence after which another node is looked for. */
const SILENCE_TIMEOUT = 2500;
/** How often the busiest entities are fetched. */
const TOP_INTERVAL = 5000;

let view = null;
let last = null;
let chosen = null;
let heard = Date.now();
const cards = new Map();
/** One for each square: where it is, where it goes, and whose it is. */
let squares = [];
/** Shards that have changed their place since the page was opened. */
let flown = 0;

function text(element, value) {
  if (element.textContent !== String(value)) element.textContent = value;
}

function make(tag, className, parent) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  parent?.append(element);
  return element;
}

function ago(ms) {
  const seconds = Math.max(0, Math.round((Date.now() - ms) / 1000));
  if (seconds < 90) return `${seconds} s ago`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min ago`;
  return `${Math.round(seconds / 3600)} h ago`;
}

/** Neighbouring numbers get colours that are far apart. */
function colour(worker, lift) {
  if (!worker) return dark.matches ? '#55585e' : '#b9b6ae';
  const hue = (worker * 137.5 + 20) % 360;
  const light = (dark.matches ? 0.74 : 0.62) + (lift ? 0.1 : 0);
  return `oklch(${light} 0.15 ${hue})`;
}

// Cards, details and history.

function rate(of, nodes = view.nodes) {
  if (!last || view.at_ms <= last.at_ms) return null;
  const before = new Map(last.nodes.map((node) => [node.name, node]));
  let sum = 0;
  for (const node of nodes) {
    const known = before.get(node.name);
    // After a restart it counts from the beginning.
    if (node.traffic && known?.traffic && known.boot === node.boot) {
      sum += Math.max(0, node.traffic[of] - known.traffic[of]);
    }
  }
  return (sum * 1000) / (view.at_ms - last.at_ms);
}

const rounded = (rate) => (rate < 10 ? rate.toFixed(1) : Math.round(rate));

/** How many running nodes have each version of the application, if they differ. */
function rollout() {
  const counts = new Map();
  for (const node of view.nodes.filter((node) => !node.is_silent && node.kind !== 'NonMember')) {
    counts.set(node.version, (counts.get(node.version) ?? 0) + 1);
  }
  const parts = [...counts].map(([version, count]) => (version === null ? `${count} without a version` : `${count} on ${version}`));
  return counts.size > 1 ? parts.join(', ') : null;
}

/** The beginning of the first warning. The details of each node have all of them in full. */
function warnings() {
  const all = view.nodes.flatMap((node) => node.warnings.map((warning) => `${node.name} warns: ${warning.split(';')[0]}`));
  return all.length ? ` ${all[0]}${all.length > 1 ? ` (and ${all.length - 1} more)` : ''}.` : '';
}

function summary() {
  const silent = view.nodes.filter((node) => node.is_silent && node.shards > 0);
  if (!view.leader) return ['bad', 'There is no leader.'];
  if (view.map.pending) {
    const why = view.moving ? `: ${view.moving.reason}` : '';
    return ['busy', `Shards are moving${why}.`];
  }
  if (silent.length) return ['bad', `${silent.map((node) => node.name).join(', ')} does not answer.`];
  if (!view.map.shards) return ['busy', 'The cluster is forming.'];
  if (rollout()) return ['busy', `All shards are served during a rollout: ${rollout()}.${warnings()}`];
  if (view.quorum_risk) return ['busy', `All shards are served, but ${view.quorum_risk}.${warnings()}`];
  if (view.frozen) return ['busy', `All shards are served. An operator has frozen them.${warnings()}`];
  return [warnings() ? 'busy' : '', `All shards are served.${warnings()}`];
}

function draw_cards() {
  const names = new Set(view.nodes.map((node) => node.name));
  for (const [name, card] of cards) {
    if (name !== '' && !names.has(name)) {
      card.root.remove();
      cards.delete(name);
    }
  }
  for (const node of view.nodes) {
    const card = cards.get(node.name) ?? add_card(node.name);
    card.worker = node.worker ?? 0;
    const role = node.role === 'unknown' ? 'not a member' : node.role;
    text(card.role, node.version === null ? role : `${role} · ${node.version.slice(0, 12)}`);
    text(card.said, node.condition.replace(/^serves/, `${node.shards} shards`));
    const load = node.is_silent ? null : rate('served', [node]);
    text(card.load, load === null ? '' : `${rounded(load)}/s`);
    card.root.classList.toggle('gone', node.is_silent);
    card.root.classList.toggle('busy', !node.is_silent && node.tone !== 'good');
    card.root.classList.toggle('chosen', node.name === chosen);
    card.root.dataset.console = node.console ?? '';
    card.longest = Math.max(card.longest, node.lease_left_ms);
    card.lease.style.width = `${node.is_silent ? 0 : (node.lease_left_ms / card.longest) * 100}%`;
    draw_acts(card, node);
  }
  const many = view.nodes.length > 12;
  byId('nodes').style.setProperty('--least', many ? '150px' : '230px');
  byId('nodes').style.setProperty('--place', many ? '58px' : '96px');
}

function add_card(name) {
  const root = make('article', 'node', byId('nodes'));
  const open = make('button', 'open', root);
  open.type = 'button';
  const card = { root, worker: 0, longest: 1 };
  text(make('span', 'name', open), name);
  card.role = make('span', 'role', open);
  const state = make('div', 'state', root);
  card.said = make('span', 'said', state);
  card.load = make('span', '', state);
  card.load.title = 'Requests that its service has worked on';
  card.place = make('div', 'place', root);
  const lease = make('div', 'lease', root);
  lease.title = 'Lease: how long it may serve without hearing from the others';
  card.lease = make('i', '', lease);
  card.acts = make('div', 'acts', root);
  card.acts.hidden = true;
  open.addEventListener('click', () => {
    chosen = chosen === name ? null : name;
    show();
  });
  cards.set(name, card);
  return card;
}

/** In the demo each node has buttons. */
function draw_acts(card, node) {
  const acts = view.acts?.[node.name] ?? [];
  card.acts.hidden = !acts.length;
  if (card.shown_acts === acts.join()) return;
  card.shown_acts = acts.join();
  card.acts.replaceChildren();
  for (const act of acts) {
    const button = make('button', '', card.acts);
    button.type = 'button';
    text(button, act);
    button.addEventListener('click', () => {
      const path = `console/act/${encodeURIComponent(node.name)}/${encodeURIComponent(act)}`;
      fetch(path, { method: 'POST', headers: { 'x-funk-console': '1' } });
    });
  }
}

function draw_details() {
  const node = view.nodes.find((node) => node.name === chosen);
  byId('details').hidden = !node;
  if (!node) return;
  text(byId('who'), node.name);
  const facts = [
    ['State', node.condition],
    ['Role', node.role],
    ...(node.version === null ? [] : [['Version', node.version]]),
    ['Address', node.address],
    ['Incarnation', node.boot],
    ['Shards', node.shards],
    ['Capacity', node.capacity],
    ['Lease left', node.is_silent ? '–' : `${node.lease_left_ms} ms`],
    ['Served', node.traffic ? `${node.traffic.served} requests` : '–'],
    ['Forwarded', node.traffic ? `${node.traffic.forwarded} calls` : '–'],
    ['Failed', node.traffic ? `${node.traffic.failed} calls` : '–'],
    ...(node.entities ? entity_facts(node.entities) : []),
    ...(node.waits_for ? [['Waits for', node.waits_for]] : []),
    ...(node.warnings ?? []).map((warning) => ['Warning', warning]),
  ];
  byId('facts').replaceChildren();
  for (const [name, value] of facts) {
    text(make('dt', '', byId('facts')), name);
    text(make('dd', '', byId('facts')), value);
  }
}

function entity_facts(entities) {
  const size = (bytes) => (bytes < 2 ** 20 ? `${Math.ceil(bytes / 2 ** 10)} KiB` : `${(bytes / 2 ** 20).toFixed(1)} MiB`);
  const commits = `${(entities.commit_micros / 1000).toFixed(1)} ms, ${entities.commit_records} records each`;
  return [
    ['Entities', `${entities.loaded} loaded, ${size(entities.loaded_bytes)}`],
    ['Commits', entities.commit_records ? commits : '–'],
    ['Overdue timers', entities.overdue_timers],
    ...(entities.log_bytes ? [['Log store', size(entities.log_bytes)]] : []),
    ...(entities.store_error ? [['Store', entities.store_error]] : []),
  ];
}

/** How long the slowest node took for each phase of a hand-over. */
function phases(micros) {
  const names = { prepare: 'prepared', drain: 'drained', transfer: 'transferred', release: 'released', acquire: 'acquired' };
  const measured = Object.keys(names).filter((phase) => micros[`${phase}_us`] > 0);
  const parts = measured.map((phase) => `${names[phase]} in ${Math.ceil(micros[`${phase}_us`] / 1000)} ms`);
  return parts.length ? ` (${parts.join(', ')})` : '';
}

function draw_history() {
  const list = byId('history');
  byId('calm').hidden = view.history.length > 0;
  while (list.children.length > view.history.length) list.lastChild.remove();
  view.history.forEach((change, at) => {
    const item = list.children[at] ?? make('li', '', list);
    if (!item.firstChild) {
      make('span', '', item);
      make('small', '', item);
    }
    const became = change.superseded ? 'replaced by the next change' : 'in progress';
    const took = change.took_ms === null ? became : `committed after ${change.took_ms} ms`;
    const moved = change.moved === 1 ? '1 shard' : `${change.moved} shards`;
    text(item.firstChild, change.reason);
    text(item.lastChild, `${ago(change.at_ms)}: ${moved}, ${took}${phases(change.phases)}`);
  });
}

let top_due = 0;

async function draw_top() {
  if (Date.now() < top_due || !view.nodes.some((node) => node.entities)) return;
  top_due = Date.now() + TOP_INTERVAL;
  const top = await fetch('console/top').then((response) => response.json()).catch(() => null);
  if (!top) return text(byId('gaps'), 'These figures are out of date.');
  byId('top').hidden = !top.kinds.length;
  byId('busiest').replaceChildren();
  for (const of of [...top.kinds, ...top.keys]) {
    const is_sum = top.kinds.includes(of);
    const row = make('tr', is_sum ? 'sum' : '', byId('busiest'));
    const cells = [of.kind, is_sum ? 'all keys' : 'one key', of.requests, `${(of.lock_micros / 1e6).toFixed(3)} s`, of.rejections, of.written_bytes];
    for (const cell of cells) text(make('td', '', row), cell.toLocaleString('en'));
  }
  const missing = Object.keys(top.missing).join(', ');
  text(byId('gaps'), missing && `The figures of ${missing} are missing.`);
}

function show() {
  const [kind, words] = summary();
  const line = byId('summary');
  line.className = kind;
  text(line, words);
  text(byId('cluster'), view.cluster);
  document.title = `${view.cluster}: ${words}`;
  const up = view.nodes.filter((node) => !node.is_silent).length;
  text(byId('up'), up === view.nodes.length ? up : `${up} of ${view.nodes.length}`);
  text(byId('leader'), view.leader ?? 'none');
  text(byId('tolerance'), view.fault_tolerance ?? '–');
  text(byId('shards'), view.map.shards);
  for (const of of ['served', 'forwarded']) {
    const now = rate(of);
    if (now !== null) text(byId(of), rounded(now));
  }
  draw_cards();
  draw_details();
  draw_history();
  draw_top();
  place_squares();
}

// The squares.

function owners() {
  const all = [];
  for (const [worker, count] of view.map.runs) for (let i = 0; i < count; i += 1) all.push(worker);
  return all;
}

/** Gives each square its place on the card of its owner. */
function place_squares() {
  const all = owners();
  const each = Math.max(1, Math.ceil(all.length / MAX_SQUARES));
  byId('scale').hidden = each === 1;
  text(byId('scale'), `One square stands for ${each} shards.`);
  const shown = all.filter((_, shard) => shard % each === 0);
  const moving = new Map();
  for (const move of view.moving?.moves ?? []) {
    for (const shard of move.shards) if (shard % each === 0) moving.set(shard / each, true);
  }
  const places = new Map();
  const origin = byId('map').getBoundingClientRect();
  for (const card of cards.values()) {
    if (!card.worker) continue;
    const box = card.place.getBoundingClientRect();
    places.set(card.worker, { x: box.left - origin.left, y: box.top - origin.top, width: box.width, height: box.height, next: 0 });
  }
  const counts = new Map();
  for (const worker of shown) counts.set(worker, (counts.get(worker) ?? 0) + 1);
  let size = 15;
  for (const [worker, count] of counts) {
    const place = places.get(worker);
    while (place && size > 2 && Math.floor(place.width / size) * Math.floor(place.height / size) < count) size -= 0.5;
  }
  const now = performance.now();
  const is_new = squares.length !== shown.length;
  if (is_new) squares = shown.map(() => ({}));
  shown.forEach((worker, at) => {
    const square = squares[at];
    const place = places.get(worker) ?? { x: origin.width / 2, y: -30, width: size, height: size, next: 0 };
    const columns = Math.max(1, Math.floor(place.width / size));
    const x = place.x + (place.next % columns) * size;
    const y = place.y + Math.floor(place.next / columns) * size;
    place.next += 1;
    if (square.worker !== undefined && square.worker !== worker && !still.matches) {
      // One after the other, or it looks like a single block.
      Object.assign(square, { from: position(square, now), since: now + (at % 40) * 12, was: square.worker });
      flown += 1;
    } else if (square.from && square.since + FLIGHT < now) {
      square.from = null;
    }
    Object.assign(square, { x, y, worker, size, moves: moving.has(at) });
  });
  requestAnimationFrame(paint);
}

function position(square, now) {
  if (!square.from) return { x: square.x, y: square.y, part: 1 };
  const part = Math.min(1, Math.max(0, (now - square.since) / FLIGHT));
  const eased = part < 0.5 ? 4 * part ** 3 : 1 - (-2 * part + 2) ** 3 / 2;
  const arc = Math.sin(Math.PI * eased) * 26;
  return {
    x: square.from.x + (square.x - square.from.x) * eased,
    y: square.from.y + (square.y - square.from.y) * eased - arc,
    part,
  };
}

let painting = false;
function paint() {
  if (painting) return;
  painting = true;
  const canvas = byId('squares');
  const pixels = devicePixelRatio || 1;
  const [width, height] = [canvas.clientWidth * pixels, canvas.clientHeight * pixels];
  if (canvas.width !== width || canvas.height !== height) Object.assign(canvas, { width, height });
  const pen = canvas.getContext('2d');
  pen.setTransform(pixels, 0, 0, pixels, 0, 0);
  pen.clearRect(0, 0, width, height);
  const now = performance.now();
  const gone = new Set([...cards.values()].filter((card) => card.root.classList.contains('gone')).map((card) => card.worker));
  let [again, flying] = [false, 0];
  const draw = (square) => {
    const { x, y, part } = position(square, now);
    const flies = part < 1;
    again ||= flies || square.moves;
    flying += flies;
    const gap = square.size > 5 ? 2 : 0.5;
    const pulse = square.moves && !still.matches ? 0.55 + 0.45 * Math.sin(now / 130) : 1;
    pen.globalAlpha = gone.has(square.worker) && !flies ? 0.35 : pulse;
    pen.fillStyle = colour(part <= 0 ? square.was : square.worker, flies || square.moves);
    const grown = flies ? 1 : 0;
    pen.fillRect(x - grown, y - grown, square.size - gap + 2 * grown, square.size - gap + 2 * grown);
  };
  // Moving squares are drawn above the others.
  squares.filter((square) => !square.from).forEach(draw);
  squares.filter((square) => square.from).forEach(draw);
  // For tests.
  Object.assign(canvas.dataset, { flying, flown });
  painting = false;
  if (again) requestAnimationFrame(paint);
}

// Updates from the node.

const source = new EventSource('console/live');
source.addEventListener('message', (message) => {
  heard = Date.now();
  last = view;
  view = JSON.parse(message.data);
  // n2 before n10.
  view.nodes.sort((a, b) => a.name.localeCompare(b.name, 'en', { numeric: true }));
  show();
});

/** When the node that serves this page is gone, the page goes on with another one. */
let looking = false;
setInterval(async () => {
  if (!view || looking || Date.now() - heard < SILENCE_TIMEOUT) return;
  looking = true;
  byId('summary').className = 'bad';
  text(byId('summary'), `${view.node} does not answer. Looking for another node…`);
  for (const node of view.nodes) {
    if (!/^https?:/.test(node.console ?? '') || node.name === view.node) continue;
    try {
      await fetch(node.console, { mode: 'no-cors', cache: 'no-store', signal: AbortSignal.timeout(1000) });
      location.replace(node.console);
      return;
    } catch {
      // The next one, then.
    }
  }
  looking = false;
}, 500);

addEventListener('resize', () => view && place_squares());
dark.addEventListener('change', paint);
