// ESLint settings for the client and its framework tests. `../check` applies them.

const js = require("@eslint/js");
const globals = require("globals");

module.exports = [
  { ignores: ["**/generated/"] },
  js.configs.recommended,
  {
    languageOptions: { globals: globals.nodeBuiltin },
    rules: { "eqeqeq": "error", "prefer-const": "error", "no-unused-vars": ["error", { ignoreRestSiblings: true }] },
  },
  { files: ["**/*.cjs"], languageOptions: { globals: globals.node } },
];
