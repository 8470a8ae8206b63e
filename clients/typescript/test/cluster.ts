/** The running nodes that the tests use; by default those of `make run`. */
export const TARGET = process.env.CACHESERVICE_TARGET ?? "127.0.0.1:7700";
/** Long enough for a heavily loaded machine. */
export const timeoutMs = 30_000;
