package cacheservice;

import static cacheservice.v1.GetOutcome.GET_OUTCOME_HIT;
import static cacheservice.v1.GetOutcome.GET_OUTCOME_MISS;

import cacheservice.Operation.Form;
import cacheservice.driver.v1.CollectionOperation;
import cacheservice.driver.v1.FlatKind;
import cacheservice.driver.v1.FlatRequest;
import cacheservice.driver.v1.FlatResponse;
import cacheservice.driver.v1.GetResponse;
import cacheservice.driver.v1.KeyResult;
import cacheservice.driver.v1.SetResponse;
import cacheservice.v1.DeleteResponse;
import cacheservice.v1.HashField;
import cacheservice.v1.HashSetRequest;
import cacheservice.v1.IncrementResponse;
import cacheservice.v1.TouchResponse;
import com.google.protobuf.ByteString;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.Message;

/** The encoding of a first attempt that is alone in its {@link Batch}, which costs a node least. */
final class Flat {
  private static final int MAX_BYTES = 32 << 10;

  private Flat() {}

  /**
   * Returns null if the call has no such encoding. Every field is set, or a node would need its
   * protobuf parser.
   */
  static FlatRequest.Builder request(KeyCall call) {
    var message = call.operation.message();
    if (call.attempts > 1
        || call.trace != null
        || message.hasRenew()
        || message.getSerializedSize() >= MAX_BYTES) {
      return null;
    }
    var flat =
        FlatRequest.newBuilder()
            .setKey(call.operation.key())
            .setKind(kindOf(call.operation))
            .setValue(ByteString.EMPTY)
            .setTtlMs(0)
            .setFirst(0)
            .setSecond(0)
            .setThird(0);
    var set = message.getSet();
    var increment = message.getIncrement();
    return switch (flat.getKind()) {
      case FLAT_KIND_GET_OR_LEASE -> flat.setFirst(1);
      case FLAT_KIND_SET ->
          flat.setValue(set.getValue())
              .setTtlMs(ms(set.getTtlSeconds()))
              .setFirst(ms(set.getStaleSeconds()));
      case FLAT_KIND_TOUCH -> flat.setTtlMs(ms(message.getTouch().getTtlSeconds()));
      case FLAT_KIND_INCREMENT ->
          flat.setFirst(increment.getDelta())
              .setSecond(increment.getInitial())
              .setTtlMs(ms(increment.getTtlSeconds()));
      case FLAT_KIND_HASH_GET ->
          flat.setValue(message.getCollection().getHashGet().getNamesBytes(0));
      case FLAT_KIND_HASH_SET -> withFields(flat, message.getCollection().getHashSet());
      case FLAT_KIND_KEY_RPC -> wrapping(flat, message, message.getOperationCase().getNumber());
      case FLAT_KIND_COLLECTION_RPC ->
          wrapping(
              flat,
              message.getCollection(),
              message.getCollection().getOperationCase().getNumber());
      default -> flat;
    };
  }

  private static FlatKind kindOf(Operation operation) {
    return switch (operation.form()) {
      case VALUES -> FlatKind.FLAT_KIND_GET;
      case LEASES ->
          operation.lease().equals(Operation.USUAL_LEASE)
              ? FlatKind.FLAT_KIND_GET_OR_LEASE
              : FlatKind.FLAT_KIND_KEY_RPC;
      case SETS -> FlatKind.FLAT_KIND_SET;
      case DELETES -> FlatKind.FLAT_KIND_DELETE;
      case READS, WRITES ->
          switch (operation.message().getOperationCase()) {
            case TOUCH -> FlatKind.FLAT_KIND_TOUCH;
            case INCREMENT -> FlatKind.FLAT_KIND_INCREMENT;
            case COLLECTION -> kindOf(operation.message().getCollection());
            default -> FlatKind.FLAT_KIND_KEY_RPC;
          };
    };
  }

  /** The read of a single field gives neither the hash's size nor its version. */
  private static FlatKind kindOf(CollectionOperation operation) {
    if (operation.getHashGet().getNamesCount() == 1 && !operation.getHashGet().getInLoader()) {
      return FlatKind.FLAT_KIND_HASH_GET;
    }
    var set = operation.getHashSet();
    boolean isPlain =
        set.getFieldsCount() > 0
            && set.getFields(0).getTtlSeconds() == 0
            && (!set.hasOptions()
                || set.getOptions().toBuilder()
                        .clearTtlSeconds()
                        .clearRenews()
                        .build()
                        .getSerializedSize()
                    == 0);
    return isPlain ? FlatKind.FLAT_KIND_HASH_SET : FlatKind.FLAT_KIND_COLLECTION_RPC;
  }

  private static FlatRequest.Builder withFields(FlatRequest.Builder flat, HashSetRequest set) {
    return flat.setValue(
            HashSetRequest.newBuilder().addAllFields(set.getFieldsList()).build().toByteString())
        .setSecond(set.getIfAbsent() ? 1 : 0)
        .setTtlMs(ms(set.getOptions().getTtlSeconds()))
        .setThird(set.getOptions().getRenews() ? 1 : 0);
  }

  static KeyResult result(Operation operation, FlatResponse flat)
      throws InvalidProtocolBufferException {
    var message = operation.message();
    var result = KeyResult.newBuilder();
    switch (kindOf(operation)) {
      case FLAT_KIND_GET, FLAT_KIND_GET_OR_LEASE -> result.setGet(read(operation, flat));
      case FLAT_KIND_SET ->
          result.setSet(
              SetResponse.newBuilder()
                  .setOutcomeValue(flat.getOutcome())
                  .setVersion(flat.getVersion()));
      case FLAT_KIND_DELETE ->
          result.setDelete(DeleteResponse.newBuilder().setOutcomeValue(flat.getOutcome()));
      case FLAT_KIND_TOUCH ->
          result.setTouch(TouchResponse.newBuilder().setOutcomeValue(flat.getOutcome()));
      case FLAT_KIND_INCREMENT ->
          result.setIncrement(IncrementResponse.newBuilder().setValue(flat.getFirst()));
      case FLAT_KIND_HASH_GET -> {
        var found = result.getCollectionBuilder().getHashGetBuilder();
        var name = message.getCollection().getHashGet().getNames(0);
        if (flat.getOutcome() == GET_OUTCOME_HIT.getNumber()) {
          found.addFields(HashField.newBuilder().setName(name).setValue(flat.getValue()));
        }
      }
      case FLAT_KIND_HASH_SET ->
          result
              .getCollectionBuilder()
              .getHashSetBuilder()
              .setAdded((int) flat.getThird())
              .getStateBuilder()
              .setOutcomeValue(flat.getOutcome())
              .setVersion(flat.getVersion())
              .setSize((int) flat.getSecond());
      case FLAT_KIND_KEY_RPC -> unwrap(flat, result, message.getOperationCase().getNumber());
      default ->
          unwrap(
              flat,
              result.getCollectionBuilder(),
              message.getCollection().getOperationCase().getNumber());
    }
    return result.build();
  }

  private static GetResponse.Builder read(Operation operation, FlatResponse flat) {
    var get = GetResponse.newBuilder().setOutcomeValue(flat.getOutcome());
    if (operation.form() == Form.VALUES || get.getOutcome() != GET_OUTCOME_MISS) {
      return get.setValue(flat.getValue());
    }
    return get.setLeaseToken(flat.getValue())
        .setTicket(flat.getVersion())
        .setLeaseMs((int) flat.getFirst())
        .setRecentlyChanged(flat.getSecond() == 1);
  }

  /** A request and its response have the same field number. */
  private static FlatRequest.Builder wrapping(
      FlatRequest.Builder flat, Message choice, int number) {
    var request =
        (Message) choice.getField(choice.getDescriptorForType().findFieldByNumber(number));
    return flat.setFirst(number).setValue(request.toByteString());
  }

  private static void unwrap(FlatResponse flat, Message.Builder choice, int number)
      throws InvalidProtocolBufferException {
    choice
        .getFieldBuilder(choice.getDescriptorForType().findFieldByNumber(number))
        .mergeFrom(flat.getValue());
  }

  static long ms(double seconds) {
    return Math.round(seconds * 1_000);
  }
}
