// Entry point for `require`. The API is documented in `index.d.cts`.

module.exports = require("./generated/commonjs.cjs").index;
