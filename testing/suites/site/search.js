// Improves mdBook's search in two ways.
//
// mdBook splits text only at spaces and hyphens. Without this script a search misses the method in `job.wait_for(name)`, and takes
// the flag `--all` for a word that is too common to index.
//
// mdBook also ranks all sections alike. This script prefers the introductions of pages, and puts the pages for contributors last.
/* global elasticlunr */
(() => {
  const FLAG = /(?<![\w-])--\w[\w-]*/g;
  const asOneWord = (flag) => flag.replaceAll('-', '_');

  /** These pages use all terms of the manual, and use them often. Their sections come after all others. */
  const RANKED_LAST = /^(docs\/internals\/|fuzz\/|(ARCHITECTURE|CHANGELOG|CONTRIBUTING)\.html)/;
  /** The first section of a page says what the page is about, so its score is multiplied by this. */
  const INTRODUCTION_WEIGHT = 2.5;

  function ranked(results) {
    const page = (ref) => window.search.doc_urls[ref]?.split('#')[0];
    const isLast = ({ ref }) => RANKED_LAST.test(page(ref));
    const score = ({ ref, score }) => (page(ref) === page(ref - 1) ? score : score * INTRODUCTION_WEIGHT);
    return results.sort((a, b) => isLast(a) - isLast(b) || score(b) - score(a));
  }

  function missedWords(text) {
    const names = elasticlunr.tokenizer(text).filter((word) => /\w\W+\w/.test(word)).flatMap((word) => word.match(/\w+/g));
    return [...names, ...(text.toLowerCase().match(FLAG) ?? []).map(asOneWord)];
  }

  const { load } = elasticlunr.Index;
  elasticlunr.Index.load = function (stored) {
    const index = load.call(this, stored);
    for (const [ref, section] of Object.entries(stored.documentStore.docs)) {
      for (const field of stored.fields) {
        const words = index.index[field];
        for (const word of index.pipeline.run(missedWords(section[field]))) {
          // The weight is the square root of the count.
          words.addToken(word, { ref, tf: Math.hypot(words.getTermFrequency(word, ref), 1) });
        }
      }
    }
    const search = index.search.bind(index);
    index.search = (query, options) => ranked(search(query.replace(FLAG, asOneWord), options));
    return index;
  };
})();
