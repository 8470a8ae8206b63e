package cacheservice;

import cacheservice.near.Holder;
import io.grpc.ConnectivityState;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import java.util.concurrent.ScheduledExecutorService;

/** The way to a member, or to one of the application's addresses, with its current stream. */
class Route implements Holder.Node {
  private final ManagedChannel channel;
  private final ScheduledExecutorService timer;
  private volatile Exchange exchange;

  Route(ManagedChannel channel, ScheduledExecutorService timer) {
    this.channel = channel;
    this.timer = timer;
  }

  @Override
  public ManagedChannel channel() {
    return channel;
  }

  @Override
  public Metadata headers() {
    return new Metadata();
  }

  boolean isConnected() {
    return channel.getState(true) == ConnectivityState.READY;
  }

  /** Opens a stream when it is first needed, and again when it has ended or is old. */
  final Exchange exchange() {
    var current = exchange;
    return current != null && !current.isSpent(System.nanoTime()) ? current : replace(current);
  }

  private Exchange replace(Exchange spent) {
    Exchange next;
    synchronized (this) {
      if (exchange != spent) {
        return exchange;
      }
      exchange = next = new Exchange(timer);
    }
    if (spent != null) {
      spent.retire();
    }
    next.open(channel, headers());
    return next;
  }

  /** Null if none has been opened. */
  final Exchange currentExchange() {
    return exchange;
  }

  /**
   * After an attempt without a response. An address may stand for many nodes, so a new stream may
   * reach another.
   */
  void doubt() {
    var current = exchange;
    if (current != null && current.isSlow()) {
      current.retire();
    }
  }

  /** Otherwise a stream that is no longer used would stay open, and count as a loading client. */
  void retireOldStream() {
    var current = exchange;
    if (current != null && current.isSpent(System.nanoTime())) {
      current.retire();
    }
  }

  void shutdown() {
    channel.shutdown();
    var current = exchange;
    if (current != null) {
      current.retire();
    }
  }
}
