// Slow loaders and failing clients, for the tests of the layers above the client.

import { vi } from "vitest";
import type { Client } from "../src/index.js";

/** A loader that returns when the test ends it. */
export function held() {
  let begin!: () => void;
  let end!: (value: unknown) => void;
  const [began, result] = [
    new Promise<void>((resolve) => (begin = resolve)),
    new Promise((resolve) => (end = resolve)),
  ];
  const load = vi.fn(() => {
    begin();
    return result;
  });
  return { began, end, load };
}

/** Makes the client refuse all calls while the work runs. */
export async function refusing(client: Client, work: () => Promise<unknown>): Promise<void> {
  const settings = client["core"].router["settings"];
  const { maxPendingBytes } = settings;
  settings.maxPendingBytes = 0;
  await work();
  settings.maxPendingBytes = maxPendingBytes;
}
