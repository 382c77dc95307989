// The links that turn the pages of a list.

import { h } from './dom.js';

/** A link that leads nowhere stays in place, so that it keeps the keyboard's focus. */
function link(id, text, target) {
  const onclick = (event) => {
    if (!target) return event.preventDefault();
    const list = event.currentTarget.closest('section, article');
    if (list.getBoundingClientRect().top < 0) list.scrollIntoView();
  };
  return h('a', { id, href: target || location.hash, 'aria-disabled': !target && 'true', onclick }, text);
}

/** `previous` and `next` are URLs, if there are such pages. With `nextText`, only a sample is shown so far. It follows its list, in a `section` or an `article`. */
export function pager(id, { previous, next, nextText }) {
  return h('p.pages', (previous || next) && [!nextText && link(`${id} previous`, 'Previous page', previous), link(`${id} next`, nextText ?? 'Next page', next)]);
}
