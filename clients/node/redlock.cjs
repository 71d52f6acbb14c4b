// Entry point for `require`. The API is documented in `redlock.d.cts`.

const library = require("redlock");

const Redlock = require("./generated/commonjs.cjs").dropIn.defineRedlock(library);

module.exports = Object.defineProperty({ ...library, Redlock, default: Redlock }, "__esModule", { value: true });
