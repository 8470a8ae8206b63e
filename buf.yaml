version: v2
modules:
  - path: proto
lint:
  use:
    - STANDARD
    - COMMENTS
  ignore:
    - proto/google
  ignore_only:
    # These repeat public fields without their comments. tests/unit/test_protos.py requires one for each of their own.
    COMMENT_FIELD: &extensions
      - proto/cacheservice/driver/v1/driver.proto
      - proto/cacheservice/peer/v1/peer.proto
    COMMENT_ONEOF: *extensions
    COMMENT_ENUM_VALUE: *extensions
    # A driver's rpc takes the public request or response if it adds nothing to that.
    RPC_REQUEST_RESPONSE_UNIQUE:
      - proto/cacheservice/driver/v1/driver.proto
      - proto/cacheservice/v1/cache.proto
breaking:
  use:
    - FILE
    - FIELD_NO_DELETE_UNLESS_NAME_RESERVED
    - FIELD_NO_DELETE_UNLESS_NUMBER_RESERVED
  except:
    - FIELD_NO_DELETE
