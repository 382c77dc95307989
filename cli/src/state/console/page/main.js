// The frame of the page: it draws the header, the warning about old data, and the view that the URL names.

import { takeToken } from './api.js';
import { h, patch } from './dom.js';
import { sentence, time } from './format.js';
import { currentRoute, href, submitsTo } from './routes.js';
import { isRefreshing, readCluster, refreshAll, startRefreshing, track, usedSources } from './sources.js';
import { entities } from './views/entities.js';
import { entity } from './views/entity.js';
import { jobs } from './views/jobs.js';
import { load } from './views/load.js';
import { messages } from './views/messages.js';
import { devNodes } from './views/nodes.js';
import { overview } from './views/overview.js';
import { timers } from './views/timers.js';
import { badge, button, errorText, note, when } from './widgets.js';

/** Each takes the parameters of the URL and the cluster, and returns its `title` and `content`, and may have a `heading`. */
const VIEWS = new Map(Object.entries({ '': overview, jobs, entities, entity, messages, timers, load }));
const TABS = [['', 'Overview'], ['jobs', 'Jobs'], ['entities', 'Entities'], ['messages', 'Messages'], ['load', 'Load']];

const [header, banner, main] = ['top', 'banner', 'view'].map((id) => document.getElementById(id));
const missing = () => ({ title: 'No such view', content: note(h('a', { href: href('') }, 'Go to the overview.')) });

/** The last response from a reachable cluster, and its time. */
let known;
let drawnHash;
let isScheduled = false;

function drawHeader(view, cluster) {
  const tab = ([name, label]) => h('a', { href: href(name), 'aria-current': name === (view === 'entity' ? 'entities' : view) && 'page' }, label);
  const mode = cluster?.is_dev ? ['calm', 'funk dev'] : cluster?.may_change ? ['warn', 'Changes allowed'] : ['calm', 'Read-only'];
  const search = h('input', { id: 'search', name: 'prefix', type: 'search', placeholder: 'Find a key (press /)', 'aria-label': 'Find a key', autocomplete: 'off' });
  patch(
    header,
    h('div.brand', h('strong', 'funk'), cluster?.name && h('span.cluster', cluster.name), cluster && badge(...mode)),
    h('nav', { 'aria-label': 'Views' }, TABS.map(tab)),
    h('form', submitsTo('entities'), search),
  );
}

/** Why nothing on the page can be trusted to be current, if that is so. */
function outage(source) {
  if (source.error?.status === 401) return ['This page needs a token.', source.error.message];
  if (source.error) return ['The console is unreachable.', source.error.message];
  if (source.data?.error) return ['The cluster is unreachable.', source.data.error];
  if (source.isOld) return ['Reconnecting…', 'the cluster has not been read for a while'];
  return source.data?.has_leader === false ? ['The cluster has no leader.', 'entities can be read once a majority of the nodes is running'] : undefined;
}

/** Keeps the last good response. Costly lists refresh seldom, so a new set of problems refreshes them at once. */
function remember(source, problem) {
  if (!source.data || source.data.error) return;
  const signature = JSON.stringify([Object.keys(source.data.problems), problem?.[0]]);
  const hasChanged = known && signature !== known.signature;
  known = { cluster: source.data, readAt: source.readAt, signature };
  if (hasChanged && !problem) refreshAll();
}

/** A view that throws must not leave its last data on the page. */
function viewOf({ view, parameters }) {
  try {
    return (VIEWS.get(view) ?? missing)(parameters, known.cluster);
  } catch (error) {
    reportError(error);
    return { title: 'This view cannot be shown', content: errorText(String(error)) };
  }
}

function drawView(route) {
  const { title, heading = title, content } = viewOf(route);
  const readAt = Math.min(...usedSources().map((source) => source.readAt ?? Infinity));
  const freshness = h('p.freshness', Number.isFinite(readAt) && h('span', 'Read ', when(readAt)), button('Refresh', refreshAll, isRefreshing() ? 'loading' : ''));
  const children = [h('div.title', h('h1', heading), freshness), h('div', content)];
  document.title = `${title} · funk ${known.cluster.name}`;
  if (drawnHash === location.hash) return patch(main, children);
  const focused = main.contains(document.activeElement) && document.activeElement.id;
  const isSameSubject = main.dataset.subject === title;
  // The fields must get the values of the new URL. All else of the same subject stays, and with it the focus and the scroll position.
  for (const form of main.querySelectorAll('form')) form.dataset.key = 'outdated';
  if (isSameSubject) patch(main, children);
  else main.replaceChildren(...children);
  if (drawnHash !== undefined && !main.contains(document.activeElement)) (document.getElementById(focused) ?? main).focus({ preventScroll: true });
  if (!isSameSubject) scrollTo(0, 0);
  [drawnHash, main.dataset.subject] = [location.hash, title];
}

function draw() {
  isScheduled = false;
  const [route, source] = [currentRoute(), readCluster()];
  const problem = outage(source);
  if (known && problem) known.signature = undefined;
  remember(source, problem);
  drawHeader(route.view, known?.cluster ?? source.data);
  const areDevNodesDown = source.data?.is_dev && source.data.error && !source.error;
  const isFrozen = problem && !areDevNodesDown && (source.isOld || source.data?.error);
  const age = known && isFrozen && ` What you see is not current: it is from ${time(known.readAt)} or earlier.`;
  patch(banner, problem && h('p', h('strong', problem[0]), ` ${sentence(problem[1])}`, age));
  main.classList.toggle('old', Boolean(isFrozen));
  // The nodes can be restarted from here.
  if (areDevNodesDown) patch(main, devNodes());
  else if (known) drawView(route);
  else patch(main, !problem && h('p.note.loading', 'Connecting…'));
}

/** Several sources often change together. */
function schedule() {
  if (!isScheduled) setTimeout(track, 0, draw);
  isScheduled = true;
}

addEventListener('hashchange', async () => {
  await takeToken();
  if (readCluster().error) refreshAll();
  document.getElementById('dialog').close();
  schedule();
});
addEventListener('keydown', (event) => {
  if (event.key !== '/' || event.ctrlKey || event.metaKey || event.target.closest('input, select, dialog')) return;
  event.preventDefault();
  document.getElementById('search').select();
});
await takeToken();
startRefreshing(schedule);
schedule();
