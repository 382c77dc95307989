import js from '@eslint/js';
import globals from 'globals';
import typescript from 'typescript-eslint';

// Scripts for Node end in .mjs.
const PAGES = ['**/*.js'];
// docs/building/sdk-reference.md recommends this rule.
const DROPPED_RESULT = 'ExpressionStatement > AwaitExpression > CallExpression[callee.property.name=/^(signalJob|sendEvent)$/]';

export default [
  js.configs.recommended,
  ...typescript.configs.strict.map((config) => ({ ...config, files: ['**/*.ts', '**/*.cts'] })),
  { files: ['**/*.ts'], rules: { 'no-restricted-syntax': ['error', { selector: DROPPED_RESULT, message: 'Handle the result false.' }] } },
  { files: PAGES, languageOptions: { globals: globals.browser } },
  { ignores: PAGES, languageOptions: { globals: globals.node } },
];
