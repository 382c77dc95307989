// mdBook splits text only at spaces and hyphens. Without this script a search misses the method in `job.wait_for(name)`, and takes
// the flag `--all` for a word that is too common to index.
/* global elasticlunr */
(() => {
  const FLAG = /(?<![\w-])--\w[\w-]*/g;
  const asOneWord = (flag) => flag.replaceAll('-', '_');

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
    index.search = (query, options) => search(query.replace(FLAG, asOneWord), options);
    return index;
  };
})();
