// Entry point for `require`. The API is documented in `node-cron.d.cts`.

module.exports = require("./generated/commonjs.cjs").nodeCron;
