package cacheservice;

import static java.nio.charset.StandardCharsets.UTF_8;

import cacheservice.CacheServiceException.InvalidArgument;
import cacheservice.driver.v1.CollectionOperation;
import cacheservice.driver.v1.DeleteRequest;
import cacheservice.driver.v1.GetRequest;
import cacheservice.driver.v1.KeyOperation;
import cacheservice.driver.v1.LeaseOptions;
import cacheservice.driver.v1.ReleaseLeaseRequest;
import cacheservice.driver.v1.SetRequest;
import cacheservice.v1.Attempt;
import cacheservice.v1.CollectionOptions;

/**
 * An operation on one key, as it is stored.
 *
 * @param form which others it can share a batch with
 * @param kind what its retries need
 */
record Operation(String key, KeyOperation message, Form form, Call.Kind kind) {
  /** The first four travel as columns, and the others as a list of operations. */
  enum Form {
    VALUES,
    LEASES,
    SETS,
    DELETES,
    READS,
    WRITES;

    boolean changesKey() {
      return this == SETS || this == DELETES || this == WRITES;
    }
  }

  /** What a flat request can ask for. */
  static final LeaseOptions USUAL_LEASE =
      LeaseOptions.newBuilder().setShortFirst(true).setVerifies(true).build();

  private static final int MAX_KEY_BYTES = 3_072;

  Operation {
    Nodes.checked(key);
  }

  /** Returns null for a name within the bounds. A node would refuse a whole batch for any other. */
  static InvalidArgument faultOf(String what, String name) {
    if (!name.isEmpty()
        && (name.length() <= MAX_KEY_BYTES / 3 || name.getBytes(UTF_8).length <= MAX_KEY_BYTES)) {
      return null;
    }
    return new InvalidArgument(
        what + " must be 1 to 3,072 bytes, got " + name.getBytes(UTF_8).length);
  }

  static String checkName(String what, String name) {
    if (faultOf(what, Nodes.checked(name)) instanceof InvalidArgument fault) {
      throw fault;
    }
    return name;
  }

  /** A read whose result may have only the outcome and the value. */
  static Operation value(String key, boolean inLoader) {
    var message =
        KeyOperation.newBuilder()
            .setGet(GetRequest.newBuilder().setKey(key).setInLoader(inLoader))
            .build();
    return new Operation(key, message, inLoader ? Form.READS : Form.VALUES, Call.Kind.PLAIN);
  }

  /** A read whose result describes the whole entry. */
  static Operation of(GetRequest read) {
    return new Operation(
        read.getKey(), KeyOperation.newBuilder().setGet(read).build(), Form.READS, Call.Kind.PLAIN);
  }

  static Operation of(SetRequest set) {
    boolean isPlain =
        set.getConditionCase() == SetRequest.ConditionCase.CONDITION_NOT_SET
            && set.getLeaseToken().isEmpty()
            && set.getTagsCount() == 0
            && set.getStaleIfErrorSeconds() == 0
            && !set.getAbsent()
            && !set.hasExpiresByDefault();
    var kind = set.getLeaseToken().isEmpty() ? Call.Kind.WRITE : Call.Kind.PLAIN;
    return new Operation(
        set.getKey(),
        KeyOperation.newBuilder().setSet(set).build(),
        isPlain ? Form.SETS : Form.WRITES,
        kind);
  }

  static Operation of(DeleteRequest delete) {
    boolean isPlain = !delete.hasIfVersion() && delete.getCauseValue() == 0;
    return new Operation(
        delete.getKey(),
        KeyOperation.newBuilder().setDelete(delete).build(),
        isPlain ? Form.DELETES : Form.WRITES,
        Call.Kind.WRITE);
  }

  static Operation of(ReleaseLeaseRequest release) {
    return upkeep(release.getKey(), KeyOperation.newBuilder().setRelease(release));
  }

  /** A read that asks for the lease, and does not wait for it. */
  static Operation leased(GetRequest read) {
    boolean fitsColumns =
        !read.getInLoader() && read.getTicket() == 0 && read.getLeaseSeconds() == 0;
    return new Operation(
        read.getKey(),
        KeyOperation.newBuilder().setGet(read).build(),
        fitsColumns ? Form.LEASES : Form.READS,
        Call.Kind.WAITING);
  }

  static Operation read(String key, CollectionOperation.Builder read) {
    return upkeep(key, KeyOperation.newBuilder().setCollection(read));
  }

  /** Changes no entry, and so may be repeated freely. */
  static Operation upkeep(String key, KeyOperation.Builder message) {
    return new Operation(key, message.build(), Form.READS, Call.Kind.PLAIN);
  }

  static Operation write(String key, KeyOperation.Builder message) {
    return new Operation(key, message.build(), Form.WRITES, Call.Kind.WRITE);
  }

  static Operation write(String key, CollectionOperation.Builder write) {
    return write(key, KeyOperation.newBuilder().setCollection(write));
  }

  /** The options in a write of a collection. */
  static CollectionOptions.Builder optionsOf(CollectionOperation.Builder write) {
    return switch (write.getOperationCase()) {
      case SORTED_SET_ADD -> write.getSortedSetAddBuilder().getOptionsBuilder();
      case SORTED_SET_INCREMENT -> write.getSortedSetIncrementBuilder().getOptionsBuilder();
      case SORTED_SET_REMOVE -> write.getSortedSetRemoveBuilder().getOptionsBuilder();
      case HASH_SET -> write.getHashSetBuilder().getOptionsBuilder();
      case HASH_REMOVE -> write.getHashRemoveBuilder().getOptionsBuilder();
      case HASH_INCREMENT -> write.getHashIncrementBuilder().getOptionsBuilder();
      case LIST_PUSH -> write.getListPushBuilder().getOptionsBuilder();
      case LIST_POP -> write.getListPopBuilder().getOptionsBuilder();
      case SET_ADD -> write.getSetAddBuilder().getOptionsBuilder();
      case SET_REMOVE -> write.getSetRemoveBuilder().getOptionsBuilder();
      default -> throw new IllegalArgumentException(write.getOperationCase() + " is no write");
    };
  }

  LeaseOptions lease() {
    return message.getGet().getLease();
  }

  Operation as(Call.Kind other) {
    return new Operation(key, message, form, other);
  }

  /** The message of a write, with an attempt of its own in place of its batch's. */
  KeyOperation with(Attempt attempt) {
    var own = message.toBuilder();
    switch (message.getOperationCase()) {
      case SET -> own.getSetBuilder().setAttempt(attempt);
      case DELETE -> own.getDeleteBuilder().setAttempt(attempt);
      case TOUCH -> own.getTouchBuilder().setAttempt(attempt);
      case INCREMENT -> own.getIncrementBuilder().setAttempt(attempt);
      case RATE_LIMIT -> own.getRateLimitBuilder().setAttempt(attempt);
      default -> optionsOf(own.getCollectionBuilder()).setAttempt(attempt);
    }
    return own.build();
  }
}
