import * as redlockd from "redlockd";
import * as testing from "redlockd/testing";
import { expect, test, vi } from "vitest";

import defineTests from "./suite.cjs";

defineTests({ test, expect, timers: vi }, redlockd, testing);
