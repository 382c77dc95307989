// The inboxes in which messages wait, the blocked ones first.

import { entityOf } from '../api.js';
import { entityCommand, stateCommand } from '../commands.js';
import { changeButton } from '../dialog.js';
import { h } from '../dom.js';
import { count, keyText, number, shorten } from '../format.js';
import { read } from '../sources.js';
import { badge, commandLine, entityLink, errorText, loaded, name, note, readMore, table, total, when } from '../widgets.js';

const SHOWN_INBOXES = 200;

export const readInboxes = () => read('api/inboxes', {}, { isCostly: true, wanted: 1000 });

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
      effect: 'It is deleted for good, and the handler gets the next message.',
      isDestructive: true,
      command: () => entityCommand('discard', inbox, {}, inbox.position),
      request: () => ['api/repair', { ...entityOf(inbox), action: 'discard-message', position: inbox.position }],
    }),
  );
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
    note("Delayed and rejected messages are on their entity's page. This command reads all entities to find the rejected ones:"),
    commandLine(stateCommand('messages', [], { rejected: true })),
  ];
  return { title: 'Messages', content };
}
