// Paths are relative to the root of the repository, where `npm run lint` runs ESLint.

import js from "@eslint/js";
import globals from "globals";

export default [
  // These scripts have neither lint nor types.
  { ignores: ["diagnostic/ui/{api,app,cluster,dom,entries,live,route,status,theme,value}.js"] },
  js.configs.recommended,
  {
    languageOptions: { globals: globals.browser },
    rules: { eqeqeq: "error", "max-lines": ["error", 400], "no-shadow": "error", "no-var": "error", "prefer-const": "error" },
  },
  { files: ["testkit/ui/*.js"], languageOptions: { globals: globals.node } },
];
