const RETRY_MS = 500;
// Shorter than the ten minutes for which an idempotency key is remembered.
const GIVE_UP_MS = 120_000;

const room = location.pathname;
const element = (id) => document.getElementById(id);
const [posts, earlier] = ['posts', 'earlier'].map(element);
const report = (text) => (element('status').textContent = text);
element('room').textContent = decodeURIComponent(room.split('/').pop());

async function request(path, options) {
  for (const end = Date.now() + GIVE_UP_MS; Date.now() < end; ) {
    const response = await fetch(`${room}/${path}`, options).catch(() => null);
    if (response?.ok) return response;
    if (response && ![502, 503, 504].includes(response.status)) throw new Error(await response.text());
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
  throw new Error('The room cannot be reached.');
}

function render({ position, value }) {
  const [item, author, text] = ['li', 'b', 'span'].map((tag) => document.createElement(tag));
  item.dataset.index = position.split('-')[1];
  author.textContent = value.author;
  text.textContent = value.text;
  item.append(author, text);
  return item;
}

const firstIndex = () => Number(posts.firstChild?.dataset.index ?? 0);

// The browser reconnects by itself, and continues after the last event.
const events = new EventSource(`${room}/events`);
events.onopen = () => report('Connected');
events.onerror = () => report('Reconnecting…');
events.onmessage = (event) => {
  posts.append(render({ position: event.lastEventId, value: JSON.parse(event.data) }));
  earlier.hidden = firstIndex() === 0;
};
events.addEventListener('trimmed', () => posts.replaceChildren());

earlier.onclick = async () => {
  earlier.hidden = earlier.disabled = true;
  await request(`before/${firstIndex()}`)
    .then((response) => response.json())
    .then((entries) => posts.prepend(...entries.map(render)))
    .catch((error) => report(error.message));
  earlier.disabled = false;
  earlier.hidden = firstIndex() === 0;
};

// One at a time, to keep their order. The idempotency key makes the retries safe.
let sending = Promise.resolve();
element('form').onsubmit = (event) => {
  event.preventDefault();
  const headers = { 'content-type': 'application/json', 'idempotency-key': crypto.randomUUID() };
  const body = JSON.stringify({ author: element('author').value, text: element('text').value });
  element('text').value = '';
  sending = sending.then(() => request('posts', { method: 'POST', headers, body })).catch((error) => report(error.message));
};
