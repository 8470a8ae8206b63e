import { setImmediate } from "node:timers/promises";
import { expect, test } from "vitest";
import { Pacer, TASKS_PER_TURN } from "../src/pacer.js";

test("many tasks are spread over turns, in order and without the cancelled ones", async () => {
  const pacer = new Pacer();
  const done: number[] = [];
  const tasks = Array.from({ length: 3 * TASKS_PER_TURN + 1 }, (_, index) => () => void done.push(index));
  for (const task of [...tasks, tasks[TASKS_PER_TURN]]) pacer.run(task);
  pacer.cancel(tasks.at(-1)!);
  for (const turns of [1, 2, 3, 3]) {
    expect(done).toEqual([...Array(turns * TASKS_PER_TURN).keys()]);
    await setImmediate();
  }
});
