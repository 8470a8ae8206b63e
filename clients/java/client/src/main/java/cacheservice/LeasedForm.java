package cacheservice;

import cacheservice.driver.v1.*;
import cacheservice.v1.Attempt;
import cacheservice.v1.ReleaseLeaseRequest;
import com.google.protobuf.InvalidProtocolBufferException;
import io.grpc.StatusException;

/** The form of a read that asks for a lease. It is not {@code FLAT_KIND_GET_OR_LEASE}, whose leases have to be renewed. */
record LeasedForm(GetRequest read, ExchangeForm<GetResponse> flat) implements ExchangeForm<GetResponse> {
  /** Returns null for a wait, which would take a place on the stream from the calls that end it. */
  static LeasedForm of(GetRequest read) {
    if (read.getLease().getWaitMs() > 0) return null;
    var flat = ExchangeForm.rpc(KeyOperation.GET_FIELD_NUMBER, read.getKey(), Attempt.getDefaultInstance(), false, read, GetResponse.parser());
    return flat == null ? null : new LeasedForm(read, flat);
  }

  @Override public ExchangeRequest request(long batchId, int timeoutMs, long deadlineMs) {
    return flat.request(batchId, timeoutMs, deadlineMs);
  }

  @Override public GetResponse response(ExchangeResponse response) throws StatusException, InvalidProtocolBufferException {
    return response.hasOperations() && response.getErrorsCount() == 0 ? response.getOperations().getResults(0).getGet() : flat.response(response);
  }

  @Override public ReleaseLeaseRequest unwantedLease(ExchangeResponse response) {
    try {
      var token = response(response).getLeaseToken();
      return token.isEmpty() ? null : ReleaseLeaseRequest.newBuilder().setKey(read.getKey()).setLeaseToken(token).build();
    } catch (StatusException | InvalidProtocolBufferException | IndexOutOfBoundsException error) {
      return null;
    }
  }
}
