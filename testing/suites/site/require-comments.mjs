// A plugin of TypeDoc that reports each export and member without a doc comment. TypeDoc's own check would also demand one for each
// field of an inline type, such as `{ name, value }`.

function* undocumented(item) {
  // The comment of a class covers its constructor.
  const isExempt = item.isReference() || item.name === 'constructor';
  const parts = item.comment ? [item] : (item.signatures ?? [item.getSignature ?? item]);
  if (!isExempt && !parts.every(({ comment }) => comment?.summary.length)) yield item.getFriendlyFullName();
  for (const child of item.children ?? []) yield* undocumented(child);
}

export function load(app) {
  app.on('validateProject', (project) => {
    for (const module of project.children) {
      for (const name of undocumented(module)) app.logger.error(`${name} is public: give it a doc comment`);
    }
  });
}
