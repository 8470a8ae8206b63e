package cacheservice;

import static cacheservice.driver.v1.FlatKind.*;
import static cacheservice.v1.CacheServiceGrpc.*;

import cacheservice.driver.v1.DeleteColumns;
import cacheservice.driver.v1.DeleteResultColumns;
import cacheservice.driver.v1.ExchangeRequest;
import cacheservice.driver.v1.ExchangeResponse;
import cacheservice.driver.v1.FlatKind;
import cacheservice.driver.v1.FlatRequest;
import cacheservice.driver.v1.GetColumns;
import cacheservice.driver.v1.GetResultColumns;
import cacheservice.driver.v1.KeyOperation;
import cacheservice.driver.v1.KeyResult;
import cacheservice.driver.v1.SetColumns;
import cacheservice.v1.*;
import com.google.protobuf.ByteString;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.Message;
import com.google.protobuf.Parser;
import io.grpc.MethodDescriptor;
import io.grpc.StatusException;
import io.grpc.protobuf.StatusProto;

/** Translates the first attempt of a unary call to a message of an {@link Exchange} stream, and the response back. */
interface ExchangeForm<R> {
  /** {@code Get} for a caller that needs only the outcome and the value. */
  MethodDescriptor<GetRequest, GetResponse> GET_VALUE = getGetMethod().toBuilder().build();
  /** A larger write gains nothing from the stream, and would delay the calls behind it. */
  int MAX_FLAT_BYTES = 32 << 10;

  /** @param deadlineMs when a write expires, on the node's clock */
  ExchangeRequest request(long batchId, int timeoutMs, long deadlineMs);

  /** @throws StatusException if the unary call would have failed */
  R response(ExchangeResponse response) throws StatusException, InvalidProtocolBufferException;

  /** Ends the lease in a response that comes too late for its caller, since a message cannot be cancelled. Null if there is none. */
  default ReleaseLeaseRequest unwantedLease(ExchangeResponse response) { return null; }

  /** Returns null for a call that has no such form. Reads of batches get only outcomes and values. */
  @SuppressWarnings("unchecked")
  static <Q, R> ExchangeForm<R> of(MethodDescriptor<Q, R> method, Q request) {
    ExchangeForm<?> form = null;
    if (request instanceof GetRequest get) form = get(get, method == GET_VALUE);
    else if (request instanceof cacheservice.driver.v1.GetRequest get) form = LeasedForm.of(get);
    else if (request instanceof ReleaseLeaseRequest release) form = release(release);
    else if (request instanceof SetRequest set) form = set(set);
    else if (request instanceof DeleteRequest delete) form = delete(delete);
    else if (request instanceof BatchGetRequest batch) form = batchGet(batch);
    else if (request instanceof BatchSetRequest batch) form = batchSet(batch);
    else if (request instanceof BatchDeleteRequest batch) form = batchDelete(batch);
    return (ExchangeForm<R>) form;
  }

  interface Reader<R> {
    R read(ExchangeResponse response) throws InvalidProtocolBufferException;
  }

  /** One operation. Its response is flat, or that of a batch with one row. */
  record Flat<R>(FlatRequest.Builder fields, boolean isWrite, Reader<R> reader) implements ExchangeForm<R> {
    @Override public ExchangeRequest request(long batchId, int timeoutMs, long deadlineMs) {
      return ExchangeRequest.newBuilder().setFlat(fields.setBatchId(batchId).setTimeoutMs(timeoutMs).setDeadlineMs(isWrite ? deadlineMs : 0)).build();
    }

    @Override public R response(ExchangeResponse response) throws StatusException, InvalidProtocolBufferException {
      if (response.getErrorsCount() > 0) throw StatusProto.toStatusException(response.getErrors(0).getStatus());
      return reader.read(response);
    }
  }

  record Columns<R>(ExchangeRequest.Builder fields, Reader<R> reader) implements ExchangeForm<R> {
    @Override public ExchangeRequest request(long batchId, int timeoutMs, long deadlineMs) {
      return fields.setBatchId(batchId).setTimeoutMs(timeoutMs).setDeadlineMs(fields.hasGet() ? 0 : deadlineMs).build();
    }

    @Override public R response(ExchangeResponse response) throws InvalidProtocolBufferException { return reader.read(response); }
  }

  /** Every field is set, or a node would need its protobuf parser. */
  private static FlatRequest.Builder flat(FlatKind kind, String key, Attempt attempt, ByteString value) {
    return FlatRequest.newBuilder().setKind(kind).setKey(key).setRequestId(attempt.getRequestId()).setValue(value)
        .setTtlMs(0).setFirst(0).setSecond(0).setThird(0);
  }

  /** Any request of the field {@code number} of {@link KeyOperation}. The driver's types extend the public ones. */
  static <R> ExchangeForm<R> rpc(int number, String key, Attempt attempt, boolean isWrite, Message request, Parser<R> parser) {
    if (request.getSerializedSize() >= MAX_FLAT_BYTES) return null;
    return new Flat<>(flat(FLAT_KIND_KEY_RPC, key, attempt, request.toByteString()).setFirst(number), isWrite, response -> {
      if (response.hasFlat()) return parser.parseFrom(response.getFlat().getValue());
      var result = response.getOperations().getResults(0).getField(KeyResult.getDescriptor().findFieldByNumber(number));
      return parser.parseFrom(((Message) result).toByteString());
    });
  }

  /** Such a key is invalid, and a message above the node's limit would end the stream for all its calls. */
  private static boolean isHuge(String key) { return key.length() >= MAX_FLAT_BYTES; }

  private static ExchangeForm<GetResponse> get(GetRequest request, boolean isValueEnough) {
    if (!isValueEnough || request.getInLoader() || isHuge(request.getKey())) {
      return rpc(KeyOperation.GET_FIELD_NUMBER, request.getKey(), Attempt.getDefaultInstance(), false, request, GetResponse.parser());
    }
    return new Flat<>(flat(FLAT_KIND_GET, request.getKey(), Attempt.getDefaultInstance(), ByteString.EMPTY), false, response -> response.hasFlat()
        ? GetResponse.newBuilder().setOutcomeValue(response.getFlat().getOutcome()).setValue(response.getFlat().getValue()).build()
        : row(response.getGet(), 0));
  }

  private static GetResponse row(GetResultColumns columns, int row) {
    return GetResponse.newBuilder().setOutcome(columns.getOutcomes(row)).setValue(columns.getValues(row)).build();
  }

  private static ExchangeForm<SetResponse> set(SetRequest request) {
    if (request.getSerializedSize() >= MAX_FLAT_BYTES) return null;
    if (!isPlain(request)) {
      return rpc(KeyOperation.SET_FIELD_NUMBER, request.getKey(), request.getAttempt(), true, request.toBuilder().clearAttempt().build(), SetResponse.parser());
    }
    var fields = flat(FLAT_KIND_SET, request.getKey(), request.getAttempt(), request.getValue());
    return new Flat<>(fields.setTtlMs(ms(request.getTtlSeconds())).setFirst(ms(request.getStaleSeconds())), true, response ->
        stored(response.hasFlat() ? response.getFlat().getVersion() : response.getSet().getVersions(0)));
  }

  /** Whether a write has no other fields than columns have. */
  private static boolean isPlain(SetRequest request) {
    return request.toBuilder().clearKey().clearValue().clearTtlSeconds().clearStaleSeconds().clearAttempt().build().getSerializedSize() == 0;
  }

  private static long ms(double seconds) { return Math.round(seconds * 1_000); }

  private static SetResponse stored(long version) {
    return SetResponse.newBuilder().setOutcome(SetOutcome.SET_OUTCOME_STORED).setVersion(version).build();
  }

  private static ExchangeForm<DeleteResponse> delete(DeleteRequest request) {
    if (request.hasIfVersion() || isHuge(request.getKey())) {
      return rpc(KeyOperation.DELETE_FIELD_NUMBER, request.getKey(), request.getAttempt(), true, request.toBuilder().clearAttempt().build(), DeleteResponse.parser());
    }
    return new Flat<>(flat(FLAT_KIND_DELETE, request.getKey(), request.getAttempt(), ByteString.EMPTY), true, response -> {
      if (response.hasOperations()) return response.getOperations().getResults(0).getDelete();
      if (response.hasDelete()) return row(response.getDelete(), 0);
      return DeleteResponse.newBuilder().setOutcomeValue(response.getFlat().getOutcome()).setVersion(response.getFlat().getVersion()).build();
    });
  }

  private static DeleteResponse row(DeleteResultColumns columns, int row) {
    return DeleteResponse.newBuilder().setOutcome(columns.getOutcomes(row)).setVersion(columns.getVersions(row)).build();
  }

  private static ExchangeForm<ReleaseLeaseResponse> release(ReleaseLeaseRequest request) {
    return rpc(KeyOperation.RELEASE_FIELD_NUMBER, request.getKey(), Attempt.getDefaultInstance(), false, request, ReleaseLeaseResponse.parser());
  }

  private static ExchangeForm<BatchGetResponse> batchGet(BatchGetRequest request) {
    if (request.getKeysList().stream().anyMatch(ExchangeForm::isHuge)) return null;
    var columns = GetColumns.newBuilder().addAllKeys(request.getKeysList()).setValuesOnly(true).setInLoader(request.getInLoader());
    return new Columns<>(ExchangeRequest.newBuilder().setGet(columns), response -> {
      var results = BatchGetResponse.newBuilder();
      for (int i = 0; i < request.getKeysCount(); i++) results.addResults(GetResult.newBuilder().setResponse(row(response.getGet(), i)));
      response.getErrorsList().forEach(error -> results.setResults(error.getIndex(), GetResult.newBuilder().setError(error.getStatus())));
      return results.build();
    });
  }

  /** The request ids of the rows must count up. */
  private static ExchangeForm<BatchSetResponse> batchSet(BatchSetRequest request) {
    var columns = SetColumns.newBuilder();
    for (var row : request.getRequestsList()) {
      if (!isPlain(row)) return null;
      columns.addKeys(row.getKey()).addValues(row.getValue()).addTtlMs(ms(row.getTtlSeconds())).addStaleMs(ms(row.getStaleSeconds()));
    }
    return new Columns<>(ExchangeRequest.newBuilder().setSet(columns).setAttempt(request.getRequests(0).getAttempt()), response -> {
      var results = BatchSetResponse.newBuilder();
      for (int i = 0; i < request.getRequestsCount(); i++) results.addResults(SetResult.newBuilder().setResponse(stored(response.getSet().getVersions(i))));
      response.getErrorsList().forEach(error -> results.setResults(error.getIndex(), SetResult.newBuilder().setError(error.getStatus())));
      return results.build();
    });
  }

  private static ExchangeForm<BatchDeleteResponse> batchDelete(BatchDeleteRequest request) {
    if (request.getKeysList().stream().anyMatch(ExchangeForm::isHuge)) return null;
    return new Columns<>(ExchangeRequest.newBuilder().setDelete(DeleteColumns.newBuilder().addAllKeys(request.getKeysList())), response -> {
      var results = BatchDeleteResponse.newBuilder();
      for (int i = 0; i < request.getKeysCount(); i++) results.addResults(DeleteResult.newBuilder().setResponse(row(response.getDelete(), i)));
      response.getErrorsList().forEach(error -> results.setResults(error.getIndex(), DeleteResult.newBuilder().setError(error.getStatus())));
      return results.build();
    });
  }
}
