package cacheservice;

import cacheservice.CacheServiceException.InvalidArgument;
import cacheservice.CacheServiceException.Overloaded;
import cacheservice.driver.v1.KeyResult;
import cacheservice.driver.v1.ReleaseLeaseRequest;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.Executor;
import java.util.stream.Stream;

/** The path of every {@link Operation}: to the key's primary on a stream, and then to others. */
final class KeyCall extends Call<KeyResult> {
  /** Collects the streams to flush, while its thread is beginning calls. */
  private static final class Group {
    final Set<Exchange> streams = new HashSet<>();
    volatile Thread thread = Thread.currentThread();
  }

  final Operation operation;

  /** The same in all attempts of a write. It is 0 until the first batch, unless it is given. */
  long requestId;

  /** When an attempt first left that may have been executed. */
  long firstSentAt;

  /** Whether it must not share a batch. */
  boolean isAlone;

  /** Null unless the call was begun together with others. */
  private Group group;

  private List<Route> tried = List.of();
  private Route route;

  KeyCall(Nodes nodes, Operation operation, long limit, Executor callbacks) {
    super(nodes, operation.kind(), limit, callbacks);
    this.operation = operation;
  }

  /** Begins calls so that those for one node leave together. They are completed directly. */
  static List<KeyCall> beginAll(Nodes nodes, List<Operation> operations, long limit) {
    var calls = new ArrayList<KeyCall>(operations.size());
    var group = new Group();
    try {
      for (var operation : operations) {
        var call = new KeyCall(nodes, operation, limit, DIRECT);
        call.group = group;
        calls.add(call);
        call.begin();
      }
    } finally {
      group.thread = null;
      group.streams.forEach(Exchange::flush);
    }
    return calls;
  }

  @Override
  void transmit() {
    if (Operation.faultOf("key", operation.key()) instanceof InvalidArgument fault) {
      end(null, fault);
      return;
    }
    noteWrite();
    route = nodes.routeTo(operation.key(), tried);
    var exchange = route.exchange();
    boolean waits = group != null && group.thread == Thread.currentThread();
    if (waits) {
      group.streams.add(exchange);
    }
    exchange.add(this, !waits);
  }

  /** The namespace, if the write may wait for near caches, and so must delay no other's. */
  String waitingNamespace() {
    return operation.form().changesKey() && nodes.holder.isExact(operation.key())
        ? StoredClient.namespaceOf(operation.key())
        : null;
  }

  /** A write that has an id cannot take one from its batch. */
  Operation.Form form() {
    return requestId != 0 ? Operation.Form.WRITES : operation.form();
  }

  @Override
  boolean asksAgain(CacheServiceException error) {
    if (error.reason().equals("ANSWER_TOO_LARGE") && !isAlone) {
      return isAlone = true;
    }
    if (!(error instanceof Overloaded)) {
      tried =
          tried.contains(route)
              ? List.of(route)
              : Stream.concat(tried.stream(), Stream.of(route)).toList();
      if (!error.isFromNode() && Nodes.isTransient(error)) {
        route.doubt();
      }
    }
    return false;
  }

  @Override
  void ending() {
    noteWrite();
  }

  private void noteWrite() {
    if (operation.form().changesKey() && nodes.holder.hasStreams()) {
      nodes.holder.written(operation.key());
    }
  }

  /** Others would wait for a lease that comes too late for its caller. */
  @Override
  void unwanted(KeyResult result) {
    var token = result.getGet().getLeaseToken();
    if (!token.isEmpty()) {
      nodes.call(
          Operation.of(
              ReleaseLeaseRequest.newBuilder()
                  .setKey(operation.key())
                  .setLeaseToken(token)
                  .build()));
    }
  }
}
