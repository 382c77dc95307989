import js from '@eslint/js';
import globals from 'globals';
import typescript from 'typescript-eslint';

// Scripts for Node end in .mjs.
const PAGES = ['**/*.js'];

export default [
  js.configs.recommended,
  ...typescript.configs.strict.map((config) => ({ ...config, files: ['**/*.ts', '**/*.cts'] })),
  { files: PAGES, languageOptions: { globals: globals.browser } },
  { ignores: PAGES, languageOptions: { globals: globals.node } },
];
