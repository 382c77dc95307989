// What has this job done? The finished jobs of an entity, as far as the feed has them.

import { entityOf } from '../api.js';
import { entityCommand } from '../commands.js';
import { h } from '../dom.js';
import { count, oneLine, time } from '../format.js';
import { href } from '../routes.js';
import { read } from '../sources.js';
import { commandLine, entityLink, errorText, loaded, name, note, section, value } from '../widgets.js';
import { item } from './timeline.js';

/** So many MiB of the feed are searched at first. */
const FIRST_SEARCH = 16;
const TONES = { 'step-finished': 'good', 'signal-read': 'good', succeeded: 'good', 'step-failed': 'warn', 'attempt-failed': 'warn', failed: 'bad', kept: 'bad' };

function event({ type, text, time_ms: timeMs, value: stored, error, related }) {
  const details = [stored?.bytes > 0 && value(stored), error && errorText(error), related && h('p', 'See ', name(related.kind), ' ', entityLink(related), '.')];
  return item({ tone: TONES[type] ?? 'calm', noun: '', status: oneLine(text), details, timeMs });
}

function card({ job, events, omitted, is_partial: isPartial }) {
  const notes = [isPartial && note('Its start is older than what was searched.'), omitted > 0 && note(`The command below also shows its first ${count(omitted, 'event')}.`)];
  return h('article.finished.card', h('h3', name(job)), notes, h('ol.timeline', events.map(event)));
}

export function finished(parameters) {
  const mebibytes = Number(parameters.mebibytes) || FIRST_SEARCH;
  const source = read('api/entity/finished', { ...entityOf(parameters), mebibytes }, { isCostly: true });
  const draw = ({ jobs, omitted, is_off: isOff, is_complete: isComplete, since_ms: sinceMs }) => {
    if (isOff) return note('Finished jobs are read from the feed, which is off. Start the nodes with ', name('--feed 256'), ' to see what later jobs have done.');
    const further = !isComplete && [' ', h('a', { href: href('entity', { ...parameters, mebibytes: 4 * mebibytes }) }, 'Search more of the feed')];
    return [
      jobs.map(card),
      note(jobs.length === 0 && 'None was found. ', omitted > 0 && `The command also shows ${count(omitted, 'older job')}. `, sinceMs && `The search went back to ${time(sinceMs)}.`, further),
      commandLine(entityCommand('timeline', parameters)),
    ];
  };
  return section('finished', ['Finished jobs', 'newest first'], loaded(source, draw));
}
