// The timers are taken when this file is loaded, so that a test's fake timers do not replace them later.

import * as timers from "node:timers";
import * as promises from "node:timers/promises";

export const { clearInterval, clearTimeout, setImmediate, setInterval, setTimeout } = timers;
export const { setImmediate: nextTurn, setTimeout: delay } = promises;
