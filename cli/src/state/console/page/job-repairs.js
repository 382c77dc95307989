// The buttons that resume, retry, cancel and discard one job, or all that match a filter.

import { entityOf, get, post } from './api.js';
import { entityCommand, stateCommand } from './commands.js';
import { changeButton, openDialog, refreshAfterChange } from './dialog.js';
import { h } from './dom.js';
import { count, keyText, number, oneLine, shorten } from './format.js';
import { groupSummary } from './job-groups.js';
import { button, field, input, note } from './widgets.js';

const DEFAULT_RATE = '100';

const RESUME = {
  label: 'Resume', done: 'Resumed', repair: 'retry',
  effect: 'A resumed job continues at the step that has failed. Its finished steps keep their results, and do not run again.',
};
const discard = (effect) => ({ label: 'Discard', done: 'Discarded', repair: 'discard', isDestructive: true, effect });
const DISCARD = discard('A discarded job ends at once, and its steps are deleted. No handler runs, so what its steps have done is not undone.');
const DISCARD_KEPT = discard('This deletes the kept steps, so the job can never be resumed. What its steps have done is not undone.');
const DISCARD_UNREAD = discard('This deletes the signals and events that the job has left unread, so the program never gets them.');
const RETRY = {
  label: 'Retry', done: 'Retried', repair: 'retry',
  effect: 'A retried job runs at once, without waiting for its backoff. Its finished steps keep their results, and do not run again.',
};
const CANCEL = {
  label: 'Cancel', done: 'Cancelled', repair: 'cancel', isDestructive: true,
  effect: "This cancels the job, and runs the program's handler of failed jobs, which can undo its steps. Without such a handler the job just ends.",
};
const REPAIRS = { failed: [RESUME, DISCARD_KEPT], failing: [RETRY, CANCEL, DISCARD], compensating: [RETRY, DISCARD], unread: [DISCARD_UNREAD] };

const repairsFor = (state) => REPAIRS[state] ?? [CANCEL, DISCARD];
const subcommand = ({ repair }) => (repair === 'retry' ? 'retry' : 'cancel');

/** A row of a list has no room for all of them. */
export function jobButtons(job, { isBrief } = {}) {
  const buttonFor = (how) => changeButton(how.label, {
    ...how,
    title: `${how.label} the job ${oneLine(job.job)} of ${oneLine(job.kind)} ${shorten(keyText(job), 80)}?`,
    label: `${how.label} the job`,
    // Without a revision, the command would not check the job.
    command: () => job.revision && entityCommand(subcommand(how), job, { job: job.job, revision: job.revision, discard: how.repair === 'discard' }),
    request: () => ['api/repair', { ...entityOf(job), action: 'job', repair: JSON.stringify(how.repair), job: job.job, revision: job.revision }],
  });
  const all = repairsFor(job.state);
  return h('div.buttons', all.filter((how) => !(isBrief && how === DISCARD && all.includes(CANCEL))).map(buttonFor));
}

function preview({ groups, further_groups: further, file_error: fileError }) {
  return [
    groups.map(([flags, size]) => groupSummary({ flags, size })),
    further > 0 && note(`And ${count(further, 'further group')}.`),
    fileError && note(`There is no command for exactly these jobs, because their list cannot be written to a file: ${fileError}`),
  ];
}

/** Changes the jobs of a plan, a second's worth at a time. `show` draws the dialog. */
async function carryOut(how, plan, rate, show, isOpen) {
  const counts = { changed: 0, skipped: 0, unknown: 0 };
  let [left, isStopped, error] = [plan.count, false];
  const progress = (status) => [
    h('p', `${how.done} ${number(counts.changed)} of ${count(plan.count, 'job')}.`, counts.skipped > 0 && ` Left ${number(counts.skipped)} alone that had moved on.`),
    h('progress', { max: plan.count, value: plan.count - left }),
    status,
  ];
  const stop = () => {
    isStopped = true;
    show(progress(h('p.loading', 'Stopping…')), { stop });
  };
  while (left > 0 && !isStopped && !error && isOpen()) {
    show(progress(), { stop });
    // Without a response, any job of the batch may have been changed.
    const size = Math.min(left, Number(rate));
    const lost = ({ message, status }) => ({ unknown: status === 409 ? 0 : size, left: status === 409 ? left : left - size, error: message });
    const batch = await post('api/plan/continue', { id: plan.id, rate }).catch(lost);
    for (const name of Object.keys(counts)) counts[name] += batch[name] ?? 0;
    [left, error] = [batch.left, batch.error && new Error(batch.error)];
  }
  const unknown = counts.unknown > 0 && ` ${count(counts.unknown, 'job')} may or may not have been changed.`;
  show(progress((left > 0 || unknown) && h('p', 'Stopped.', left > 0 && ` ${count(left, 'job was', 'jobs were')} not touched.`, unknown)), { error });
  refreshAfterChange();
}

/** Lists the jobs that match, asks, and then changes those of them that have not moved on. */
async function repairAll(how, filter) {
  const { draw, isOpen } = openDialog(`${how.label} all jobs ${filter.exact ? 'of this group' : 'that match'}?`, how.isDestructive);
  draw({ body: h('p.loading', 'Counting the jobs…'), command: null });
  const plan = await get('api/plan', { repair: JSON.stringify(how.repair), filter: JSON.stringify(filter) }).catch((error) => draw({ command: null, error }));
  if (!plan) return undefined;
  if (plan.count === 0) return draw({ body: h('p', 'No job matches any more.'), command: null });

  let rate = DEFAULT_RATE;
  const flags = () => ({ ...filter, discard: how.repair === 'discard', listed: plan.file, rate: rate !== DEFAULT_RATE && rate });
  const show = (body, further) => draw({ body, command: plan.file && stateCommand(subcommand(how), [], flags()), ...further });
  const confirm = (values) => {
    rate = values.rate;
    return carryOut(how, plan, rate, show, isOpen);
  };
  const question = (values) => {
    rate = values.rate;
    const rateField = field('Jobs a second', input('rate', DEFAULT_RATE, { type: 'number', min: 1, max: 10_000, required: true }));
    const body = [preview(plan), h('p', how.effect, ' A job that has moved on by then is left alone.'), rateField];
    show(body, { label: `${how.label} ${count(plan.count, 'job')}`, confirm, oninput: question });
  };
  return question({ rate });
}

/** `filter` has the flags of `funk state jobs`, with a state. */
export function bulkButtons(filter, suffix) {
  const buttonFor = (how) => button(`${how.label} ${suffix}…`, () => repairAll(how, filter), how === RESUME ? 'primary' : '');
  return h('div.buttons', repairsFor(filter.state).map(buttonFor));
}
