// Writes an entry, reads it, and replaces it if it still has the version that was read.
// Usage: client.js HOST:PORT

import { credentials, ServiceError } from "@grpc/grpc-js";
import { CacheServiceClient, GetRequest, GetResponse, SetRequest, SetResponse } from "./cacheservice/v1/cache";

const key = "ts:user:1";
const cache = new CacheServiceClient(process.argv[2], credentials.createInsecure());

function called<Answer>(call: (done: (error: ServiceError | null, answer: Answer) => void) => void): Promise<Answer> {
  return new Promise((resolve, reject) => call((error, answer) => (error ? reject(error) : resolve(answer))));
}

async function main(): Promise<void> {
  const value = Buffer.from("Ada");
  const stored = await called<SetResponse>((done) => cache.set(SetRequest.fromPartial({ key, value }), done));
  const found = await called<GetResponse>((done) => cache.get(GetRequest.fromPartial({ key }), done));
  const change = { key, value: Buffer.from("Bob"), ifVersion: found.version };
  const changed = await called<SetResponse>((done) => cache.set(SetRequest.fromPartial(change), done));
  console.log(
    JSON.stringify({
      value: found.value?.toString(),
      isSameVersion: found.version === stored.version,
      version: `${changed.version}`,
    }),
  );
}

main()
  .catch((error: ServiceError) => {
    console.error(error.message);
    process.exitCode = 1;
  })
  .finally(() => cache.close());
