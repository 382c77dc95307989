// The URLs of the views. All of a view's state is in the fragment, so it can be bookmarked.

import { entityOf, withQuery } from './api.js';

export const href = (view, parameters) => withQuery(`#/${view}`, parameters);

export const entityHref = (entity, further) => href('entity', { ...entityOf(entity), ...further });

export function currentRoute() {
  const [, view = '', query = ''] = /^#\/([^?]*)\??(.*)$/s.exec(location.hash) ?? [];
  return { view, parameters: Object.fromEntries(new URLSearchParams(query)) };
}

/** The attributes of a form that opens a view with those of its fields that are filled in. */
export function submitsTo(view, toParameters = (fields) => fields) {
  const onsubmit = (event) => {
    event.preventDefault();
    location.hash = href(view, toParameters(Object.fromEntries([...new FormData(event.currentTarget)].filter(([, value]) => value !== ''))));
  };
  return { role: 'search', onsubmit };
}
