// Filters the rows of a timeline. Faults and skips always stay, and so do the notes that name the chosen key.
const key = /** @type {HTMLSelectElement} */ (document.getElementById('key'));
const cluster = /** @type {HTMLInputElement} */ (document.getElementById('cluster'));

/** @param {HTMLElement} row */
function isShown(row) {
  if (row.className === 'Cluster') return cluster.checked;
  if (['Fault', 'Skip'].includes(row.className) || key.value === '') return true;
  if (row.dataset.key) return row.dataset.key === key.value;
  return row.querySelector('div').textContent.split(/[\s/:?="',]/).includes(key.value);
}

function filter() {
  for (const row of document.querySelectorAll('tbody tr')) row.hidden = !isShown(row);
}

document.addEventListener('change', filter);
filter();
