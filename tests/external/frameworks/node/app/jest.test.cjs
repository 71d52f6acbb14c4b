const { expect, jest: timers, test } = require("@jest/globals");

require("./suite.cjs")({ test, expect, timers }, require("redlockd"), require("redlockd/testing"));
