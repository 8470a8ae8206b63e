version: v2
clean: true
inputs:
  - directory: ../..
    paths:
      - ../../proto/cacheservice/v1/cache.proto
      - ../../proto/cacheservice/v1/cluster.proto
      - ../../proto/cacheservice/v1/collections.proto
      - ../../proto/cacheservice/v1/explain.proto
      - ../../proto/cacheservice/v1/topics.proto
      - ../../proto/cacheservice/driver/v1/driver.proto
plugins:
  - local: protoc-gen-ts_proto
    out: src/generated
    strategy: all
    include_imports: true
    include_wkt: true
    opt:
      - annotateFilesWithVersion=false
      - comments=false
      - env=node
      - exportCommonSymbols=false
      - forceLong=bigint
      - importSuffix=.js
      - outputJsonMethods=false
      - outputServices=grpc-js
      - removeEnumPrefix=true
      - useExactTypes=false
