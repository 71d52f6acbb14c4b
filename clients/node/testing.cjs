// Entry point for `require`. The API is documented in `testing.d.cts`.

module.exports = require("./generated/commonjs.cjs").testing;
