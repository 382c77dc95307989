// The inboxes in which messages wait, the blocked ones first, and the entities that keep rejected messages.

import { entityId, entityOf, get } from '../api.js';
import { entityCommand, stateCommand } from '../commands.js';
import { changeButton } from '../dialog.js';
import { h } from '../dom.js';
import { count, keyText, number, shorten } from '../format.js';
import { isJson, members } from '../json.js';
import { read } from '../sources.js';
import { badge, commandLine, entityLink, errorText, loaded, name, note, readMore, section, table, total, value, when } from '../widgets.js';

const SHOWN_INBOXES = 200;

export const readInboxes = () => read('api/inboxes', {}, { isCostly: true, wanted: 1000 });

/** The proxy stores all messages under one name. The SDKs wrap the data together with the name of its type. */
export function message({ name: stored, value: body }) {
  if (stored !== 'funk.bytes') return h('div', name(stored), value(body, true));
  const fields = body.text && isJson(body.text) && members(body.text);
  const { type, version, data = 'null', ...others } = fields instanceof Map ? Object.fromEntries(fields) : {};
  if (!type?.startsWith('"') || version === undefined || Object.keys(others).length) return value(body, true);
  return h('div', name(JSON.parse(type)), value({ ...body, text: data, version: Number(version) }, true));
}

/** A discard names the position of the first message, so it cannot remove a later one than this. */
async function firstMessage(inbox) {
  const { items: [first] } = await get('api/entity/messages', entityOf(inbox));
  if (!first) throw new Error('no message waits for this entity any more');
  return h('div', message(first), errorText(inbox.last_error ?? ''));
}

export function inboxFailure(inbox) {
  const retry = inbox.retry_ms > Date.now() && ['; its next try is ', when(inbox.retry_ms)];
  return h('div.summary', h('p', badge('warn', 'Blocked'), ` The first message has failed ${count(inbox.failures, 'time')}`, retry), errorText(inbox.last_error ?? ''));
}

export function inboxButtons(inbox) {
  const subject = `the first message of ${inbox.kind} ${shorten(keyText(inbox), 80)}`;
  return h(
    'div.buttons',
    changeButton('Retry', {
      title: `Retry ${subject}?`,
      effect: 'The handler gets it again at once, without waiting for its backoff.',
      command: () => entityCommand('retry', inbox),
      request: () => ['api/repair', { ...entityOf(inbox), action: 'retry-message' }],
    }),
    changeButton('Discard', {
      title: `Discard ${subject}?`,
      subject: () => firstMessage(inbox),
      effect: 'It is deleted for good, and the handler gets the next message.',
      isDestructive: true,
      command: () => entityCommand('discard', inbox, {}, inbox.position),
      request: () => ['api/repair', { ...entityOf(inbox), action: 'discard-message', position: inbox.position }],
    }),
  );
}

/** Only some of them are in an index, so the search reads entities, and continues only when the reader asks. */
function rejected() {
  const reported = read('api/rejecting', { is_reported: '' }, { wanted: 100 });
  const searched = read('api/rejecting', {}, { isManual: true, wanted: 100, maxRequests: 2 });
  const draw = ({ items, next, share }) => {
    const all = new Map([...items, ...(reported.data?.items ?? [])].map((item) => [entityId(item), item]));
    const rows = [...all.values()].map((item) => [name(item.kind), entityLink(item)]);
    return [
      h('div', rows.length ? table(['Kind', 'Receiver'], rows) : !next && h('p.empty', 'No entity keeps a rejected message.')),
      h('div', reported.data ? readMore(reported, 'Further receivers are reported.') : loaded(reported, () => [])),
      readMore(searched, `${Math.floor(share * 100)} % of the entities were searched.`, 'Search further'),
    ];
  };
  return section('rejected', 'Receivers of rejected messages', loaded(searched, draw), commandLine(stateCommand('messages', [], { rejected: true })));
}

export function messages() {
  const source = readInboxes();
  const row = (inbox) => ({
    key: `${inbox.kind} ${keyText(inbox)}`,
    cells: [h('span', name(inbox.kind), ' ', entityLink(inbox)), number(inbox.waiting), ...(inbox.failures ? [inboxFailure(inbox), inboxButtons(inbox)] : ['is being handled', ''])],
  });
  const draw = (page) => {
    const shown = page.items.toSorted((a, b) => Math.sign(b.failures) - Math.sign(a.failures) || b.waiting - a.waiting).slice(0, SHOWN_INBOXES);
    return [
      h('div', shown.length ? table(['Receiver', 'Messages#', 'State', ''], shown.map(row)) : !page.next && h('p.empty', 'No inbox has a message.')),
      page.items.length > shown.length && note(`And ${count(page.items.length - shown.length, 'further inbox', 'further inboxes')}.`),
      readMore(source, `This page has read ${number(page.items.length)} of ${total(page)} inboxes.`),
    ];
  };
  const content = [
    note('An entity handles its messages in order, so one that keeps failing blocks the others.'),
    loaded(source, draw),
    commandLine(stateCommand('messages')),
    note("Delayed messages are on their receiver's page."),
    rejected(),
  ];
  return { title: 'Messages', content };
}
