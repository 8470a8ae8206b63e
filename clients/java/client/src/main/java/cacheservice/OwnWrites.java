package cacheservice;

import cacheservice.near.Holder;
import com.google.protobuf.Message;
import io.grpc.*;
import java.util.List;

/** Tells the near cache of the changes that generated stubs make on the client's channel, which it must see at once. */
final class OwnWrites implements ClientInterceptor {
  private static final List<String> KEY_FIELDS = List.of("key", "keys", "requests");

  private final Holder holder;

  OwnWrites(Holder holder) { this.holder = holder; }

  /** Call it for any call, before it is sent and when it has ended in any way. */
  private void note(MethodDescriptor<?, ?> method, Object request, boolean hasEnded) {
    if (!holder.hasStreams() || !PrimaryRouter.isRouted(method) || !PrimaryRouter.isWrite(method)) return;
    switch (method.getBareMethodName()) {
      case "InvalidateTag", "InvalidatePrefix" -> { if (hasEnded) holder.invalidated(); }
      default -> written(request);
    }
  }

  /** Finds the keys in a request, or in one of its fields. */
  private void written(Object part) {
    if (part instanceof String key) holder.written(key);
    if (part instanceof List<?> rows) rows.forEach(this::written);
    if (!(part instanceof Message message)) return;
    for (var name : KEY_FIELDS) {
      var field = message.getDescriptorForType().findFieldByName(name);
      if (field != null) written(message.getField(field));
    }
  }

  @Override public <Q, R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
    return new ForwardingClientCall.SimpleForwardingClientCall<>(next.newCall(method, options)) {
      volatile Q request;

      @Override public void sendMessage(Q message) {
        note(method, request = message, false);
        super.sendMessage(message);
      }

      @Override public void start(Listener<R> listener, Metadata headers) {
        super.start(new ForwardingClientCallListener.SimpleForwardingClientCallListener<>(listener) {
          @Override public void onClose(Status status, Metadata trailers) {
            note(method, request, true);
            super.onClose(status, trailers);
          }
        }, headers);
      }
    };
  }
}
