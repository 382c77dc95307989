import js from '@eslint/js';
import globals from 'globals';

const PAGES = ['http/src/console/*.js', 'state/examples/chatroom/*.js'];

export default [
  js.configs.recommended,
  { files: PAGES, languageOptions: { globals: globals.browser } },
  { ignores: PAGES, languageOptions: { globals: globals.node } },
];
