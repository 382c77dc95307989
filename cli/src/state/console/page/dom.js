// Builds and updates elements. Strings become text nodes, never markup.

const HANDLERS = ['onclick', 'onsubmit', 'oninput'];

const flatten = (children) => children.flat(Infinity).filter((child) => child || child === 0);

/** An element. `tag` may have classes, as in `p.note`. An object after it has attributes and handlers. Empty children are left out. */
export function h(tag, ...children) {
  const [name, ...classes] = tag.split('.').filter(Boolean);
  const element = document.createElement(name);
  element.classList.add(...classes);
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [attribute, value] of Object.entries(attributes)) {
    if (HANDLERS.includes(attribute)) element[attribute] = value;
    else if (value !== undefined && value !== false) element.setAttribute(attribute, value === true ? '' : value);
  }
  element.append(...flatten(children));
  return element;
}

function patchNode(old, fresh) {
  if (old.nodeName !== fresh.nodeName || old.id !== fresh.id || old.dataset?.key !== fresh.dataset?.key) return old.replaceWith(fresh);
  if (old instanceof Text) return old.data === fresh.data || (old.data = fresh.data);
  // Whether a `details` is open is the reader's choice.
  for (const name of old.getAttributeNames()) if (name !== 'open' && !fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  for (const handler of HANDLERS) old[handler] = fresh[handler];
  patch(old, ...fresh.childNodes);
}

/**
 * Gives `parent` these children, and keeps the nodes that are alike. So focus, selection and typed text survive each refresh.
 * A node is never reused for another `data-key`, so that a focused button cannot come to mean another job.
 */
export function patch(parent, ...children) {
  const fresh = flatten(children).map((child) => (child instanceof Node ? child : new Text(child)));
  const old = [...parent.childNodes];
  old.slice(fresh.length).forEach((node) => node.remove());
  fresh.forEach((node, at) => (at < old.length ? patchNode(old[at], node) : parent.append(node)));
}
