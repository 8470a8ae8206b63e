// Slow loaders and failing clients, for the tests of the layers above the client.

import type Keyv from "keyv";
import { vi } from "vitest";
import type { Client } from "../src/index.js";

/** A loader that returns when the test ends it. */
export function held() {
  const [began, result] = [Promise.withResolvers<void>(), Promise.withResolvers<unknown>()];
  const load = vi.fn(() => {
    began.resolve();
    return result.promise;
  });
  return { began: began.promise, end: result.resolve, load };
}

/** Makes Keyv 6 hide its store's errors, as Keyv 5 does and as any listener does. */
export function quiet(keyv: Keyv): Keyv {
  keyv.on("error", () => {});
  return keyv;
}

/** Makes the client refuse all calls while the work runs. */
export async function refusing(client: Client, work: () => Promise<unknown>): Promise<void> {
  const settings = client["core"].router["settings"];
  const { maxPendingBytes } = settings;
  settings.maxPendingBytes = 0;
  await work();
  settings.maxPendingBytes = maxPendingBytes;
}
