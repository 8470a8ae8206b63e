// Reads an entry without generated code. Usage: loaded.js PROTO_FOLDER HOST:PORT

const grpc = require("@grpc/grpc-js");
const loader = require("@grpc/proto-loader");

const [, , folder, address] = process.argv;
const definition = loader.loadSync("cacheservice/v1/cache.proto", { includeDirs: [folder], longs: String });
const { CacheService } = grpc.loadPackageDefinition(definition).cacheservice.v1;
const cache = new CacheService(address, grpc.credentials.createInsecure());
cache.get({ key: "ts:user:1" }, (error, found) => {
  if (error) throw error;
  console.log(JSON.stringify({ value: found.value.toString(), version: found.version }));
  cache.close();
});
