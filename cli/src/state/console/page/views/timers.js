// The timers that fail. No index has them, so the search reads entities, and continues only when the reader asks.

import { stateCommand } from '../commands.js';
import { h } from '../dom.js';
import { number } from '../format.js';
import { read } from '../sources.js';
import { commandLine, entityLink, errorText, loaded, name, readMore, table, when } from '../widgets.js';

export function timers() {
  const source = read('api/timers', {}, { isManual: true, wanted: 100, maxRequests: 4 });
  const error = (timer) => errorText(timer.last_error ?? 'The error is unknown until its next attempt.');
  const row = (timer) => [h('span', name(timer.kind), ' ', entityLink(timer)), name(timer.timer), number(timer.failures), when(timer.retry_ms), error(timer)];
  const draw = ({ items, next, share }) => [
    h('div', items.length ? table(['Entity', 'Timer', 'Failures#', 'Next try', 'Error'], items.map(row)) : !next && h('p.empty', 'No timer fails.')),
    readMore(source, `${Math.floor(share * 100)} % of the entities were searched.`, 'Search further'),
  ];
  return { title: 'Failing timers', content: [loaded(source, draw), commandLine(stateCommand('timers'))] };
}
