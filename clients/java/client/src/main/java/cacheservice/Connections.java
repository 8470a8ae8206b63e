package cacheservice;

import io.grpc.*;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;

/**
 * The channel to one address. A node allows 1,000 calls on a connection, and gRPC queues the rest. Callers that wait
 * for a load must not take them all, or its value could not be sent. So they spill over to further connections.
 */
final class Connections extends ManagedChannel {
  private static final int MAX_WAITS = 800, MAX_CONNECTIONS = 16;

  private final Supplier<ManagedChannel> connect;
  private final ManagedChannel first;
  private final List<ManagedChannel> all = new ArrayList<>();
  private final int[] waits = new int[MAX_CONNECTIONS];

  Connections(Supplier<ManagedChannel> connect) {
    this.connect = connect;
    all.add(first = connect.get());
  }

  /** The call must be started. */
  @Override public <Q, R> ClientCall<Q, R> newCall(MethodDescriptor<Q, R> method, CallOptions options) {
    if (!PrimaryRouter.mayWait(method)) return first.newCall(method, options);
    int index = reserve();
    return new ForwardingClientCall.SimpleForwardingClientCall<>(channel(index).newCall(method, options)) {
      @Override public void start(Listener<R> listener, Metadata headers) {
        super.start(new ForwardingClientCallListener.SimpleForwardingClientCallListener<>(listener) {
          @Override public void onClose(Status status, Metadata trailers) {
            release(index);
            super.onClose(status, trailers);
          }
        }, headers);
      }
    };
  }

  private synchronized int reserve() {
    int index = 0;
    while (waits[index] >= MAX_WAITS && index < MAX_CONNECTIONS - 1 && !first.isShutdown()) index++;
    if (index == all.size()) all.add(connect.get());
    waits[index]++;
    return index;
  }

  private synchronized void release(int index) { waits[index]--; }

  private synchronized ManagedChannel channel(int index) { return all.get(index); }

  private synchronized List<ManagedChannel> channels() { return List.copyOf(all); }

  @Override public String authority() { return first.authority(); }
  @Override public ConnectivityState getState(boolean connects) { return first.getState(connects); }
  @Override public void resetConnectBackoff() { channels().forEach(ManagedChannel::resetConnectBackoff); }
  @Override public boolean isShutdown() { return first.isShutdown(); }
  @Override public boolean isTerminated() { return channels().stream().allMatch(ManagedChannel::isTerminated); }

  @Override public ManagedChannel shutdown() {
    first.shutdown(); // No connection is added after this.
    channels().forEach(ManagedChannel::shutdown);
    return this;
  }

  @Override public ManagedChannel shutdownNow() {
    first.shutdownNow();
    channels().forEach(ManagedChannel::shutdownNow);
    return this;
  }

  @Override public boolean awaitTermination(long timeout, TimeUnit unit) throws InterruptedException {
    var deadline = Deadline.after(timeout, unit);
    for (var channel : channels()) channel.awaitTermination(deadline.timeRemaining(TimeUnit.NANOSECONDS), TimeUnit.NANOSECONDS);
    return isTerminated();
  }
}
