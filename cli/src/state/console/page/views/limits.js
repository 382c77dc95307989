// The limits for steps: their numbers and queues, and the buttons that override them.

import { stateCommand } from '../commands.js';
import { changeButton } from '../dialog.js';
import { h } from '../dom.js';
import { duration, exactDuration, number } from '../format.js';
import { href } from '../routes.js';
import { read } from '../sources.js';
import { badge, commandLine, field, input, loaded, name, note, section, table } from '../widgets.js';

/** The owner counts each queue for it. */
export const readLimits = () => read('api/limits', {}, { isCostly: true });

export const isPaused = (limit) => limit.concurrency === 0;

function override(limit, numbers) {
  const given = (values) => Object.fromEntries(Object.entries(numbers ?? values).filter(([, value]) => value !== ''));
  return {
    command: (values) => stateCommand('limits', [], { set: limit.name, ...given(values) }),
    request: (values) => ['api/limits/set', { name: limit.name, ...given(values) }],
  };
}

function numberFields({ concurrency, per_key: perKey }) {
  return h(
    'div.filters',
    field('At once', input('concurrency', '', { type: 'number', min: 0, placeholder: concurrency ?? '' })),
    field('For each key', input('per-key', '', { type: 'number', min: 1, placeholder: perKey ?? '' })),
    field('Rate, such as 100/1m', input('rate', '')),
  );
}

function buttons(limit) {
  const pause = changeButton('Pause', {
    title: `Pause the limit ${limit.name}?`,
    effect: 'No further step under this limit begins, in the whole cluster, until you resume it. Running steps continue, and the others queue.',
    ...override(limit, { concurrency: 0 }),
  });
  const change = changeButton('Change', {
    title: `Change the limit ${limit.name}?`,
    effect: "These numbers apply in the whole cluster in place of the program's, until you reset them. An empty field stays as it is.",
    fields: () => numberFields(limit),
    ...override(limit),
  });
  const resume = changeButton('Resume', {
    title: `Resume the limit ${limit.name}?`,
    effect: 'The numbers from before the pause apply again, also those that an operator has set. Queued steps begin as those allow.',
    command: () => stateCommand('limits', [], { resume: limit.name }),
    request: () => ['api/limits/resume', { name: limit.name }],
  });
  const reset = changeButton('Reset', {
    title: `Reset the limit ${limit.name}?`,
    effect: "The program's numbers apply again, in place of all that an operator has set. Queued steps begin as those allow.",
    command: () => stateCommand('limits', [], { unset: limit.name }),
    request: () => ['api/limits/unset', { name: limit.name }],
  });
  return h('div.buttons', { 'data-key': `${isPaused(limit)} ${limit.is_overridden}` }, isPaused(limit) ? resume : pause, change, limit.is_overridden && reset);
}

function allowance({ concurrency, per_key: perKey, rate }) {
  const parts = [concurrency && `${number(concurrency)} at once`, perKey && `${number(perKey)} for each key`, rate && `${number(rate.count)} in ${exactDuration(rate.period_ms)}`];
  return concurrency === 0 ? 'no step' : parts.filter(Boolean).join(', ');
}

function row(limit) {
  const remark = isPaused(limit) ? badge('warn', 'Paused') : limit.is_overridden && badge('calm', 'Set by an operator');
  const waiting = limit.waiting ? h('a', { href: href('jobs', { limit: limit.name }) }, number(limit.waiting)) : '0';
  const longest = limit.oldest_wait_ms === null ? '–' : duration(limit.oldest_wait_ms);
  return { key: limit.name, cells: [h('span', name(limit.name), ' ', remark), allowance(limit) || '–', number(limit.running), waiting, longest, buttons(limit)] };
}

export function limits() {
  const draw = (all) => (all.length ? table(['Limit', 'Allows', 'Running#', 'Queued#', 'Longest wait#', ''], all.map(row)) : note('No step has named a limit in the last seven days.'));
  return section('limits', 'Limits for steps', loaded(readLimits(), draw), commandLine(stateCommand('limits')));
}
