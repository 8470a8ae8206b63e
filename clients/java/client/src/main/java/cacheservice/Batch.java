package cacheservice;

import static cacheservice.Nodes.MS;

import cacheservice.Operation.Form;
import cacheservice.driver.v1.ExchangeError;
import cacheservice.driver.v1.ExchangeRequest;
import cacheservice.driver.v1.ExchangeResponse;
import cacheservice.driver.v1.GetColumns;
import cacheservice.driver.v1.GetResponse;
import cacheservice.driver.v1.GetResultColumns;
import cacheservice.driver.v1.KeyOperations;
import cacheservice.driver.v1.KeyResult;
import cacheservice.driver.v1.LeaseAt;
import cacheservice.driver.v1.LoadFailureAt;
import cacheservice.driver.v1.SetColumns;
import cacheservice.driver.v1.SetResponse;
import cacheservice.driver.v1.TicketAt;
import cacheservice.v1.Attempt;
import cacheservice.v1.DeleteResponse;
import cacheservice.v1.SetOutcome;
import com.google.protobuf.InvalidProtocolBufferException;
import io.grpc.Status;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Function;
import java.util.function.Predicate;
import java.util.stream.Collectors;

/** The attempts that share one message of an {@link Exchange} stream. All have one form. */
final class Batch {
  /** No node's limit on messages is lower. A larger call goes alone. */
  static final int MAX_BYTES = 100_000;

  private static final int MAX_CALLS = 1_000;
  private static final int MAX_TRACES = 16;

  /** What framing and an attempt add to an operation. */
  private static final int OVERHEAD_BYTES = 40;

  final long bytes;
  private final List<KeyCall> calls;
  private final Form form;

  /** The row of each call, if equal reads share one. */
  private int[] rows;

  /** Null until an attempt is given up, which may then go on elsewhere. */
  private boolean[] isGivenUp;

  /** Takes the first calls out of a queue that is not empty. */
  Batch(Queue<KeyCall> queue) {
    var first = queue.remove();
    form = first.form();
    calls = new ArrayList<>(Math.min(MAX_CALLS, queue.size() + 1));
    calls.add(first);
    long size = sizeOf(first);
    for (KeyCall next;
        !first.isAlone && calls.size() < MAX_CALLS && (next = queue.peek()) != null; ) {
      if (next.isAlone || size + sizeOf(next) > MAX_BYTES) {
        break;
      }
      if (form == Form.LEASES && !next.operation.lease().equals(first.operation.lease())) {
        break;
      }
      size += sizeOf(next);
      calls.add(queue.remove());
    }
    bytes = size;
  }

  static int sizeOf(KeyCall call) {
    return call.operation.message().getSerializedSize() + OVERHEAD_BYTES;
  }

  /** Writes expire with the first of their attempts, and reads last until the last. */
  ExchangeRequest request(long id, ClockReading clock, long now) {
    boolean writes = form.changesKey();
    long end = calls.getFirst().end;
    for (var call : calls) {
      if (writes == call.end - end < 0) {
        end = call.end;
      }
    }
    int timeoutMs = Math.clamp((end - now) / MS, 1, Integer.MAX_VALUE);
    long deadlineMs = writes ? clock.at(end) : 0;
    long firstId = writes ? ThreadLocalRandom.current().nextLong(1, (1L << 61) - MAX_CALLS) : 0;
    var request = ExchangeRequest.newBuilder();
    var flat = calls.size() == 1 ? Flat.request(calls.getFirst()) : null;
    if (flat != null) {
      var call = calls.getFirst();
      noteSending(call, firstId, now);
      return request
          .setFlat(
              flat.setBatchId(id)
                  .setTimeoutMs(timeoutMs)
                  .setDeadlineMs(deadlineMs)
                  .setRequestId(call.requestId))
          .build();
    }
    request.setBatchId(id).setTimeoutMs(timeoutMs).setDeadlineMs(deadlineMs);
    var attempt =
        Attempt.newBuilder().setRequestId(firstId).setTimeoutSeconds(timeoutMs / 1e3).build();
    if (writes) {
      request.setAttempt(attempt);
    }
    switch (form) {
      case VALUES -> request.setGet(distinctKeys());
      case LEASES ->
          request
              .getGetBuilder()
              .addAllKeys(keys())
              .setValuesOnly(true)
              .setLease(calls.getFirst().operation.lease());
      case DELETES -> request.getDeleteBuilder().addAllKeys(keys());
      case SETS -> request.setSet(setColumns());
      default -> request.setOperations(operations(attempt, end));
    }
    for (int row = 0; writes && row < calls.size(); row++) {
      noteSending(calls.get(row), firstId + row, now);
    }
    addTraces(request);
    return request.build();
  }

  private static void noteSending(KeyCall call, long unusedId, long now) {
    if (call.kind.isWrite() && call.requestId == 0) {
      call.requestId = unusedId;
    }
    if (!call.mayBeExecuted) {
      call.firstSentAt = now;
    }
  }

  private List<String> keys() {
    return calls.stream().map(call -> call.operation.key()).toList();
  }

  private GetColumns.Builder distinctKeys() {
    var columns = GetColumns.newBuilder().setValuesOnly(true);
    var rowOfKey = HashMap.<String, Integer>newHashMap(calls.size());
    rows = new int[calls.size()];
    for (int i = 0; i < rows.length; i++) {
      var key = calls.get(i).operation.key();
      var earlier = rowOfKey.putIfAbsent(key, rowOfKey.size());
      rows[i] = earlier != null ? earlier : rowOfKey.size() - 1;
      if (earlier == null) {
        columns.addKeys(key);
      }
    }
    return columns;
  }

  private SetColumns.Builder setColumns() {
    var columns = SetColumns.newBuilder();
    for (var call : calls) {
      var set = call.operation.message().getSet();
      columns
          .addKeys(set.getKey())
          .addValues(set.getValue())
          .addTtlMs(Flat.ms(set.getTtlSeconds()))
          .addStaleMs(Flat.ms(set.getStaleSeconds()));
    }
    return columns;
  }

  private KeyOperations.Builder operations(Attempt shared, long end) {
    var operations = KeyOperations.newBuilder();
    for (var call : calls) {
      if (call.requestId == 0) {
        operations.addOperations(call.operation.message());
        continue;
      }
      var own = shared.toBuilder().setRequestId(call.requestId);
      if (call.mayBeExecuted) {
        own.setRetryWindowSeconds(((end - call.firstSentAt) / MS + 1) / 1e3);
      }
      operations.addOperations(call.operation.with(own.build()));
    }
    return operations;
  }

  private void addTraces(ExchangeRequest.Builder request) {
    var traces = new LinkedHashSet<Tracing.Parent>();
    for (var call : calls) {
      if (call.trace != null && traces.size() < MAX_TRACES) {
        traces.add(call.trace);
      }
    }
    for (var trace : traces) {
      request.addTraceparents(trace.header()).addTracestates(trace.state());
    }
    if (traces.stream().allMatch(trace -> trace.state().isEmpty())) {
      request.clearTracestates();
    }
  }

  /** Moves the chosen calls to {@code taken}. Call it under the lock of the stream. */
  void giveUp(Predicate<KeyCall> isChosen, List<KeyCall> taken) {
    for (int i = 0; i < calls.size(); i++) {
      if (!isAwaited(i) || !isChosen.test(calls.get(i))) {
        continue;
      }
      if (isGivenUp == null) {
        isGivenUp = new boolean[calls.size()];
      }
      isGivenUp[i] = taken.add(calls.get(i));
    }
  }

  private boolean isAwaited(int call) {
    return isGivenUp == null || !isGivenUp[call];
  }

  void fail(com.google.rpc.Status status, boolean mayBeExecuted) {
    for (int i = 0; i < calls.size(); i++) {
      if (isAwaited(i)) {
        calls.get(i).failed(CacheServiceException.of(status), mayBeExecuted);
      }
    }
  }

  void receive(ExchangeResponse response) {
    if (response.hasRefused()) {
      refused(response.getRefused());
      return;
    }
    var errors = byRow(response.getErrorsList(), ExchangeError::getIndex);
    var leases = form == Form.LEASES ? new LeaseColumns(response.getGet()) : null;
    for (int i = 0; i < calls.size(); i++) {
      var call = calls.get(i);
      int row = rows == null ? i : rows[i];
      var error = errors.isEmpty() || !errors.containsKey(row) ? null : errors.get(row).getStatus();
      KeyResult result = null;
      try {
        if (error == null) {
          result =
              response.hasFlat()
                  ? Flat.result(call.operation, response.getFlat())
                  : result(response, row, leases);
        }
      } catch (InvalidProtocolBufferException | IndexOutOfBoundsException malformed) {
        error = Exchange.statusOf(Status.Code.INTERNAL, "the response is malformed");
      }
      if (!isAwaited(i)) {
        if (result != null) {
          call.unwanted(result);
        }
      } else if (result != null) {
        call.succeeded(result);
      } else {
        call.failed(CacheServiceException.of(error), true);
      }
    }
  }

  /** The node does not say which call is at fault, so each is sent again by itself. */
  private void refused(com.google.rpc.Status status) {
    if (calls.size() == 1 || Nodes.isTransient(CacheServiceException.of(status))) {
      fail(status, false);
      return;
    }
    for (int i = 0; i < calls.size(); i++) {
      if (!isAwaited(i)) {
        continue;
      }
      calls.get(i).isAlone = true;
      calls.get(i).transmit();
    }
  }

  private static KeyResult result(ExchangeResponse response, int row, LeaseColumns leases) {
    var result = KeyResult.newBuilder();
    switch (response.getBatchCase()) {
      case GET -> {
        var get =
            GetResponse.newBuilder()
                .setOutcomeValue(response.getGet().getOutcomesValue(row))
                .setValue(response.getGet().getValues(row));
        result.setGet(leases == null ? get : leases.addTo(get, row));
      }
      case SET ->
          result.setSet(
              SetResponse.newBuilder()
                  .setOutcome(SetOutcome.SET_OUTCOME_STORED)
                  .setVersion(response.getSet().getVersions(row)));
      case DELETE ->
          result.setDelete(
              DeleteResponse.newBuilder()
                  .setOutcomeValue(response.getDelete().getOutcomesValue(row)));
      default -> {
        return response.getOperations().getResults(row);
      }
    }
    return result.build();
  }

  private static <T> Map<Integer, T> byRow(List<T> items, Function<T, Integer> row) {
    return items.isEmpty()
        ? Map.of()
        : items.stream().collect(Collectors.toMap(row, item -> item, (first, _) -> first));
  }

  /** The columns that only some rows have. */
  private record LeaseColumns(
      Map<Integer, LeaseAt> leases,
      Map<Integer, TicketAt> tickets,
      Map<Integer, LoadFailureAt> failures) {
    LeaseColumns(GetResultColumns columns) {
      this(
          byRow(columns.getLeasesList(), LeaseAt::getIndex),
          byRow(columns.getTicketsList(), TicketAt::getIndex),
          byRow(columns.getLoadFailuresList(), LoadFailureAt::getIndex));
    }

    GetResponse.Builder addTo(GetResponse.Builder get, Integer row) {
      if (leases.get(row) instanceof LeaseAt lease) {
        get.setLeaseToken(lease.getToken())
            .setLeaseMs(lease.getLeaseMs())
            .setRecentlyChanged(lease.getRecentlyChanged())
            .setVerify(lease.getVerify());
      }
      if (tickets.get(row) instanceof TicketAt ticket) {
        get.setTicket(ticket.getTicket());
      }
      if (failures.get(row) instanceof LoadFailureAt failure) {
        get.setLoadFailure(failure.getFailure());
      }
      return get;
    }
  }
}
