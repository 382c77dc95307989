// Draws the blocks of Mermaid, as GitHub does. Only a page that has such a block loads the library, which is large.
(() => {
  const blocks = document.querySelectorAll('main code.language-mermaid');
  if (blocks.length === 0) return;

  const DARK_THEMES = ['navy', 'coal', 'ayu'];
  const diagrams = [...blocks].map((block) => ({ source: block.textContent, element: block.parentElement }));
  let drawnTheme;

  async function draw() {
    const theme = DARK_THEMES.some((name) => document.documentElement.classList.contains(name)) ? 'dark' : 'default';
    if (theme === drawnTheme) return;
    drawnTheme = theme;
    // Mermaid measures its texts in the font that is named here.
    globalThis.mermaid.initialize({ startOnLoad: false, theme, look: 'classic', fontFamily: 'sans-serif', sequence: { mirrorActors: false } });
    for (const [number, diagram] of diagrams.entries()) {
      const { svg } = await globalThis.mermaid.render(`diagram-${theme}-${number}`, diagram.source);
      const figure = Object.assign(document.createElement('figure'), { className: 'diagram', innerHTML: svg });
      diagram.element.replaceWith(figure);
      diagram.element = figure;
    }
  }

  const library = Object.assign(document.createElement('script'), { src: new URL('mermaid/dist/mermaid.tiny.js', document.currentScript.src) });
  library.addEventListener('load', () => {
    void draw();
    // mdBook names the reader's theme in a class of the root element.
    new MutationObserver(draw).observe(document.documentElement, { attributeFilter: ['class'] });
  });
  document.head.append(library);
})();
