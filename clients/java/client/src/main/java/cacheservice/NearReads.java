package cacheservice;

import static java.util.concurrent.CompletableFuture.completedFuture;

import cacheservice.CacheServiceException.UndecodableValue;
import cacheservice.near.Copy;
import cacheservice.near.Holder;
import io.grpc.Context;
import java.util.List;
import java.util.concurrent.CompletableFuture;

/** Serves reads from the copies of the near cache. What they cannot serve takes the ordinary way, so they cause no error. */
final class NearReads {
  /** Stands for a key that is known to have no value. Compare it by identity. */
  static final Cached<?> MISS = new Cached<>(null, false);
  private static final long MAX_WAIT = 50 * Nodes.MS;

  private final Nodes nodes;
  private final Holder holder;

  NearReads(Nodes nodes) {
    this.nodes = nodes;
    holder = nodes.holder;
  }

  /** Returns null unless a copy serves the read. A caller that {@code mayLoad} never gets {@link #MISS}. */
  @SuppressWarnings("unchecked")
  <T> Cached<T> get(String key, ValueCodec<T> codec, boolean mayLoad) {
    var copy = holder.find(key);
    if (copy == null || isBarred(Context.current())) return null;
    Cached<T> found;
    try {
      found = decode(key, copy, codec);
    } catch (UndecodableValue error) {
      return null;
    }
    if (found == null && mayLoad) return null;
    copy.served();
    return found == null ? (Cached<T>) MISS : found;
  }

  /** Like {@link #get}, but first asks for what the read lacks. */
  <T> CompletableFuture<Cached<T>> read(String key, ValueCodec<T> codec, boolean mayLoad) {
    return ask(List.of(key), mayLoad).thenApply(unused -> get(key, codec, mayLoad));
  }

  /** Asks for the copies and leases that reads of valid keys lack. The future is completed soon, in the caller's context. */
  CompletableFuture<Void> ask(List<String> keys, boolean mayLoad) {
    var context = Context.current();
    long patience = Math.min(MAX_WAIT, Nodes.timeLeft(context, nodes.timeout) / 10);
    var applied = patience <= 0 || isBarred(context) ? null : holder.ask(keys, mayLoad, patience);
    if (applied == null) return completedFuture(null);
    var waited = nodes.<Void>newFuture();
    var end = context.wrap(() -> { waited.complete(null); });
    applied.thenRunAsync(end, nodes.executor);
    nodes.unlessDone(waited, patience, end);
    return waited;
  }

  /** In a loader, an old value could become part of a new entry. */
  private static boolean isBarred(Context context) { return Claim.isLoading(context) || NearCache.IS_BYPASSED.get(context); }

  @SuppressWarnings("unchecked")
  private static <T> Cached<T> decode(String key, Copy copy, ValueCodec<T> codec) {
    var kept = copy.decoded();
    if (kept != null && kept.value() != null && codec.equals(kept.codec())) return (Cached<T>) kept.value();
    var found = Values.decode(key, copy.outcome(), copy.stored(), codec);
    if (kept == null && found != null && found.value() != null) {
      long size = codec.sizeIfImmutable(found.value());
      copy.keep(new Copy.Decoded(codec, size < 0 ? null : found), Math.max(0, size));
    }
    return found;
  }
}
