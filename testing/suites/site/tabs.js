// Shows neighbouring examples in different languages as tabs, and remembers the reader's language. The Markdown needs no markup for that.
//
// A tab begins with a block of Rust, Python or TypeScript. It can also begin with a paragraph such as "In Python, ..." or
// "In Python and TypeScript, ...", if a block follows. Further blocks, such as commands, stay in the same tab.
(() => {
  const LANGUAGES = ['Rust', 'Python', 'TypeScript'];
  const LANGUAGE_OF_BLOCK = { rust: 'Rust', python: 'Python', ts: 'TypeScript', js: 'TypeScript' };
  const INTRODUCTION = /^In (Rust|Python|TypeScript)(?: and (Rust|Python|TypeScript))?\b/;
  const STORAGE_KEY = 'funk-language';

  const isBlock = (element) => element?.tagName === 'PRE';

  /** The languages of the tab that this element can begin. */
  function languagesOf(element) {
    if (isBlock(element)) {
      const label = /language-(\w+)/.exec(element.querySelector('code')?.className)?.[1];
      return [LANGUAGE_OF_BLOCK[label]].filter(Boolean);
    }
    const introduction = element.tagName === 'P' && isBlock(element.nextElementSibling) && INTRODUCTION.exec(element.textContent);
    return introduction ? introduction.slice(1).filter(Boolean) : [];
  }

  /** Finds the runs of two or more examples. Each example has its `languages` and its `elements`. */
  function findGroups(main) {
    const groups = [[]];
    for (const element of main.children) {
      const group = groups.at(-1);
      const languages = languagesOf(element);
      const last = group.at(-1);
      if (last && isBlock(element) && languages.every((language) => last.languages.includes(language))) {
        last.elements.push(element);
      } else if (languages.length === 0) {
        groups.push([]);
      } else if (group.some((example) => example.languages.some((language) => languages.includes(language)))) {
        groups.push([{ languages, elements: [element] }]);
      } else {
        group.push({ languages, elements: [element] });
      }
    }
    return groups.filter((group) => group.length > 1);
  }

  function create(tag, properties) {
    return Object.assign(document.createElement(tag), properties);
  }

  /** Replaces the examples by tabs, and returns each tab's `language`, `button` and `panel`. */
  function createTabs(examples, number) {
    const list = create('div', { role: 'tablist', ariaLabel: 'Language' });
    const box = create('div', { className: 'tabs' });
    examples[0].elements[0].before(box);
    box.append(list);
    const tabs = examples.flatMap(({ languages, elements }, position) => {
      const panel = create('div', { role: 'tabpanel', id: `tab-${number}-${position}`, ariaLabel: languages.join(' and ') });
      panel.append(...elements);
      box.append(panel);
      // The button says as much as such a paragraph.
      if (elements[0].textContent === `In ${languages[0]}:` && !elements[0].querySelector('a')) elements[0].remove();
      return languages.map((language) => ({ language, panel, button: create('button', { type: 'button', role: 'tab', textContent: language }) }));
    });
    tabs.sort((a, b) => LANGUAGES.indexOf(a.language) - LANGUAGES.indexOf(b.language));
    tabs.forEach((tab, position) => {
      tab.button.setAttribute('aria-controls', tab.panel.id);
      tab.button.addEventListener('click', () => choose(tab));
      tab.button.addEventListener('keydown', (event) => {
        const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
        if (!step || event.altKey || event.metaKey) return;
        // mdBook would turn the page.
        event.stopPropagation();
        choose(tabs.at((position + step) % tabs.length));
      });
      list.append(tab.button);
    });
    return tabs;
  }

  /** Shows that language in all groups. A group that lacks it shows its first tab. */
  function show(language) {
    for (const tabs of groups) {
      const shown = tabs.find((tab) => tab.language === language) ?? tabs[0];
      for (const tab of tabs) {
        tab.button.ariaSelected = tab === shown;
        tab.button.tabIndex = tab === shown ? 0 : -1;
        tab.panel.hidden = tab.panel !== shown.panel;
      }
    }
  }

  function choose({ language, button }) {
    // The groups above change their height, which must not move the button.
    const top = button.getBoundingClientRect().top;
    show(language);
    scrollBy(0, button.getBoundingClientRect().top - top);
    button.focus({ preventScroll: true });
    try {
      localStorage.setItem(STORAGE_KEY, language);
    } catch {
      // The browser forbids storage, so the choice lasts for this page.
    }
  }

  function storedLanguage() {
    try {
      return localStorage.getItem(STORAGE_KEY);
    } catch {
      return null;
    }
  }

  const main = document.querySelector('main');
  const groups = findGroups(main).map(createTabs);
  show(storedLanguage());

  // A search marks its words on the page. If all of them are in hidden tabs, the first of those opens.
  const marks = [...main.querySelectorAll('mark')];
  if (marks.length > 0 && marks.every((mark) => mark.closest('[role=tabpanel][hidden]'))) {
    show(groups.flat().find((tab) => tab.panel.contains(marks[0])).language);
  }
})();
