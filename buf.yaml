version: v2
modules:
  - path: proto
lint:
  use:
    - STANDARD
    - COMMENTS
  ignore:
    - proto/google
breaking:
  use:
    - FILE
    # A field or enum value that was never released may be removed, if its number and its name are reserved.
    - FIELD_NO_DELETE_UNLESS_NAME_RESERVED
    - FIELD_NO_DELETE_UNLESS_NUMBER_RESERVED
    - ENUM_VALUE_NO_DELETE_UNLESS_NAME_RESERVED
    - ENUM_VALUE_NO_DELETE_UNLESS_NUMBER_RESERVED
  except:
    - ENUM_VALUE_NO_DELETE
    - FIELD_NO_DELETE
  ignore_only:
    # Only nodes use this file, and they check each other's protocol version. A message cannot be reserved.
    MESSAGE_NO_DELETE:
      - proto/cacheservice/v1/peer.proto
