package cacheservice.grpc;

import com.google.protobuf.DynamicMessage;
import com.google.protobuf.Message;
import io.grpc.*;
import java.io.IOException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;

/** A unary call whose handler starts only when the request is complete, and whose reply is held back. */
abstract class HeldCall<Q, R> extends ServerCall.Listener<Q> {
  /** All that a call ends with. {@code headers}, {@code response} and {@code thrown} may be null. */
  record Reply<R>(Metadata headers, R response, Status status, Metadata trailers, Throwable thrown) {
    static <R> Reply<R> of(Status status) { return new Reply<>(null, null, status, new Metadata(), null); }
  }

  private static final Metadata.Key<String> CACHE_STATUS = Metadata.Key.of("cache-status", Metadata.ASCII_STRING_MARSHALLER);

  final ResponseCacheInterceptor owner;
  final MethodPolicy policy;
  final ServerCall<Q, R> call;
  final Metadata headers;
  final Context context = Context.current();
  final AtomicBoolean hasEnded = new AtomicBoolean();
  private final ServerCallHandler<Q, R> next;
  private ServerCall.Listener<Q> handler = new ServerCall.Listener<>() {};
  private Q request;
  private int requests;
  private boolean wasReady;

  HeldCall(ResponseCacheInterceptor owner, MethodPolicy policy, ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
    this.owner = owner;
    this.policy = policy;
    this.call = call;
    this.headers = headers;
    this.next = next;
  }

  /** Answers the call, or calls {@link #runHandler}. */
  abstract void serve(Message fields);

  /** The result is whether a reply was sent. If the handler has thrown, it is false unless another replaces the exception. */
  abstract CompletableFuture<Boolean> handlerEnded(Reply<R> reply);

  /** The caller has left, and an asynchronous handler may never end. */
  abstract void handlerCancelled();

  boolean isHandlerCancelled() { return call.isCancelled(); }

  @Override public void onMessage(Q message) {
    if (++requests == 1) request = message;
    else if (requests == 2) call.close(Status.INTERNAL.withDescription("too many requests"), new Metadata());
  }

  @Override public void onHalfClose() {
    if (requests == 0) call.close(Status.INTERNAL.withDescription("half-closed without a request"), new Metadata());
    if (requests != 1) return;
    var type = policy.method.getInputType();
    try {
      serve(request instanceof Message message && message.getDescriptorForType() == type
          ? message : DynamicMessage.parseFrom(type, call.getMethodDescriptor().streamRequest(request).readAllBytes()));
    } catch (IOException error) {
      call.close(Status.INTERNAL.withDescription("the request is no " + type.getFullName()).withCause(error), new Metadata());
    }
  }

  @Override public void onComplete() { handler.onComplete(); }

  @Override public void onReady() {
    wasReady = true;
    guarded(handler::onReady);
  }

  @Override public void onCancel() {
    try {
      handler.onCancel();
    } finally {
      if (!hasEnded.get()) handlerCancelled();
    }
  }

  void runHandler() {
    guarded(() -> {
      handler = next.startCall(new Recorder(), headers);
      if (wasReady && !hasEnded.get()) handler.onReady();
      if (!hasEnded.get()) handler.onMessage(request); // A later interceptor may have refused the call.
      if (!hasEnded.get()) handler.onHalfClose();
    });
  }

  /** An exception goes on to the earlier interceptors, which may turn it into a status. */
  private void guarded(Runnable step) {
    try {
      step.run();
    } catch (RuntimeException | Error error) {
      if (hasEnded.getAndSet(true)) throw error;
      if (!handlerEnded(new Reply<>(null, null, Status.fromThrowable(error), new Metadata(), error)).join()) throw error;
    }
  }

  /** A failure has our metadata in its trailers, because headers stop a caller's retries. Returns whether there was a reply. */
  boolean send(Reply<R> reply, String outcome, String cacheStatus) {
    owner.metrics.count(policy.cache != null, call.getMethodDescriptor().getFullMethodName(), outcome);
    if (reply.thrown != null) return false;
    var first = reply.headers == null && reply.response != null ? new Metadata() : reply.headers;
    if (cacheStatus != null) (reply.status.isOk() && first != null ? first : reply.trailers).put(CACHE_STATUS, "cacheservice; " + cacheStatus);
    context.run(() -> {
      try {
        if (first != null) call.sendHeaders(first);
        if (reply.response != null) call.sendMessage(reply.response);
        call.close(reply.status, reply.trailers);
      } catch (RuntimeException error) { // In a future's callback, nobody else would end the call.
        call.close(Status.fromThrowable(error), new Metadata());
      }
    });
    return true;
  }

  private final class Recorder extends ForwardingServerCall.SimpleForwardingServerCall<Q, R> {
    Metadata responseHeaders;
    R response;
    int responses;

    Recorder() { super(call); }

    @Override public void request(int messages) {}
    @Override public boolean isCancelled() { return isHandlerCancelled(); }
    @Override public void sendHeaders(Metadata headers) { responseHeaders = headers; }

    @Override public void sendMessage(R message) {
      response = message;
      responses++;
    }

    @Override public void close(Status status, Metadata trailers) {
      if (hasEnded.getAndSet(true)) return;
      if (status.isOk() && responses != 1) status = Status.INTERNAL.withDescription("the handler has sent " + responses + " responses");
      handlerEnded(new Reply<>(responseHeaders, status.isOk() ? response : null, status, trailers, null));
    }
  }
}
