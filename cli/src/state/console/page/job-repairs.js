// The buttons that resume, retry and cancel one job, or all that match a filter.

import { entityOf, post } from './api.js';
import { entityCommand, stateCommand } from './commands.js';
import { changeButton, mayChange, openDialog, refreshAfterChange } from './dialog.js';
import { h } from './dom.js';
import { count, keyText, number, oneLine, shorten } from './format.js';
import { groupSummary, groupsOf } from './job-groups.js';
import { button, field, input, note } from './widgets.js';

const DEFAULT_RATE = '100';
const SHOWN_GROUPS = 3;

const RESUME = {
  label: 'Resume', done: 'Resumed', action: 'resume-kept-job', repair: 'retry',
  effect: 'A resumed job continues at the step that has failed. Its finished steps keep their results, and do not run again.',
};
const DISCARD = {
  label: 'Discard', done: 'Discarded', action: 'discard-kept-job', repair: 'cancel', isDestructive: true,
  effect: 'This deletes the kept steps, so the job can never be resumed. What its steps have done is not undone.',
};
const RETRY = {
  label: 'Retry', done: 'Retried', action: 'retry-job', repair: 'retry',
  effect: 'A retried job runs at once, without waiting for its backoff. Its finished steps keep their results, and do not run again.',
};
const CANCEL = {
  label: 'Cancel', done: 'Cancelled', action: 'cancel-job', repair: 'cancel', isDestructive: true,
  effect: 'A cancelled job ends at once, and its steps are deleted. No handler runs, so what its steps have done is not undone.',
};
const COMPENSATE = {
  label: 'Compensate and cancel', done: 'Cancelled', action: 'compensate-job', repair: 'compensate', isDestructive: true,
  effect: "This cancels the job, and runs the program's handler of failed jobs, which can undo its steps. Without such a handler the job just ends.",
};
const REPAIRS = { failed: [RESUME, DISCARD], failing: [RETRY, COMPENSATE, CANCEL], compensating: [RETRY, CANCEL], unread: [] };

const repairsFor = (state) => REPAIRS[state] ?? [COMPENSATE, CANCEL];
const subcommand = ({ repair }) => (repair === 'retry' ? 'retry' : 'cancel');

/** A row of a list has no room for all of them. */
export function jobButtons(job, { isBrief } = {}) {
  const buttonFor = (how) => changeButton(how.label, {
    ...how,
    title: `${how.label} the job ${oneLine(job.job)} of ${oneLine(job.kind)} ${shorten(keyText(job), 80)}?`,
    label: `${how.label} the job`,
    command: () => entityCommand(subcommand(how), job, { job: job.job, compensate: how === COMPENSATE }),
    request: () => ['api/repair', { ...entityOf(job), action: how.action, job: job.job, failed_ms: job.failed_ms }],
  });
  return h('div.buttons', repairsFor(job.state).filter((how) => !isBrief || how !== COMPENSATE).map(buttonFor));
}

function preview(plan) {
  const groups = groupsOf(plan.items);
  const further = groups.length - SHOWN_GROUPS;
  const summaries = groups.slice(0, SHOWN_GROUPS).map((group) => groupSummary(group, plan.count > plan.items.length));
  return [summaries, further > 0 && note(`And ${count(further, 'further group')}.`)];
}

/** Lists the jobs that match, asks, and then changes exactly those. */
async function repairAll(how, filter, members) {
  const { draw, isOpen } = openDialog(`${how.label} all jobs ${members ? 'of this group' : 'that match'}?`, how.isDestructive);
  let rate = DEFAULT_RATE;
  const flags = () => ({ ...filter, compensate: how === COMPENSATE, rate: rate !== DEFAULT_RATE && rate });
  const show = (body, further) => draw({ body, command: stateCommand(subcommand(how), [], flags()), ...further });
  const caution = note('The command selects by a part of the error, in any step. Add --dry-run to see its jobs first.');
  if (!mayChange()) return show([h('p', how.effect), caution]);

  async function confirm(plan) {
    let [changed, skipped, left] = [0, 0, plan.count];
    const progress = () => [
      h('p', `${how.done} ${number(changed)} of ${count(plan.count, 'job')}.`, skipped > 0 && ` ${number(skipped)} had changed meanwhile.`),
      h('progress', { max: plan.count, value: plan.count - left }),
    ];
    try {
      while (left > 0 && isOpen()) {
        show(progress(), { closeLabel: 'Stop' });
        const batch = await post('api/plan/continue', { id: plan.id, rate });
        [changed, skipped, left] = [changed + batch.changed, skipped + batch.skipped, batch.left];
      }
      show(progress());
    } catch (error) {
      show([progress(), note('Some more may have been changed. Begin again for the rest.')], { error });
    }
    refreshAfterChange();
  }

  function question(plan) {
    const rateField = field('Jobs a second', input('rate', DEFAULT_RATE, { type: 'number', min: 1, max: 10_000, required: true }));
    const onchange = (values) => {
      rate = values.rate;
      question(plan);
    };
    show([preview(plan), h('p', how.effect), rateField, members && caution], { label: `${how.label} ${count(plan.count, 'job')}`, confirm: () => confirm(plan), onchange });
  }

  show(h('p.loading', 'Listing the jobs that match…'));
  const listed = (plan) => (plan.count ? question(plan) : show(h('p', 'No job matches any more.')));
  return post('api/plan', {}, [how.repair, filter, members?.map(({ key, key_hex }) => [key, key_hex]) ?? null]).then(listed, (error) => show([], { error }));
}

/** `filter` must have a state. With `members`, no job of another entity is changed. */
export function bulkButtons(filter, suffix, members) {
  const buttonFor = (how) => button(`${how.label} ${suffix}…`, () => repairAll(how, filter, members), how === RESUME ? 'primary' : '');
  return h('div.buttons', repairsFor(filter.state).map(buttonFor));
}
