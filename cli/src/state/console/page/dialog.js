// Asks before each change. It says what will happen, and shows the command that does the same.

import { post } from './api.js';
import { h, patch } from './dom.js';
import { sentence } from './format.js';
import { readCluster, refreshAll } from './sources.js';
import { button, commandLine, name, note } from './widgets.js';

/** The effects of a change, such as a job that finishes, need a moment. */
const FOLLOW_UP_MS = 2000;

const dialog = document.getElementById('dialog');
let opened = 0;

const valuesOf = ({ currentTarget: form }) => Object.fromEntries(new FormData(form));

export const mayChange = () => readCluster().data.may_change;

export function refreshAfterChange() {
  refreshAll();
  setTimeout(refreshAll, FOLLOW_UP_MS);
}

/**
 * Opens the dialog. `isOpen` of the result tells whether it still shows this change.
 * Its `draw` takes the `body`, the `command` or `null`, an `error`, and while the change can be made its `label` and `confirm`.
 * `confirm` and `oninput` get the values of the fields. While there is a `stop`, the button and Escape call that, and the dialog stays.
 */
export function openDialog(title, isDestructive) {
  const own = ++opened;
  const isOpen = () => dialog.open && own === opened;
  dialog.replaceChildren();
  dialog.showModal();
  const draw = ({ body, command, error, label, confirm, stop, oninput }) => {
    if (!isOpen()) return;
    const canConfirm = confirm && mayChange();
    const onsubmit = (event) => {
      event.preventDefault();
      if (canConfirm) confirm(valuesOf(event));
    };
    dialog.oncancel = stop && ((event) => {
      event.preventDefault();
      stop();
    });
    const introduction = mayChange() ? note('The same as a command:') : note('This console only reads. Start it with ', name('--allow-changes'), ', or run this command:');
    const leave = stop ? button('Stop', stop) : button(canConfirm ? 'Back' : 'Close', () => dialog.close());
    const form = h(
      'form',
      { onsubmit, oninput: (event) => oninput?.(valuesOf(event)) },
      h('h2', { id: 'dialog-title' }, title),
      h('div.body', { 'aria-live': 'polite' }, body, error && h('p.failure', sentence(error.message))),
      h('div', command !== null && [introduction, commandLine(command)]),
      h('div.buttons', leave, canConfirm && h(`button.${isDestructive ? 'danger' : 'primary'}`, label)),
    );
    patch(dialog, form);
    if (document.activeElement === dialog || !dialog.contains(document.activeElement)) dialog.querySelector('.buttons button').focus();
  };
  return { draw, isOpen, close: () => isOpen() && dialog.close() };
}

/**
 * Asks about a change that takes one request. `request` returns the path and the parameters. `subject` resolves to what the change destroys.
 * With `fields`, the dialog is a form: `command` and `request` get its values.
 */
export async function ask({ title, effect, label, isDestructive, subject, fields, command, request }) {
  const { draw, close } = openDialog(title, isDestructive);
  let [values, shown] = [{}, subject && h('p.loading', 'Loading…')];
  // The fields stay in place throughout, and so keep what was typed.
  const show = (further, status) => draw({ body: [shown && h('div', shown.cloneNode(true)), h('p', effect), fields?.(), status], command: command(values), label, ...further });
  const oninput = (changed) => {
    values = changed;
    show({ confirm, oninput });
  };
  async function confirm(submitted) {
    values = submitted;
    show({}, h('p.loading', 'Working…'));
    await post(...request(values)).then(close, (error) => show({ error, ...(fields && { confirm, oninput }) }));
    refreshAfterChange();
  }
  if (subject) show({});
  try {
    shown = await subject?.();
  } catch (error) {
    return draw({ command: null, error });
  }
  show({ confirm, oninput });
}

/** A button that asks about a change. */
export const changeButton = (text, change) => button(`${text}…`, () => ask({ label: text, ...change }));
