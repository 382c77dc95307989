// How did it get that way? The recent changes of an entity, each as the difference from the value before.

import { stateCommand } from '../commands.js';
import { differences } from '../differences.js';
import { h } from '../dom.js';
import { count, oneLine, shorten, time, visible } from '../format.js';
import { read } from '../sources.js';
import { commandLine, loaded, name, note, readMore, section, table, when } from '../widgets.js';

/** Each request searches 1 MiB of the feed. */
export const readHistory = (entity) => read('api/entity/history', entity, { isCostly: true, wanted: 50, maxRequests: 16 });

/** Further lines, and the end of a longer line, are behind a summary. */
const SHOWN_LINES = 40;
const SHOWN_LENGTH = 2000;

function row({ timeMs, subject, lines, isFirst }, isPartial) {
  const line = ([tag, text]) => h(tag, visible(text));
  const shown = lines.slice(0, SHOWN_LINES).map(([tag, text]) => [tag, shorten(text, SHOWN_LENGTH)]);
  const isCut = lines.length > SHOWN_LINES || lines.some(([, text]) => text.length > SHOWN_LENGTH);
  const whole = isCut && h('details', h('summary', `The whole difference, ${count(lines.length, 'line')}`), h('div.difference', lines.map(line)));
  return { key: timeMs, cells: [when(timeMs), h('code', oneLine(subject)), h('div.difference', shown.map(line), whole, isFirst && h('small', isPartial ? 'shown whole, because the value before it has not been read' : 'the first known value'))] };
}

export function history({ kind, key }, source) {
  const draw = ({ items, is_off: isOff, since_ms: sinceMs, next }) => {
    if (isOff) return note('The feed of changes is off. Start the nodes with ', name('--feed 256'), ' to record the changes of entities, and the times of steps.');
    const reach = sinceMs ? `back to ${time(sinceMs)}` : 'in part';
    return [
      h('div', items.length ? table(['When', 'What', 'Difference'], differences(items).map((change) => row(change, Boolean(next)))) : !next && note('The feed has no change of this entity.')),
      readMore(source, `The feed was searched ${reach}.`, 'Search further back'),
      key !== undefined && commandLine(stateCommand('changes', [], { kind, key })),
    ];
  };
  return section('history', ['Recent changes', ['newest first', source.readAt && [', read ', when(source.readAt)]]], loaded(source, draw));
}
