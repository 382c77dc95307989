// A plugin of TypeDoc that links each page to the manual. The option `navigationLinks` alone does not adjust a path to the page's folder.
import { posix } from 'node:path';

export function load(app) {
  app.renderer.on('beginPage', ({ url }) => {
    const folder = posix.dirname(`/api/typescript/${url}`);
    app.options.getValue('navigationLinks')['The manual'] = posix.relative(folder, '/docs/learning/typescript.html');
  });
}
