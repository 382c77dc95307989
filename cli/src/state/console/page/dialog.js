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

export const mayChange = () => readCluster().data.may_change;

export function refreshAfterChange() {
  refreshAll();
  setTimeout(refreshAll, FOLLOW_UP_MS);
}

/**
 * Opens the dialog. `isOpen` of the result tells whether it still shows this change.
 * Its `draw` takes the `body`, the `command`, an `error`, and while the change can be made its `label` and `confirm`.
 */
export function openDialog(title, isDestructive) {
  const own = ++opened;
  const isOpen = () => dialog.open && own === opened;
  dialog.replaceChildren();
  dialog.showModal();
  const draw = ({ body, command, error, label, confirm, closeLabel, onchange }) => {
    if (!isOpen()) return;
    const canConfirm = confirm && mayChange();
    const onsubmit = (event) => {
      event.preventDefault();
      if (canConfirm) confirm();
    };
    const form = h(
      'form',
      { onsubmit, onchange: (event) => onchange?.(Object.fromEntries(new FormData(event.currentTarget))) },
      h('h2', { id: 'dialog-title' }, title),
      h('div.body', { 'aria-live': 'polite' }, body, error && h('p.failure', sentence(error.message))),
      h('div', mayChange() ? note('The same as a command:') : note('This console only reads. Start it with ', name('--allow-changes'), ', or run this command:'), commandLine(command)),
      h('div.buttons', button(closeLabel ?? (canConfirm ? 'Back' : 'Close'), () => dialog.close()), canConfirm && h(`button.${isDestructive ? 'danger' : 'primary'}`, label)),
    );
    patch(dialog, form);
    if (document.activeElement === dialog || !dialog.contains(document.activeElement)) dialog.querySelector('.buttons button').focus();
  };
  return { draw, isOpen, close: () => isOpen() && dialog.close() };
}

/**
 * Asks about a change that takes one request. With `fields`, the dialog is a form: `command` and `request` get its values.
 * `request` returns the path and the parameters.
 */
export function ask({ title, effect, label, isDestructive, fields, values = {}, command, request }) {
  const { draw, close } = openDialog(title, isDestructive);
  const show = (further) => draw({ body: [h('p', effect), fields?.()], command: command(values), label, ...further });
  const onchange = (changed) => {
    values = changed;
    show({ confirm, onchange });
  };
  async function confirm() {
    show({ body: h('p.loading', 'Working…') });
    await post(...request(values)).then(close, (error) => show({ error, ...(fields && { confirm, onchange }) }));
    refreshAfterChange();
  }
  show({ confirm, onchange });
}

/** A button that asks about a change. */
export const changeButton = (text, change) => button(`${text}…`, () => ask({ label: text, ...change }));
