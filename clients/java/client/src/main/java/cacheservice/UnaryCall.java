package cacheservice;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import com.google.common.util.concurrent.MoreExecutors;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.Context;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Supplier;

/** A call that cannot travel on a stream: a wait, a message, or one without a key. */
final class UnaryCall<Q, R> extends Call<R> {
  /** The end of one attempt, which has a response or an error. */
  record Reply<R>(R response, CacheServiceException error, boolean wasSent) {}

  private static final Metadata.Key<String> DEADLINE = Nodes.header("cacheservice-deadline");

  private final MethodDescriptor<Q, R> method;
  private final Supplier<Q> request;
  private final Context context;

  /**
   * Attempts run in {@code context}, which is never the caller's: a cancelled one could leave a
   * lease behind, or be executed late.
   */
  UnaryCall(
      Nodes nodes,
      MethodDescriptor<Q, R> method,
      Supplier<Q> request,
      Kind kind,
      long limit,
      Context context,
      Executor callbacks) {
    super(nodes, kind, limit, callbacks);
    this.method = method;
    this.request = request;
    this.context = context;
    nodes.track(this);
  }

  @Override
  void transmit() {
    var deadlines = kind.isWrite() ? nodes.clocks.deadlines(end) : null;
    context.run(() ->
        send(nodes.router, method, request.get(), end, headers(deadlines, trace))
            .thenAccept(reply -> {
              if (reply.error == null) {
                succeeded(reply.response);
              } else if (!isDone()) {
                failed(reply.error, reply.wasSent && !NodeClocks.UNKNOWN.equals(deadlines));
              }
            }));
  }

  @Override
  boolean asksAgain(CacheServiceException error) {
    return kind.isWrite() && nodes.clocks.learn(error);
  }

  /** Either argument may be null. */
  static Metadata headers(String deadlines, Tracing.Parent trace) {
    var headers = new Metadata();
    if (deadlines != null) {
      headers.put(DEADLINE, deadlines);
    }
    if (trace != null) {
      trace.addTo(headers);
    }
    return headers;
  }

  /** Makes one attempt, in the current context. The future never fails. */
  static <Q, R> CompletableFuture<Reply<R>> send(
      Channel channel, MethodDescriptor<Q, R> method, Q request, long end, Metadata headers) {
    var reply = new CompletableFuture<Reply<R>>();
    var wasSent = new AtomicBoolean();
    var options =
        CallOptions.DEFAULT
            .withDeadlineAfter(end - System.nanoTime(), NANOSECONDS)
            .withExecutor(MoreExecutors.directExecutor())
            .withStreamTracerFactory(PrimaryRouter.tracerOfSending(wasSent::set));
    var call = channel.newCall(method, options);
    call.start(
        new ClientCall.Listener<>() {
          R response;

          @Override
          public void onMessage(R message) {
            response = message;
          }

          @Override
          public void onClose(Status status, Metadata trailers) {
            var error =
                status.isOk() && response != null
                    ? null
                    : CacheServiceException.of(status, trailers);
            reply.complete(new Reply<>(response, error, wasSent.get()));
          }
        },
        headers);
    call.request(2);
    call.sendMessage(request);
    call.halfClose();
    return reply;
  }
}
